"""Divergences of distributions, for every kind of teacher, against whole logits."""

import copy
import itertools
import random
from functools import partial

import pytest
import torch
from torch.distributions import Categorical, kl_divergence

from examples.top_k_distillation import DirectOPD, top_k_loss
from rlzoo.algos.distillation import OPD, SDPO
from rlzoo.algos.distillation.divergence import (
    Comparison,
    TeacherStates,
    token_divergence,
    vocabulary_divergence,
)
from rlzoo.config.composition import compose_config
from rlzoo.config.names import full_name
from rlzoo.errors import UserError
from rlzoo.loop.checks.signal import missing_signal
from rlzoo.memory.formulas import DIVERGENCE_TILES
from rlzoo.models.policy import load_policy
from rlzoo.models.vocabulary import TILE_ELEMENTS
from rlzoo.types import Prompt
from rlzoo_bench.training.divergence import WIDTH, tensor_bytes
from tests.conftest import VOCABULARY, make_tiny_model
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.recorded_episodes import recorded_episodes
from tests.helpers.zoo import build, gradient, prepared

SUBJECTS = {name: partial(make_tiny_model, seed, spread=0.1) for seed, name in enumerate("abc", 1)}
TEACHERS = {
    "subjects": ("opd", {"teacher": SUBJECTS, "teacher_column": "subject"}),
    "current": ("opsd", {}),
    "initial": ("sdpo", {"reference": "initial"}),
    "lora": ("opsd", {"reference": "initial", "lora": {"r": 4}}),
    "average": ("sdpo", {"reference": "average", "teacher_rate": 0.25}),
}


def mixed_step(make=recorded_rollouts):
    rollouts = judged(make((3, 2, 2)), [1.0, 1.0, 0.0, 0.0, 0.0, 0.0, 1.0])
    for prompt, subject, solution in zip(rollouts.prompts, "cac", ("s", None, "long"), strict=True):
        vars(prompt).update(row={"subject": subject}, solution=solution)
    return rollouts


def hint_tokens(hint):
    return hint.tolist() if isinstance(hint, torch.Tensor) else [7] * len(hint)


def perturb(model):
    torch.manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.03 * torch.randn_like(parameter)


def probabilities(model, prompt, row, temperature=1.0):
    """[L, V] from transformers' own pass over one sequence."""
    ids = torch.tensor([[*prompt, *row.response_ids.tolist()]])
    probs = (model(ids).logits[0, len(prompt) - 1 : -1].double() / temperature).softmax(-1)
    return probs if row.generated is None else probs[row.generated]


def plain_divergence(student, teacher, algo):
    if algo.top_k:
        order = {"student": student, "teacher": teacher}[algo.top_k_of].argsort(descending=True)
        parts = (x.gather(1, order).tensor_split([algo.top_k], 1) for x in (student, teacher))
        student, teacher = (torch.cat([top, rest.sum(1, True)], 1) for top, rest in parts)
    p, q, mean = map(Categorical, (student, teacher, (student + teacher) / 2))
    if algo.divergence == "mixed":
        return (kl_divergence(p, mean) + kl_divergence(q, mean)) / 2
    return kl_divergence(p, q) if algo.divergence == "reverse" else kl_divergence(q, p)


def assert_gradient_of(loss, algo, rollouts, parts=1):
    algo.zero_grad()
    (loss / rollouts.lengths.sum()).backward()
    grads = (0 * p.data if p.grad is None else p.grad for p in algo.parameters())
    expected = torch.cat([x.flatten() for x in grads])
    assert expected.norm() > 1e-3
    assert (gradient(algo, rollouts, parts) - expected).norm() < 1e-4 * expected.norm()


