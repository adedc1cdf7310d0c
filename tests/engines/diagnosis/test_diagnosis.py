"""Each cause of a log-prob mismatch is planted and named; others are unknown, not another cause.

The tiny policy and an engine with one fault are compared as in a run's first rollout step.
"""

import dataclasses
import functools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import Request, SamplingParams, weights_checksum
from rlzoo.engines.diagnosis.causes import (
    HypothesisTest,
    NumberFormats,
    probe_mismatch,
    response_logits,
    token_logprobs,
)
from rlzoo.engines.diagnosis.mismatch import (
    LogprobCheck,
    MismatchMonitor,
    correction_note,
    describe_mismatch,
    mismatch_figures,
)
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.lora.adapters import add_lora, merged_weights
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import BatchRow, Prompt, Rollouts, collate
from tests.conftest import make_tiny_model

pytestmark = pytest.mark.slow

LIMIT = 24  # tokens of a response
SAMPLED = SamplingParams(1.0, LIMIT)
TOKENIZER = load_tokenizer("tiny")


@functools.cache
def prompts() -> list[Prompt]:
    source = ArithmeticPrompts(num_train=8, num_val=1, num_test=1, template=PromptTemplate())
    return source.template.encode(source.load("train"), TOKENIZER, 128)


class FaultyEngine(TransformersEngine):
    """An engine that processes other prompts or reports other log-probs, if message to."""

    def __init__(self, policy: nn.Module, dtype: torch.dtype = torch.float32) -> None:
        make = lambda: load_policy("tiny").to(dtype)  # noqa: E731
        super().__init__(make, [TOKENIZER.eos_token_id], TOKENIZER.pad_token_id)
        self.load_weights(merged_weights(policy), 0)
        self.change_prompt: Callable[[tuple[int, ...]], tuple[int, ...]] = lambda ids: ids
        self.change_logprobs: Callable[[Tensor], Tensor] = lambda logprobs: logprobs

    def sample(self, params: SamplingParams) -> Rollouts:
        requests = [
            Request(self.change_prompt(p.token_ids), (i, i + 99)) for i, p in enumerate(prompts())
        ]
        responses = [r for group in self.generate(requests, params, 0) for r in group]
        count = len(responses)
        return Rollouts(
            prompts=prompts(),
            group_ids=torch.arange(len(prompts())).repeat_interleave(2),
            responses=[r.token_ids for r in responses],
            engine_logprobs=[self.change_logprobs(r.logprobs.clone()) for r in responses],
            truncated=torch.zeros(count, dtype=torch.bool),
            rewards=torch.zeros(count),
            verdicts=torch.zeros(count, dtype=torch.int8),
            policy_version=0,
            rollout_step=0,
        )


def trainer_logprobs(policy: nn.Module, rollouts: Rollouts, temperature: float) -> Tensor:
    with torch.no_grad():
        logits = response_logits(policy, collate(rollouts.rows()))
    return token_logprobs(logits / temperature, torch.cat(rollouts.responses))


