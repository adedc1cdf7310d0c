"""Top-k and top-p keep the tokens that other samplers keep, and the trainer keeps the same."""

import itertools
from types import SimpleNamespace

import pytest
import torch
from transformers import TopKLogitsWarper, TopPLogitsWarper

from rlzoo.engines.base import SamplingParams, truncate_logits
from rlzoo.engines.transformers import engine
from rlzoo.engines.transformers.engine import TransformersEngine, sample_tokens
from rlzoo.errors import UserError
from rlzoo.logs.limits import pilot_reuse
from rlzoo.logs.loggers import read_rows
from rlzoo.migration.removed_behaviors import generation_behaviors
from rlzoo.models.logprobs import response_scores
from rlzoo.samplers import GVM
from rlzoo.types import collate
from tests.helpers import warm
from tests.rollouts.plain.small_training import make_data, make_policy

VOCABULARY = 200
TRUNCATED = (
    *warm.TOY,
    "datamodule.temperature=4",
    "datamodule.top_k=5",
    "datamodule.top_p=0.7",
    "callbacks.validation=null",
    "callbacks.checkpoint=null",
    "callbacks.export=null",
)


def by_transformers(logits, top_k, top_p):
    return TopPLogitsWarper(top_p)(None, TopKLogitsWarper(top_k)(None, logits))


def by_vllm(logits, top_k, top_p):
    from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p_pytorch

    rows = (len(logits),)
    return apply_top_k_top_p_pytorch(logits, torch.full(rows, top_k), torch.full(rows, top_p))


@pytest.mark.parametrize("other", [by_transformers, pytest.param(by_vllm, marks=pytest.mark.vllm)])
def test_truncation_equals_that_of_other_samplers(other):
    generator = torch.Generator().manual_seed(0)
    combinations = itertools.product(
        (0.5, 3.0), (torch.float32, torch.bfloat16), (0, 1, 2, 20, 50, 500), (0.3, 0.9, 0.95, 1.0)
    )
    for spread, dtype, top_k, top_p in combinations:
        logits = (20 + spread * torch.randn(16, VOCABULARY, generator=generator)).to(dtype).float()
        actual = truncate_logits(logits, SamplingParams(top_k=top_k, top_p=top_p))
        expected = other(logits.clone(), min(top_k or VOCABULARY, VOCABULARY), top_p)
        if top_p < 1:
            # Top-p may keep any of several equal logits, which bfloat16 makes common.
            actual = actual.sort().values
            expected = expected.sort().values
        assert torch.equal(actual, expected), (spread, dtype, top_k, top_p)


@pytest.mark.slow
@pytest.mark.sweep("sampler=gvm")
@pytest.mark.parametrize(
    "setting",
    [
        "sampler=gvm",
        "algo.updates=1",
        "algo.old_logprobs=engine",
        "datamodule.top_k=0",
        "datamodule.top_p=1",
    ],
)
def test_trainer_and_engine_agree_on_logprobs(setting, tmp_path):
    options = [x for x in TRUNCATED if x.partition("=")[0] != setting.partition("=")[0]]
    warm.passed(tmp_path, *options, setting, "limits.max_responses=96", small=False)
    gaps = [float(row["logprob_gap/mean"]) for row in read_rows(tmp_path / "metrics.csv")[-2:]]
    assert max(gaps) < 1e-4


@pytest.mark.slow
@pytest.mark.sweep("max_staleness=1")
@pytest.mark.parametrize("setting", ["max_staleness=1", "partial_rollout_tokens=2"])
def test_stale_responses_need_the_flag(setting, tmp_path):
    message = warm.refused(tmp_path, *TRUNCATED, setting, small=False)
    assert setting.partition("=")[0] in message and "allow_truncated_sampling=true" in message
    flag = "allow_truncated_sampling=true"
    assert "only approximate" in warm.passed(tmp_path, *TRUNCATED, setting, flag, small=False)


def test_auto_reuses_only_on_policy_pilots():
    assert pilot_reuse(GVM(), SimpleNamespace(top_p=0.9, top_k=0)) == "first_step"
    assert pilot_reuse(GVM(), SimpleNamespace(top_p=1.0, top_k=0)) is True


@pytest.mark.parametrize("top_p, top_k", [(1.0, 0), (0.9, 0), (1.0, 5)])
def test_resuming_0_11_reports_the_new_loss(top_p, top_k):
    settings = {"datamodule": {"top_p": top_p, "top_k": top_k}}
    changes = generation_behaviors({"callbacks": {"Loop": {}}}, {}, settings)
    assert any("top_p" in change for change in changes) == ((top_p, top_k) != (1, 0))


@pytest.mark.slow
def test_own_loop_opts_in_and_gets_fixed_masks():
    policy = make_policy()
    with pytest.raises(UserError, match="raw logits.*allow_truncated_sampling=true"):
        next(make_data(top_p=0.7).rollouts(policy))
    data = make_data(top_p=0.7, temperature=3.0, allow_truncated_sampling=True)
    rollouts = next(data.rollouts(policy))
    batch = collate(rollouts.rows())
    assert batch.sampling_mask is not None and not rollouts.scores
    logprobs = response_scores(policy, batch, 3.0).logprobs
    torch.testing.assert_close(logprobs, batch.engine_logprobs, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.sweep("later")
@pytest.mark.parametrize("first_version", [0, 1], ids=["first", "later"])
def test_mismatch_beyond_truncation_stops_the_run(first_version, tmp_path, monkeypatch):
    generate = TransformersEngine.generate

    def sample_hotter(logits, noise, params):
        return sample_tokens(logits / 4, noise, params)

    def generate_wrongly(self, *args, **kwargs):
        if self.version >= first_version:
            monkeypatch.setattr(engine, "sample_tokens", sample_hotter)
        return generate(self, *args, **kwargs)

    monkeypatch.setattr(TransformersEngine, "generate", generate_wrongly)
    message = warm.refused(tmp_path, *TRUNCATED, small=False)
    assert "from a different model" in message
    assert ("In the first rollout step" in message) == (first_version > 0)
