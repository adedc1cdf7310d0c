"""The test of sampled tokens: its bound holds, its sample is unbiased, and runs act on it."""

import itertools
import math
import random
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pandas as pd
import pytest
import torch
import torch.distributed as dist
from lightning import Trainer
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.overrides import TorchFunctionMode

from rlzoo import GRPO, RolloutDataModule
from rlzoo.config.composition import compose_config
from rlzoo.engines.diagnosis import sampling
from rlzoo.engines.diagnosis.mismatch import LogprobCheck
from rlzoo.engines.diagnosis.sampling import (
    TEMPERATURE_RATIOS,
    SampleScores,
    TokenSample,
    log_evidence,
    score_sample,
    summarize,
    tempered_scores,
)
from rlzoo.engines.transformers import engine as transformers_engine
from rlzoo.engines.transformers.engine import TransformersEngine, sample_tokens
from rlzoo.errors import UserError
from rlzoo.evaluation.model import candidate
from rlzoo.logs.progress import ProgressBars
from rlzoo.loop import RolloutLoop
from rlzoo.loop.checks.engine_checks import EngineChecks
from rlzoo.models import vocabulary
from rlzoo.models.logit_transform import LogitTransform
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.vocabulary import Head
from rlzoo.types import BatchRow, Span
from rlzoo_bench.generation import sampling_bias
from rlzoo_bench.generation.sampling_bias import SOUND, biased_sampler, start_run
from rlzoo_bench.helpers._equal import equal_but_time
from tests.conftest import make_tiny_model
from tests.helpers import forked, warm

ONE_STEP = ("limits.max_responses=16", "callbacks.validation=null", "callbacks.export=null")
TOP_P = ("datamodule.top_p=0.9",)
HOT = "datamodule.temperature=3"  # at which a few hundred tokens of the tiny policy show a bias


def scores_of(logits: torch.Tensor, tokens: torch.Tensor, engine_logits=None) -> SampleScores:
    """Of tokens [M] with these logits [M, V]."""
    head = Head(torch.eye(logits.shape[1]), None, torch.float32)
    logprobs, entropy = tempered_scores(logits, head, tokens)
    reported = (logits if engine_logits is None else engine_logits).log_softmax(-1)
    return SampleScores(logprobs[0], entropy, logprobs[1:], reported[range(len(tokens)), tokens])


# --- statistics ---------------------------------------------------------------------------------


@pytest.mark.parametrize("scale", [0.3, 2.0, 8.0])
def test_likelihood_ratio_has_mean_one_with_end_tokens(scale):
    """Which is all that Markov's inequality needs. Token 0 ends a response of up to four tokens."""
    torch.manual_seed(0)
    logits_after = scale * torch.randn(3, 3)
    sequences = itertools.product(range(3), repeat=4)
    responses = {ids[: ids.index(0) + 1] if 0 in ids else ids for ids in sequences}
    mean_ratio = mean_sum = 0.0
    for ids in responses:
        scores = scores_of(logits_after[[1, *ids[:-1]]], torch.tensor(ids))
        result = summarize(scores)
        probability = math.exp(scores.logprobs.sum())
        mean_ratio += probability * math.exp(result.evidence + sampling.SAMPLER_ERROR * len(ids))
        mean_sum += probability * result.deviation * len(ids)
    assert mean_ratio == pytest.approx(1, abs=1e-4)
    assert mean_sum == pytest.approx(0, abs=1e-5)


def test_one_rare_token_of_a_certain_policy_is_no_evidence():
    """It comes in one of a thousand runs, and is 30 standard errors."""
    logits = torch.tensor([0.0, math.log(1e-7)]).expand(10_000, 2)
    scores = scores_of(logits, (torch.arange(10_000) == 0).long())
    result = summarize(scores)
    standard_error = math.sqrt(1e-7 * math.log(1e-7) ** 2 / 10_000)
    assert abs(result.deviation) > 30 * standard_error
    assert not result.is_significant


def test_error_of_the_sampler_does_not_add_up():
    logprobs = torch.full((10**6,), -1.0)
    assert log_evidence(logprobs[None] + 0.5 * sampling.SAMPLER_ERROR, logprobs) < 0


