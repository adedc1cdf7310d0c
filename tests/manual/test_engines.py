"""The examples of docs/engines.md run, and its servers are those that rlzoo expects."""

import re
import shlex

import pytest

import rlzoo
from rlzoo.cli.serve import read_settings
from tests.helpers.manual import follow_page, read_blocks
from tests.manual.short_runs import TRAINING_ONLY
from tests.manual.short_steps import SETTINGS, shorter_limits

pytestmark = pytest.mark.slow

PAGE = "docs/engines.md"


def test_examples_run_with_their_settings(tmp_path):
    settings = (*SETTINGS, *TRAINING_ONLY)
    follow_page(PAGE, tmp_path, replace=shorter_limits(PAGE), run_settings=settings)
    assert rlzoo.load(tmp_path / "outputs/stop").config.datamodule.stop[0] == "\nQuestion:"
    metrics = rlzoo.load(tmp_path / "outputs/transformers").metrics
    assert metrics["logprob_gap/mean"].iloc[-1] < 1e-4


def test_servers_have_the_settings_of_their_run():
    (script,) = [block.code for block in read_blocks(PAGE) if "#SBATCH" in block.code]
    (line,) = re.findall(r"rlzoo serve (.*) --host", script)
    assert f"rlzoo run {line} " in script
    assert read_settings(shlex.split(line)).engine.servers >= 1