@pytest.mark.quick("subjects-reverse")
@pytest.mark.sweep("lora-mixed", "current-forward", "average-mixed")
@pytest.mark.parametrize(
    "teacher, kind", [*itertools.product(TEACHERS, ("reverse", "forward", "mixed"))]
)
def test_gradient_is_that_of_whole_logits(teacher, kind, monkeypatch):
    monkeypatch.setitem(TILE_ELEMENTS, "cpu", 8 * VOCABULARY)
    rng = random.Random(teacher + kind)
    name, options = TEACHERS[teacher]
    top = rng.choice([{}, {"top_k": 5}, {"top_k": 5, "top_k_of": "student"}])
    attention = rng.choice(["packed_shared_prompts", "packed", "sdpa"])
    policy = partial(make_tiny_model, spread=0.1, attention=attention)
    algo = build(name, policy, divergence=kind, temperature=0.8, **options, **top)
    algo.hinted_ids = lambda prompt, hint: (*prompt.token_ids, *hint_tokens(hint))
    rollouts = mixed_step(rng.choice([recorded_rollouts, recorded_episodes]))
    prepared(algo, rollouts)  # the average begins here
    perturb(algo.policy)
    model = algo.policy if teacher == "current" else policy()
    if teacher == "average":
        for old, new in zip(model.parameters(), algo.policy.parameters(), strict=True):
            old.data = 0.75 * old.data + 0.25 * new.data

    hints = [""] * len(rollouts) if name == "opd" else algo.hints(rollouts)
    loss = tokens = 0
    for hint, row, group in zip(hints, rollouts.rows(), rollouts.group_ids, strict=True):
        if name == "opd":
            model = algo.frozen[f"teacher/{rollouts.prompts[group].row['subject']}"]
        for sequence in row.sequences() if hint is not None else ():
            hinted = [*sequence.prompt_ids, *hint_tokens(hint)]
            target = probabilities(model, hinted, sequence, 0.8).detach()
            student = probabilities(algo.policy, sequence.prompt_ids, sequence, 0.8)
            loss += plain_divergence(student, target, algo).sum()
            tokens += len(hinted) + len(sequence.response_ids)
    assert algo.ledger.counts["forward/teacher"] == tokens
    assert_gradient_of(loss, algo, rollouts, parts=rng.choice([1, 3]))
    assert rollouts.needs_forward.tolist() == [hint is not None for hint in hints]
    assert not algo.logprob_passes.extra.counts


def test_bias_of_the_head_has_its_gradient():
    algo = build("opd", divergence="forward")
    algo.policy.lm_head.bias = torch.nn.Parameter(torch.linspace(-1, 1, VOCABULARY))
    rollouts = recorded_rollouts((1,))
    (row,) = rollouts.rows()
    pair = (probabilities(x, row.prompt_ids, row) for x in (algo.policy, algo.frozen["teacher"]))
    assert_gradient_of(plain_divergence(*pair, algo).sum(), algo, rollouts)


@pytest.mark.slow
def test_bfloat16_gradient_is_independent_of_blocks(monkeypatch):
    """Equal positions have equal gradients, so the rounding errors of their sum do not cancel."""
    policy = make_tiny_model(spread=0.1)
    head = policy.lm_head
    head.bias = torch.nn.Parameter(torch.zeros(VOCABULARY))
    policy.bfloat16()
    torch.manual_seed(0)
    student, teacher = torch.randn(2, 1, head.in_features).bfloat16().expand(-1, 128, -1)
    comparisons = [Comparison(torch.arange(128), [TeacherStates(teacher)])]
    gradients = []
    for block_size in (128, 1):
        monkeypatch.setitem(TILE_ELEMENTS, "cpu", block_size * VOCABULARY)
        loss = vocabulary_divergence(policy, student, comparisons, 1.0).sum()
        gradients.append(torch.autograd.grad(loss, [head.weight, head.bias]))
    for expected, actual in zip(*gradients, strict=True):
        assert (actual - expected).norm() < 0.01 * expected.norm()


@pytest.mark.slow
def test_long_hints_take_several_passes_of_the_teacher():
    algo = build("opsd_paper")
    algo.hinted_ids = lambda prompt, hint: (*prompt.token_ids, *[7] * 40)
    expected = gradient(algo, mixed_step())
    algo.tokens_per_microbatch = 60
    sizes = []
    embedding = algo.frozen["ref"].get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, ids: sizes.append(ids[0].numel()))
    torch.testing.assert_close(gradient(algo, mixed_step()), expected)
    assert max(sizes) <= 60 < sum(sizes)


def test_hdpo_adds_the_divergence_to_grpo():
    rollouts = judged(recorded_rollouts((3, 2)), [1.0, 0.0, 0.0, 0.0, 0.0])
    unsolved = build("opsd", divergence="mixed")
    unsolved.select = lambda rollouts: rollouts.group_ids == 1
    expected = gradient(build("grpo"), rollouts) + 3 * gradient(unsolved, rollouts)
    actual = gradient(build("hdpo", divergence="mixed", teacher_coef=3.0), rollouts)
    torch.testing.assert_close(actual, expected)