@pytest.mark.slow
@pytest.mark.parametrize("ratio", [0.5, 0.9, 1.1, 2.0])
def test_another_temperature_is_found_with_its_sign(ratio):
    torch.manual_seed(0)
    logits = 2 * torch.randn(10_000, 50)
    tokens = torch.multinomial((logits / ratio).softmax(-1), 1)[:, 0]
    result = summarize(scores_of(logits, tokens))
    assert result.is_significant and not result.fits_engine
    assert result.temperature_ratio == ratio and (result.deviation > 0) == (ratio < 1)
    cause = "top-p" if ratio < 1 else "higher temperature"
    assert cause in sampling.describe_bias(result, 1.0, None)


def test_rounding_of_one_repeated_position_fits_the_engine():
    """Its error does not average out, so it is significant."""
    torch.manual_seed(0)
    logits = torch.tensor([17.0, 15.5]).expand(16_000, 2)
    rounded = torch.tensor([17.125, 15.375]).expand(16_000, 2)
    tokens = torch.multinomial(rounded.softmax(-1), 1)[:, 0]
    result = summarize(scores_of(logits, tokens, rounded))
    assert result.is_significant and result.fits_engine


# --- the trainer's pass -------------------------------------------------------------------------


class LargestTensor(TorchFunctionMode):
    elements = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.elements = max(self.elements, result.numel())
        return result


@pytest.mark.slow
@pytest.mark.parametrize("transform", [LogitTransform(), LogitTransform(0.5, 3.0)])
def test_tiles_give_the_scores_of_whole_logits(transform, monkeypatch):
    monkeypatch.setitem(vocabulary.TILE_ELEMENTS, "cpu", 1024)
    torch.manual_seed(0)
    hidden = torch.randn(70, 4)
    head = Head(torch.randn(200, 4), torch.randn(200), torch.float32, 0.7, transform)
    tokens = torch.randint(200, (70,))
    with LargestTensor() as largest:
        logprobs, entropy = tempered_scores(hidden, head, tokens)
    assert largest.elements <= 1024
    logits = head.logits(hidden)
    expected = [(logits / x).log_softmax(-1)[range(70), tokens] for x in (1, *TEMPERATURE_RATIOS)]
    torch.testing.assert_close(logprobs, torch.stack(expected))
    torch.testing.assert_close(entropy, torch.special.entr(logits.softmax(-1)).sum(-1))


def module_of(policy) -> SimpleNamespace:
    trainer = SimpleNamespace(precision_plugin=SimpleNamespace(forward_context=nullcontext))
    device = torch.device("cpu")
    return SimpleNamespace(policy=policy, temperature=0.8, device=device, trainer=trainer)


def episode() -> BatchRow:
    """With a tool's reply, and a second sequence that reads only the tokens 9 and 10."""
    generated = torch.tensor([1, 1, 0, 1, 0, 0, 1, 1], dtype=torch.bool)
    spans = (Span(None, 0, 4), Span(4, 6, 8))
    logprobs = {"engine_logprobs": -torch.arange(8.0)}
    return BatchRow((2, 3), torch.arange(5, 13), logprobs, generated, spans=spans)


def test_only_sampled_tokens_are_scored_in_their_context(tiny_model):
    sample = TokenSample()
    sample.add([episode()])
    scores = score_sample(module_of(tiny_model), sample.rows, max_tokens=100)
    assert (sample.sampled_tokens, sample.pass_tokens) == (5, 10)
    order = scores.engine_logprobs.argsort(descending=True)
    assert scores.engine_logprobs[order].tolist() == [0, -1, -3, -6, -7]
    logits = tiny_model(torch.tensor([[9, 10, 11]])).logits[0, -1]
    torch.testing.assert_close(scores.logprobs[order[-1]], (logits / 0.8).log_softmax(-1)[12])


def test_pass_leaves_the_random_state_alone(tiny_model):
    tiny_model.train().model.layers[0].self_attn.attention_dropout = 0.5
    state = torch.get_rng_state()
    score_sample(module_of(tiny_model), episode().sequences(), max_tokens=100)
    assert torch.get_rng_state().equal(state)


