"""docs/why.md: its run has the loophole that the page shows."""

import pytest

from tests.helpers.doc_pages import ROOT
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
PAGE = "docs/why.md"
FINDING = "Against correctness: `tidy` favours responses that begin with `\\boxed`."
LIGHT = ("data.num_val=8", "val_responses=1", "logger=csv", "report=false", "num_threads=1")


def test_loophole_is_found_and_can_be_tested(tmp_path):
    reader = follow_page(PAGE, tmp_path, run_settings=LIGHT)
    search = dict(reader.outputs)["rlzoo why outputs/tidy"]
    assert FINDING in search and FINDING in (ROOT / PAGE).read_text()
    assert "reward.parts.tidy.weight=0" in search
    assert "against correctness" in reader.output_of("rlzoo run")
    for test in ("'^", "--function", "rlzoo.why"):
        assert "`tidy`" in reader.output_of(test)
    assert reader.scope["explanation"].incentives