def diagnose(
    policy: nn.Module,
    engine: FaultyEngine,
    params: SamplingParams = SAMPLED,
    temperature: float = 1.0,
    precision: str = "32-true",
    context: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> str:
    """The line that a run logs.

    Args:
        params: that the engine samples with.
        temperature: of the trainer's log-probs.
        precision, context: Lightning's name, and the context of the trainer's forward passes.
    """
    module = SimpleNamespace(
        policy=policy,
        temperature=temperature,
        device=torch.device("cpu"),
        trainer=SimpleNamespace(
            precision=precision, precision_plugin=SimpleNamespace(forward_context=context)
        ),
    )
    monitor = MismatchMonitor(limit=0.1)
    monitor.probe = probe_mismatch(module, engine, prompts())
    rollouts = engine.sample(params)
    monitor.begin(rollouts)
    with context():
        logprobs = trainer_logprobs(policy, rollouts, temperature)
    monitor.add(logprobs, torch.cat(rollouts.engine_logprobs))
    cause = monitor.find_cause(module)
    return describe_mismatch(monitor.figures(), cause, monitor.limit, correction_note(module))


def fresh(dtype: torch.dtype = torch.float32) -> nn.Module:
    return load_policy("tiny").to(dtype).train()


@pytest.fixture(scope="module")
def policy() -> nn.Module:
    return fresh()


def half(dtype: torch.dtype) -> Callable[[], AbstractContextManager[None]]:
    return functools.partial(torch.autocast, "cpu", dtype=dtype)


def test_what_agrees_is_said_to_agree(policy):
    assert "Engine and trainer agree" in diagnose(policy, FaultyEngine(policy))


def test_engine_in_another_process_is_not_exact(policy):
    """Its log-probs never replace the trainer's."""
    engine = FaultyEngine(policy)
    plugin = SimpleNamespace(forward_context=nullcontext)
    trainer = SimpleNamespace(precision="32-true", precision_plugin=plugin)
    module = SimpleNamespace(policy=policy, trainer=trainer)
    assert probe_mismatch(module, engine, prompts()).in_process
    engine.runs_in_own_process = True
    assert not probe_mismatch(module, engine, prompts()).in_process


# --- sampling -----------------------------------------------------------------------------------


@pytest.mark.parametrize("temperature", [0.7, 0.95, 1.5])
def test_another_temperature_is_named_with_its_value(policy, temperature):
    message = diagnose(policy, FaultyEngine(policy), SamplingParams(temperature, LIMIT))
    assert f"match temperature {temperature}, but the trainer uses 1." in message


def test_log_probs_from_before_the_temperature_are_named(policy):
    engine = FaultyEngine(policy)
    rollouts = engine.sample(SamplingParams(0.7, LIMIT))
    logprobs = trainer_logprobs(policy, rollouts, temperature=1.0)
    logprobs = list(logprobs.split(rollouts.lengths.tolist()))
    rollouts = dataclasses.replace(rollouts, engine_logprobs=logprobs)
    engine.sample = lambda params: rollouts
    message = diagnose(policy, engine, temperature=0.7)
    assert "match temperature 1, but the trainer uses 0.7" in message


@pytest.mark.parametrize(
    "setting, value, precision", [("top_p", 0.8, "bf16-mixed"), ("top_k", 2, "32-true")]
)
def test_tokens_that_the_engine_excludes_are_named(policy, setting, value, precision):
    params = SamplingParams(0.8, LIMIT)._replace(**{setting: value})
    context = nullcontext if precision == "32-true" else half(torch.bfloat16)
    message = diagnose(policy, FaultyEngine(policy), params, 0.8, precision, context)
    assert f"the engine's log-probs roughly match {setting}={value}" in message


# --- number formats -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("precision", "dtype"), [("bf16-mixed", torch.bfloat16), ("16-mixed", torch.float16)]
)
def test_a_trainer_in_half_precision_is_named_with_both_formats(policy, precision, dtype):
    engine = FaultyEngine(policy)
    message = diagnose(policy, engine, precision=precision, context=half(dtype))
    if dtype == torch.bfloat16:
        assert "the trainer computes in bfloat16, the engine in float32" in message
    assert "sampling" not in message and "weight" not in message


@pytest.mark.parametrize(
    ("trainer", "engine"),
    [(torch.bfloat16, torch.float32), (torch.float32, torch.bfloat16)],
)
def test_weights_in_half_precision_on_one_side_are_named(trainer, engine):
    mine = fresh(trainer)
    message = diagnose(mine, FaultyEngine(mine, engine), precision="32-true")
    named = [str(dtype).removeprefix("torch.") for dtype in (trainer, engine)]
    assert f"precision: the trainer computes in {named[0]}, the engine in {named[1]}" in message


def test_a_temperature_is_named_under_half_precision_too(policy):
    message = diagnose(
        policy,
        FaultyEngine(policy),
        SamplingParams(1.5, LIMIT),
        precision="bf16-mixed",
        context=half(torch.bfloat16),
    )
    assert "match temperature 1.5" in message