def score_on_two_ranks(rank: int, folder: Path) -> None:
    policy = make_tiny_model()
    samples = [episode().sequences()[:1], 3 * episode().sequences()]  # with one, a rank has none
    expected = [summarize(score_sample(module_of(policy), rows, 8)) for rows in samples]
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    for module in (*policy.model.layers, policy):
        fully_shard(module, mesh=init_device_mesh("cpu", (2,)))
    for rows, result in zip(samples, expected, strict=True):
        assert summarize(score_sample(module_of(policy), rows, 8)) == pytest.approx(
            result, abs=1e-5
        )
    dist.destroy_process_group()


@pytest.mark.slow
def test_two_ranks_with_shards_get_the_result_of_one(tmp_path):
    forked.on_ranks(score_on_two_ranks, (tmp_path,), 2)


# --- the sample ---------------------------------------------------------------------------------


def sampled_indices(lengths: list[int], prompt_tokens: int) -> set[int]:
    sample = TokenSample()
    sample.add([BatchRow([i] * prompt_tokens, torch.zeros(n)) for i, n in enumerate(lengths)])
    assert sample.sampled_tokens < sampling.MAX_SAMPLED_TOKENS + max(lengths)
    assert sample.pass_tokens < sampling.MAX_PASS_TOKENS + prompt_tokens + max(lengths)
    return {row.prompt_ids[0] for row in sample.rows}


@pytest.mark.slow
@pytest.mark.parametrize("prompt_tokens", [10, 16_000])
def test_own_length_does_not_select_a_response(prompt_tokens):
    generator = random.Random(0)
    lengths = [generator.randint(1, 4000) for _ in range(24)]
    indices = sampled_indices(lengths, prompt_tokens)
    assert 1 < len(indices) < len(lengths)
    for i, length in itertools.product(range(len(lengths)), (1, 16_000)):
        changed = [*lengths[:i], length, *lengths[i + 1 :]]
        assert (i in sampled_indices(changed, prompt_tokens)) == (i in indices)


# --- runs ---------------------------------------------------------------------------------------


def first_row(file: Path) -> pd.Series:
    return pd.read_csv(file).fillna(0).query("tokens > 0").iloc[0]


SELECTIONS = {
    "raft": ("algo=raft",),
    "partial": ("datamodule.partial_rollout_tokens=12",),
    "pilots": ("sampler=gvm", "sampler.pilots=2", "limits.max_responses=32"),
    "dynamic": ("sampler=dynamic",),
    "pods": ("sampler=pods", "sampler.group_size=2"),
    "overlong": ("reward.truncated=drop", "datamodule.max_response_tokens=16"),
}


@pytest.mark.sweep("raft", "pilots", "partial")
@pytest.mark.slow
@pytest.mark.parametrize("name", SELECTIONS)
def test_all_generated_tokens_are_tested_once(name, tmp_path):
    output = warm.passed(tmp_path, *ONE_STEP, *SELECTIONS[name])
    tokens = int(first_row(tmp_path / "ledger.csv")["tokens"])
    assert output.count("sampled tokens") == 1
    assert f"{tokens:,} sampled tokens show no bias" in output


@pytest.mark.slow
def test_biased_engine_is_stopped_before_the_first_update(tmp_path, monkeypatch):
    monkeypatch.setattr(RolloutLoop, "on_train_batch_start", lambda *_: pytest.fail("an update"))
    with biased_sampler(temperature_ratio=0.5):
        message = warm.refused(tmp_path, *ONE_STEP, HOT)
    assert "temperature of 1.5" in message and "datamodule.temperature=3" in message
    assert "engine.options" in message and "RLZOO_CHECKS=warn" in message


@pytest.mark.slow
def test_truncated_sampling_is_not_tested(tmp_path):
    output = warm.passed(tmp_path, *ONE_STEP, *TOP_P, "datamodule.max_response_tokens=4")
    assert "sampled tokens" not in output


@pytest.mark.slow
def test_bias_that_the_engine_reports_is_no_rounding(tmp_path, monkeypatch):
    """The mean difference of its log-probs passes `algo.max_logprob_gap=auto`."""

    def sample(logits, noise, params):
        return sample_tokens(logits, noise, params._replace(top_p=0.92))

    monkeypatch.setattr(transformers_engine, "sample_tokens", sample)
    step = ("datamodule.responses_per_prompt=32", "datamodule.responses_per_step=128")
    options = (*ONE_STEP, *step, "limits.max_responses=128", "datamodule.temperature=1.5")
    assert "not sampling from the policy" in warm.refused(tmp_path / "auto", *options)
    output = warm.passed(tmp_path / "set", *options, "algo.max_logprob_gap=1")
    assert "sampled tokens deviate" in output


