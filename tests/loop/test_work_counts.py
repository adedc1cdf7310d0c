"""What a rollout step makes a model compute, counted: no clock can say on a busy machine that a
change computes padding again, or passes over the same tokens twice."""

import json
from collections import Counter
from pathlib import Path

import pandas
import pyarrow.parquet
import pytest
import torch
from transformers.models.qwen2.modeling_qwen2 import Qwen2MLP

from rlzoo.models.logprobs import response_scores
from rlzoo.types import BatchRow, collate
from rlzoo.utils.ranks import rank_status
from rlzoo_bench.helpers._live import Live
from rlzoo_bench.helpers._random_policies import make_policy
from rlzoo_bench.helpers._slots import slots_counted
from tests.helpers import warm

pytestmark = pytest.mark.slow

STEP = ("limits.max_responses=16", "callbacks.logprob_check=null", "callbacks.validation=null")
ALL_TRAIN = "algo=reinforce"  # every response has an advantage, 1 or -1
LAYERS = 4  # of the tiny policy


def phase() -> str:
    return rank_status.phases[-1] if rank_status.phases else "between"


def step(folder: Path, *overrides: str) -> tuple[Counter[str], list[int], list[int]]:
    """One rollout step: what was counted; prompt and response tokens of each rollout."""
    with slots_counted(phase, Qwen2MLP) as counts:
        warm.passed(folder / "run", *STEP, *overrides)
    table = pyarrow.parquet.read_table(folder / "run/rollouts/step_000000.parquet")
    prompts = [len(ids) for ids in table["prompt_ids"].to_pylist()]
    return counts, prompts, table["length"].to_pylist()


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> tuple[Counter[str], list[int], list[int]]:
    return step(tmp_path_factory.mktemp("plain"), ALL_TRAIN)


def computed(prompts: list[int], responses: list[int]) -> int:
    """Tokens of a pass over groups of four responses, each with its prompt once."""
    return sum(prompts[::4]) + sum(responses)


def counted(run_dir: Path) -> int:
    """Tokens of the training passes, as the run counts them."""
    return json.loads((run_dir / "summary.json").read_text())["ledger"]["backward/training"]


def test_updates_and_scoring_compute_each_token_once(plain):
    counts, prompts, responses = plain
    tokens = computed(prompts, responses)
    assert counts["slots/training"] == counts["slots/scoring"] == LAYERS * tokens
    assert counts["passes/training"] == LAYERS * 2  # updates, each in one microbatch
    assert counts["passes/scoring"] == LAYERS


def test_updates_compute_only_responses_with_an_advantage(tmp_path):
    counts, prompts, responses = step(tmp_path)
    table = pyarrow.parquet.read_table(tmp_path / "run/rollouts/step_000000.parquet")
    rows = zip(responses, table["advantage"].to_pylist(), strict=True)
    tokens = sum(length for length, advantage in rows if advantage)
    groups = [
        i for i in range(0, len(prompts), 4) if any(table["advantage"].to_pylist()[i : i + 4])
    ]
    tokens += sum(prompts[i] for i in groups)
    assert 0 < tokens < computed(prompts, responses)
    assert counts["slots/training"] == LAYERS * tokens == LAYERS * counted(tmp_path / "run")
    ledger = pandas.read_csv(tmp_path / "run/ledger.csv")
    assert ledger["saved/training"].iloc[-1] == sum(prompts) + sum(responses) - tokens


def test_gradient_checkpointing_passes_twice_and_no_more(tmp_path):
    counts, prompts, responses = step(tmp_path, ALL_TRAIN, "model.gradient_checkpointing=true")
    assert counts["slots/training"] == 2 * LAYERS * computed(prompts, responses)


def test_small_microbatches_pass_over_each_response_once(tmp_path, plain):
    counts, prompts, responses = step(tmp_path, ALL_TRAIN, "algo.tokens_per_microbatch=300")
    assert counts["slots/training"] == LAYERS * counted(tmp_path / "run")
    tokens = sum(prompts) + sum(responses)
    assert plain[0]["slots/training"] <= counts["slots/training"] < LAYERS * tokens
    assert counts["passes/training"] > plain[0]["passes/training"]


def test_engine_computes_prompts_once_and_few_unused_tokens(plain):
    counts, prompts, responses = plain
    groups = [prompts[i] for i in range(0, len(prompts), 4)]  # of four responses
    needed = len(groups) * max(groups) + sum(length - 1 for length in responses)
    assert counts["slots/sampling/train"] <= 1.3 * LAYERS * needed


def test_logits_of_all_tokens_never_stand_in_memory_whole():
    policy = make_policy("1m")
    rows = [BatchRow(range(5), torch.randint(4, 2000, (512,))) for _ in range(8)]
    with Live() as live:
        scores = response_scores(policy, collate(rows), 1.0)
        scores.logprobs.sum().backward()
    whole = 8 * 512 * policy.config.vocab_size * 4
    assert live.largest < whole / 2