@pytest.mark.parametrize("cache", ["auto", "bfloat16", "fp8", "fp8_e5m2"])
def test_only_a_quantised_cache_explains_the_error_of_one(cache):
    row = BatchRow((2, 3), torch.tensor([4, 5, 6]), {"engine_logprobs": torch.zeros(3)})
    module = SimpleNamespace(policy=make_tiny_model(spread=0.02))
    test = HypothesisTest(module, [row], 1.0, NumberFormats(cache=cache), nullcontext)
    sound, ruined = 0.125, 1.0  # The first is SmolLM2-135M's with keys and values in e5m2.
    assert (sound <= test.limit(sound)) == cache.startswith("fp8")
    assert ruined > test.limit(ruined)


def test_a_quantised_cache_is_named_before_anything_else(policy):
    engine = FaultyEngine(policy)
    engine.kv_cache_dtype = "fp8"
    torch.manual_seed(0)
    engine.change_logprobs = lambda x: x + 0.02 * torch.randn_like(x)
    assert (
        "precision: the trainer computes in float32, the engine in float32 with its KV cache in fp8"
        in (diagnose(policy, engine))
    )


# --- weights and what is computed from them -----------------------------------------------------


def spoilt(policy: nn.Module, part: str) -> FaultyEngine:
    """An engine with noise in the weights whose name has `part`."""
    engine = FaultyEngine(policy)
    torch.manual_seed(0)
    head = engine.model.lm_head
    if part == "lm_head":  # tied to the input embedding, which stays
        head.weight = nn.Parameter(head.weight.clone(), requires_grad=False)
    for name, weight in engine.model.named_parameters():
        if part in name and weight.dim() > 1:
            weight.add_(0.3 * weight.std() * torch.randn_like(weight))
    return engine


@pytest.mark.parametrize("part", ["", "layers.1.", "lm_head"])
def test_stale_weights_are_named_whichever_they_are(policy, part):
    message = diagnose(policy, spoilt(policy, part))
    assert "the weights: a weight sync did not update all of them" in message


def test_adapters_that_are_not_merged_are_named():
    mine = fresh()
    add_lora(mine, {"r": 4, "alpha": 8})
    torch.manual_seed(0)
    for name, weight in mine.named_parameters():
        if "lora_B" in name:
            nn.init.normal_(weight, 0, 0.02)
    engine = FaultyEngine(mine)
    assert "agree" in diagnose(mine, engine)
    engine.load_weights(load_policy("tiny").named_parameters(), 0)
    assert "the adapters: model.lora is not merged" in diagnose(mine, engine)


def test_dropout_is_named_and_no_weight_sync():
    mine = fresh()
    for layer in mine.model.layers:
        layer.self_attn.attention_dropout = 0.1
    torch.manual_seed(0)
    message = diagnose(mine, FaultyEngine(mine))
    assert "dropout: it is active" in message
    assert "model.lora.dropout" not in message, "which is off in scoring passes"
    assert "weight sync" not in message and "tis_cap" not in message
    assert mine.training  # as it was


@pytest.mark.parametrize(
    ("side", "change", "words"),
    [
        ("engine", {"logit_scale": 0.8}, "match temperature 1.25, but the trainer uses 1"),
        ("trainer", {"logit_scale": 0.8}, "match temperature 0.8, but the trainer uses 1"),
        ("engine", {"final_logit_softcapping": 8.0}, "the forward pass: the engine"),
        (
            "trainer",
            {"final_logit_softcapping": 8.0},
            "the forward pass: the engine",
        ),
    ],
)
def test_logits_that_one_side_scales_or_caps_are_named(side, change, words):
    mine = fresh()
    engine = FaultyEngine(mine)
    model = engine.model if side == "engine" else mine
    model.config.update(change)
    message = diagnose(mine, engine)
    assert words in message and "weight sync" not in message


# --- tokens -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda ids: ids[1:], "the engine processed it without its first token"),
        (lambda ids: ids[:-1], "the engine processed it without its last token"),
        (lambda ids: (5, *ids), "the engine processed it with a BOS token"),
        (lambda ids: (*ids[:2], *ids[5:], 7), "unknown"),  # another template
    ],
)
def test_other_tokens_of_the_prompt_are_named(policy, change, words, monkeypatch):
    monkeypatch.setattr(policy.config, "bos_token_id", 5)
    engine = FaultyEngine(policy)
    engine.change_prompt = change
    message = diagnose(policy, engine)
    assert words in message and "prompt" in message and "weight sync" not in message


