"""The example of docs/troubleshooting.md does what the page says."""

import pytest

from tests.helpers.manual import follow_page
from tests.manual.short_runs import TRAINING_ONLY
from tests.manual.short_steps import SETTINGS, shorter_limits

pytestmark = pytest.mark.slow

PAGE = "docs/troubleshooting.md"


def test_wrong_responses_are_printed_with_their_answers(tmp_path):
    settings = (*SETTINGS, *TRAINING_ONLY)
    reader = follow_page(PAGE, tmp_path, replace=shorter_limits(PAGE), run_settings=settings)
    wrong = reader.scope["wrong"]
    assert len(wrong) > 0
    assert (wrong["answer_read"] != wrong["answer"]).all()
