"""With an environment, equal rows of a source are episodes, as they are without a mixture."""

import pandas as pd
import pytest

from rlzoo.config.composition import compose_in_program
from rlzoo.config.sources import expand_sources
from tests.data.source_files import sums

pytestmark = pytest.mark.slow

ONE_REPEAT = [*sums(3), *sums(1)]


@pytest.mark.parametrize(
    ("overrides", "source", "added"),
    [
        (["environment=guess_number"], {"data": ONE_REPEAT}, ["episode"]),
        ([], {"data": ONE_REPEAT}, []),
        # Runs of 0.3.0 have accepted these rows, and need the same prompts to resume.
        (["environment=guess_number"], {"data": sums(2) * 2}, ["rlzoo_repeat"]),
        (["environment=guess_number"], {"data": ONE_REPEAT, "on_bad_row": "skip"}, []),
    ],
)
def test_equal_rows_are_numbered_for_an_environment(tmp_path, overrides, source, added):
    cfg = compose_in_program(["data=mixture", *overrides], "components")
    expand_sources(cfg, {"a": source}, tmp_path)
    assert [*pd.read_parquet(cfg.data.sources.a.data.path)] == ["question", "answer", *added]