@pytest.mark.slow
@pytest.mark.heavy
def test_check_changes_no_metric_and_is_timed(tmp_path, monkeypatch):
    options = ("model.lora={r: 4, dropout: 0.2}", "lr=1e-3", "callbacks.validation=null")
    warm.passed(tmp_path / "with", *options)
    monkeypatch.setattr(EngineChecks, "begin_token_sample", lambda checks: None)
    warm.passed(tmp_path / "without", *options)
    assert not equal_but_time(tmp_path / "with/metrics.csv", tmp_path / "without/metrics.csv")
    assert first_row(tmp_path / "with/ledger.csv")["time/logprob_check"] > 0


@pytest.mark.slow
@pytest.mark.sweep("bfloat16")
@pytest.mark.parametrize("name", SOUND)
def test_sound_engine_is_not_refused(name):
    with warm.process_kept():
        result = start_run("tiny", SOUND[name], num_responses=32, seed=0)
    assert result["error"] is None and result["num_tokens"] > 300


# --- speculative decoding -----------------------------------------------------------------------


@pytest.fixture
def drafts(monkeypatch):
    monkeypatch.setattr(TransformersEngine, "speculative_method", "ngram", raising=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, setting",
    [
        (TOP_P, "datamodule.top_p=0.9"),
        (("datamodule.top_k=5",), "top_k=5"),
        (("callbacks.logprob_check=null",), "callbacks.logprob_check"),
    ],
)
def test_drafts_are_refused_without_the_test(options, setting, drafts, tmp_path):
    message = warm.refused(tmp_path, *ONE_STEP, *options)
    assert "Speculative decoding (ngram)" in message and setting in message


@pytest.mark.slow
def test_evaluation_refuses_drafts(drafts):
    model = ("model.path=tiny", "model.dtype=float32", "trainer.precision=32-true")
    cfg = compose_config([*model, "engine=transformers"], "evaluate")
    with pytest.raises(UserError, match="Speculative decoding .* evaluation"):
        with candidate(cfg, load_tokenizer("tiny"), ProgressBars(enabled=False)):
            pass


@pytest.mark.slow
def test_drafts_of_servers_are_refused_when_they_answer(tmp_path, monkeypatch):
    def wake(engine):
        engine.speculative_method = "suffix"

    monkeypatch.setattr(TransformersEngine, "wake", wake)
    assert "Speculative decoding (suffix)" in warm.refused(tmp_path, *ONE_STEP, *TOP_P)


@pytest.mark.slow
@pytest.mark.heavy
def test_resumed_run_is_tested_only_with_drafts(tmp_path, request):
    warm.passed(tmp_path, *ONE_STEP, HOT)
    options = (*ONE_STEP, HOT, "ckpt_path=last")
    assert "sampled tokens" not in warm.passed(tmp_path, *options, "limits.max_responses=32")
    request.getfixturevalue("drafts")
    with biased_sampler(temperature_ratio=0.5):
        message = warm.refused(tmp_path, *options, "limits.max_responses=48")
    assert "Likely cause: speculative decoding (ngram)" in message


@pytest.mark.slow
def test_validation_takes_drafts_only_after_a_test(drafts):
    check = LogprobCheck()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = Trainer(accelerator="cpu", max_steps=1, callbacks=[check], **quiet)
    sizes = {"num_val": 2, "prompts_per_epoch": 2, "max_response_tokens": 8}
    data = RolloutDataModule(reward=sampling_bias.first_is_correct, engine="transformers", **sizes)
    algo = GRPO("tiny", updates=1)
    with warm.process_kept():
        with pytest.raises(UserError, match="Speculative decoding .* Trainer.fit"):
            trainer.validate(algo, datamodule=data, verbose=False)
        trainer.fit(algo, datamodule=data)
        assert check.sampling_result.num_tokens > 0
        assert trainer.validate(algo, datamodule=data, verbose=False)