def test_unselected_responses_have_no_divergence():
    algo = build("opd", divergence="reverse")
    algo.select = lambda rollouts: torch.zeros(len(rollouts), dtype=torch.bool)
    rollouts = mixed_step()
    assert not gradient(algo, rollouts).any()
    assert "no response has a teacher" in missing_signal(rollouts, algo)


def test_own_divergence_gets_the_other_models():
    algo = build("opd", divergence="reverse", top_k=4)
    algo.__class__ = DirectOPD
    rollouts = recorded_rollouts((1, 1))
    with pytest.raises(UserError, match=r"Set self.frozen\['teacher_base'\]"):
        gradient(algo, rollouts)
    algo.frozen["teacher_base"] = SUBJECTS["c"]()
    loss = 0
    for row in rollouts.rows():
        models = algo.policy, *algo.frozen.values()
        student, teacher, base = (probabilities(x, row.prompt_ids, row).log() for x in models)
        loss += top_k_loss(student, teacher - base, 4).sum()
    assert_gradient_of(loss, algo, rollouts)
    assert algo.logprob_passes.extra.counts["forward/extra"] == sum(
        map(rollouts.num_tokens, (0, 1))
    )


def test_mistakes_of_an_own_divergence_are_named():
    class Mean(OPD):
        def token_divergence(self, student, teacher):
            return (student - teacher).mean()

    with pytest.raises(UserError, match="Mean.token_divergence has no effect with algo.divergence"):
        Mean("tiny")
    algo = build("opd", divergence="reverse")
    algo.__class__ = Mean
    with pytest.raises(UserError, match="one value per position"):
        gradient(algo, recorded_rollouts((1,)))


@pytest.mark.parametrize("teacher", [None, {"a": "tiny", "b": "http://localhost:1"}])
def test_teachers_without_weights_are_refused(teacher):
    with pytest.raises(UserError, match="needs the weights of every teacher"):
        OPD("tiny", teacher=teacher, teacher_column=teacher and "subject", divergence="mixed")


def test_average_scores_sampled_tokens_and_leaves_the_reference():
    algo = build("opsd", reference="average", teacher_rate=0.5, kl_coef=0.1)
    initial = copy.deepcopy(algo.policy)
    rollouts = recorded_rollouts((1,))
    for _ in range(2):  # the first change stands for weights that are loaded after the build
        perturb(algo.policy)
        prepared(algo, rollouts)
    torch.testing.assert_close(algo.frozen["ref"].state_dict(), initial.state_dict())
    for old, new in zip(initial.parameters(), algo.policy.parameters(), strict=True):
        old.data.lerp_(new.data, 0.75)
    (row,) = rollouts.rows()
    probs = probabilities(initial, [*row.prompt_ids, 3, 5], row)
    expected = probs.gather(1, row.response_ids[:, None])[:, 0].log().float()
    torch.testing.assert_close(rollouts.scores["hinted_logprobs"][0], expected)


@pytest.mark.slow
def test_average_refuses_lora():
    with pytest.raises(UserError, match="reference=average does not work with LoRA"):
        SDPO("tiny", reference="average", lora={"r": 2})
    algo = SDPO(lambda: load_policy("tiny", lora={"r": 2}), reference="average")
    with pytest.raises(UserError, match="reference=average does not work with LoRA"):
        algo.configure_model()


@pytest.mark.slow
def test_short_name_top_k_means_sampling():
    assert full_name(compose_config(["algo=opsd"], "train"), "top_k") == "datamodule.top_k"


@pytest.mark.slow
def test_memory_does_not_grow_with_tokens_times_vocabulary(monkeypatch):
    vocabulary = 512
    monkeypatch.setitem(TILE_ELEMENTS, "cpu", 128 * vocabulary)
    mixed = partial(token_divergence, kind="mixed")
    few, many = (tensor_bytes(tokens, vocabulary, mixed) for tokens in (256, 1024))
    assert many - few < 4 * (4 * WIDTH) * (1024 - 256)  # some copies of the hidden states
    assert few / (4 * TILE_ELEMENTS["cpu"]) == pytest.approx(DIVERGENCE_TILES, abs=1)


def test_a_nested_column_selects_the_teacher():
    algo = OPD("tiny", teacher={"math": "tiny"}, teacher_column="info.subject")
    prompt = Prompt("p", "", "", row={"info": {"subject": "math"}})
    assert algo.teachers.name_of(prompt) == "teacher/math"