@pytest.mark.parametrize(
    "change",
    [
        lambda logprobs: logprobs + 0.1 * torch.randn_like(logprobs),
        lambda logprobs: logprobs.roll(1),
        lambda logprobs: torch.cat([logprobs[:-1], logprobs[-1:] - 3]),
    ],
)
def test_another_fault_of_the_engine_has_no_known_cause(policy, change):
    engine = FaultyEngine(policy)
    torch.manual_seed(0)
    engine.change_logprobs = change
    assert "Likely cause: unknown" in diagnose(policy, engine)


def test_a_log_prob_that_is_no_number_never_agrees(policy):
    engine = FaultyEngine(policy)
    last = lambda x: torch.arange(len(x)) == len(x) - 1  # noqa: E731
    engine.change_logprobs = lambda x: x.where(~last(x), torch.nan)
    message = diagnose(policy, engine)
    assert "agree" not in message and "16 log-probs are not finite" in message


def test_figures_and_correction_are_part_of_the_message():
    figures = mismatch_figures(torch.tensor([0.0, 0.0, 0.0, 0.4]))
    assert figures["logprob_gap/mean"] == pytest.approx(0.1)
    assert figures["logprob_gap/far"] == 0.25
    note = correction_note(SimpleNamespace(tis_cap=None))
    assert "tis_cap" in describe_mismatch(figures, "precision", 1.0, note)
    assert not correction_note(SimpleNamespace(tis_cap=None, uses_advantages=False))
    assert not correction_note(SimpleNamespace(tis_cap=None, old_logprobs="engine"))
    message = describe_mismatch(figures, "a cause", 1.0, note)
    assert "Likely cause: a cause." in message and "tis_cap" not in message
    agreement = describe_mismatch(mismatch_figures(torch.zeros(4)), "a cause", 1.0)
    assert agreement.startswith(
        "Engine and trainer agree on the log-probs of the same tokens: mean"
    )
    assert "a cause" not in agreement
    assert mismatch_figures(torch.zeros(0)) == {}


def test_checksums_compare_weights_of_two_number_formats():
    coarse = [("b", torch.randn(3, 5).bfloat16()), ("a", torch.randn(7).bfloat16())]
    fine = [(name, tensor.float()) for name, tensor in reversed(coarse)]
    assert weights_checksum(coarse) != weights_checksum(fine)
    assert weights_checksum(coarse, torch.float32) == weights_checksum(fine)
    fine[0][1][3] += 1e-6
    assert weights_checksum(coarse, torch.float32) != weights_checksum(fine)
    assert weights_checksum(coarse) == weights_checksum(fine, torch.bfloat16)


@pytest.mark.parametrize(
    ("prefix", "bos", "temperature"), [(40, None, 0.5), (0, 50256, 0.5), (0, None, 1.0)]
)
def test_cause_follows_only_from_the_sampled_tokens(prefix, bos, temperature):
    policy = fresh()
    policy.config.bos_token_id = bos
    ids = 5 + torch.arange(prefix + 8) % 7
    generated = torch.arange(len(ids)) >= prefix
    logprobs = torch.zeros(len(ids))
    row = BatchRow((5, 6), ids, {"engine_logprobs": logprobs}, generated=generated)
    with torch.no_grad():
        logits = response_logits(policy, collate([row]))
    logprobs[generated] = token_logprobs(logits / temperature, ids[generated])
    test = HypothesisTest(SimpleNamespace(policy=policy), [row], 1.0, NumberFormats(), nullcontext)
    if temperature == 1:
        assert test.find_cause() is None
    else:
        assert "temperature 0.5," in test.find_cause()


def test_lag_is_not_reported_as_a_mismatch(policy):
    rollouts = FaultyEngine(policy).sample(SamplingParams(1.0, 2))
    monitor = MismatchMonitor(limit=0.1)
    monitor.begin(dataclasses.replace(rollouts, lag=1))
    monitor.add(torch.zeros(2), torch.zeros(2))
    check = LogprobCheck()
    check.done = False
    lines = []
    check.report(monitor, SimpleNamespace(), lines.append)
    assert check.done and not lines
