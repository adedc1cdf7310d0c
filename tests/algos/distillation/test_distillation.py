"""On-policy distillation: its gradient is that of the KL to the teacher, wherever that runs."""

import csv
import shutil
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from rlzoo import GRPO, RolloutDataModule
from rlzoo.algos.distillation import OPSD
from rlzoo.algos.distillation.divergence import token_divergence
from rlzoo.algos.distillation.teachers import Teachers, check_tokenizers
from rlzoo.data.rollout_files import read_rollouts, write_rollouts
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.servers.scoring import SAMPLE, ScoringServer
from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.errors import UserError
from rlzoo.loop.checks.signal import missing_signal
from rlzoo.models.loading import TINY
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.tokenizer import load_tokenizer, set_turn_ends
from rlzoo.types import BatchRow, Prompt, collate
from tests.api.plain_trainers import plain_trainer
from tests.conftest import VOCABULARY, make_tiny_model
from tests.engines.servers.recording_server import recorder
from tests.helpers import warm
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.zoo import build, calm_model, gradient, prepared


def all_answers(algo):
    """Every one-token response to a prompt, weighted with its probability."""
    rollouts = recorded_rollouts((VOCABULARY,), longest=1)
    rollouts.responses = [torch.tensor([token]) for token in range(VOCABULARY)]
    prompt = torch.tensor([rollouts.prompts[0].token_ids])
    logits = algo.policy(prompt).logits[0, -1]
    rollouts.weights = logits.softmax(-1).detach()
    return rollouts, prompt


def kl_gradient(algo, prompt, kind, top_k=None):
    """Gradient of the divergence at the first response token over the tokens of both models."""
    algo.zero_grad()
    logits = [model(prompt).logits[:, -1] for model in (algo.policy, algo.frozen["teacher"])]
    size = min(x.shape[-1] for x in logits)
    student, teacher = (x[:, :size].log_softmax(-1) for x in logits)
    token_divergence(student, teacher.detach(), kind, top_k).sum().backward()
    return torch.cat([p.grad.flatten() for p in algo.parameters() if p.grad is not None])


@pytest.mark.parametrize(
    ("divergence", "kind"),
    [("sampled", "reverse"), ("reverse", "reverse"), ("forward", "forward"), ("mixed", "mixed")],
)
def test_the_gradient_is_that_of_the_divergence(divergence, kind):
    algo = build("opd", divergence=divergence)
    rollouts, prompt = all_answers(algo)
    expected = kl_gradient(algo, prompt, kind)
    actual = gradient(algo, rollouts, drift=0.0)
    assert expected.norm() > 1e-3
    assert (actual - expected).norm() / expected.norm() < 1e-3


def padded_teacher(rows):
    """A teacher whose embedding and output head have this number of rows."""
    model = make_tiny_model(seed=1, spread=0.1)
    model.resize_token_embeddings(rows, mean_resizing=False)
    return model


@pytest.mark.slow
@pytest.mark.parametrize("rows", [VOCABULARY + 8, VOCABULARY - 1])
def test_teacher_with_another_padding_of_the_vocabulary(rows):
    """As Qwen2.5-1.5B with 151,936 rows and 7B with 152,064."""
    for kind, top_k in (("reverse", None), ("forward", None), ("mixed", None), ("reverse", 5)):
        teacher = partial(padded_teacher, rows)
        algo = build("opd", divergence=kind, top_k=top_k, teacher=teacher)
        rollouts, prompt = all_answers(algo)
        expected = kl_gradient(algo, prompt, kind, top_k)
        actual = gradient(algo, rollouts, drift=0.0)
        assert (actual - expected).norm() / expected.norm() < 1e-3, kind
    algo = build("opd", teacher=partial(padded_teacher, rows))
    prepared(algo, rollouts)
    scores = torch.cat(rollouts.scores["teacher_logprobs"])
    logprobs = algo.frozen["teacher"](prompt).logits[0, -1].log_softmax(-1)
    tokens = torch.arange(VOCABULARY).clamp(max=rows - 1)
    assert torch.allclose(scores, logprobs[tokens], atol=1e-5)


def test_divergences_on_three_tokens():
    student = torch.tensor([[0.5, 0.25, 0.25]]).log()
    teacher = torch.tensor([[0.25, 0.5, 0.25]]).log()
    assert token_divergence(student, teacher).item() == pytest.approx(0.25 * 0.693147, abs=1e-5)
    # the teacher's first choice against the two others together: (0.25, 0.75) and (0.5, 0.5)
    top = token_divergence(student, teacher, "forward", top_k=1)
    assert top.item() == pytest.approx(0.143841, abs=1e-5)


@pytest.mark.slow
def test_a_teacher_equal_to_the_policy_is_the_reason_for_no_signal():
    rollouts = recorded_rollouts((3, 2))
    rollouts.rewards[:] = 1.0
    for name, reason in (("opd", "the teacher's log-probs"), ("grpo", "the same reward")):
        algo = build(name, **({"teacher": calm_model} if name == "opd" else {}))
        prepared(algo, rollouts)
        assert reason in missing_signal(rollouts, algo)
    prepared(algo := build("opd"), rollouts)
    assert missing_signal(rollouts, algo) is None


def test_a_teacher_of_another_vocabulary_is_refused():
    tokenizer = load_tokenizer(TINY)
    check_tokenizers(tokenizer, TINY)
    tokenizer.add_tokens(["<new>"])
    with pytest.raises(UserError, match="1 of .* tokens differ, such as '<new>'"):
        check_tokenizers(tokenizer, TINY)


def test_vocabulary_of_a_teacher_given_as_a_path_object_is_checked():
    tokenizer = load_tokenizer(TINY)
    tokenizer.add_tokens(["<new>"])
    algo = GRPO("tiny", teacher=TINY, teacher_coef=0.1)
    with pytest.raises(UserError, match="different vocabulary"):
        algo.teachers.connect(tokenizer)


@pytest.mark.slow
def test_loaded_teacher_is_refused_with_a_fix_that_trains(tmp_path):
    model = AutoModelForCausalLM.from_pretrained(TINY)
    model.model.norm.weight.data *= 0.5
    with pytest.raises(UserError, match="loaded Qwen2ForCausalLM.*teacher=lambda: model"):
        GRPO("tiny", teacher=model, teacher_coef=0.1)
    algo = GRPO("tiny", teacher=lambda: model, teacher_coef=0.1, updates=1)
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 2, "responses_per_step": 4}
    data = RolloutDataModule(max_response_tokens=4, num_train=4, **sizes)  # all are wrong
    with warm.process_kept():
        trainer = plain_trainer(tmp_path, max_epochs=1, limit_val_batches=0)
        trainer.fit(algo, datamodule=data)
    assert trainer.callback_metrics["grad_norm"] > 0


def test_teacher_must_share_an_end_token(tmp_path):
    tokenizer = load_tokenizer(TINY)
    teacher = shutil.copytree(TINY, tmp_path / "teacher")

    def replace_end_token(name):
        (teacher / name).write_text((teacher / name).read_text().replace("<|end|>", "<|system|>"))

    replace_end_token("tokenizer_config.json")
    check_tokenizers(tokenizer, str(teacher))
    replace_end_token("chat_template.jinja")
    with pytest.raises(UserError, match="ends responses with '<.system.>', but the policy stops"):
        check_tokenizers(tokenizer, str(teacher))
    set_turn_ends(tokenizer, tokenizer.convert_tokens_to_ids(["<|system|>"]))
    check_tokenizers(tokenizer, str(teacher))


def advantages_with_hints(name, rewards):
    """Mean advantage of each response, and the hints of the algorithm."""
    algo, rollouts = build(name), judged(recorded_rollouts((3, 2)), rewards)
    prepared(algo, rollouts)
    return rollouts.advantages.abs() > 1e-6, algo.hints(rollouts)


@pytest.mark.slow
def test_self_distillation_trains_on_responses_with_a_hint():
    trains, hints = advantages_with_hints("sdpo", [1.0, 1.0, 0.0, 0.0, 0.0])
    assert trains.tolist() == [True, True, True, False, False]
    responses = recorded_rollouts((3, 2)).responses
    assert [hints[i] is not None and hints[i].tolist() for i in range(3)] == [
        responses[i].tolist() for i in (1, 0, 0)
    ], "never the response itself"
    trains, hints = advantages_with_hints("hdpo", [1.0, 1.0, 1.0, 0.0, 0.0])
    assert hints == [None, None, None, "s", "s"]
    assert trains.tolist() == [False, False, False, True, True]


@pytest.mark.slow
def test_a_prompt_with_its_solution_is_encoded_once():
    algo, calls = build("opsd"), []
    encode = algo.hinted_ids
    algo.hinted_ids = lambda prompt, hint: calls.append(prompt.id) or encode(prompt, hint)
    prepared(algo, recorded_rollouts((3, 2)))
    assert calls == ["p0", "p1"]


@pytest.mark.parametrize("container", [list, np.array])
def test_each_response_gets_its_own_hint_unless_it_is_blank(container):
    algo = build("opsd")
    algo.hints = lambda rollouts: container([*"01234567", "", " \n"])
    algo.hinted_ids = lambda prompt, hint: (*map(ord, hint),)
    prompts = algo._encode_hints(recorded_rollouts((10,)))
    assert [x.hinted for x in prompts.values()] == [(ord(x),) for x in "01234567"]


@pytest.mark.slow
@pytest.mark.parametrize("divergence", ["sampled", "reverse"])
def test_teacher_without_weight_costs_nothing(divergence):
    algo = build("hdpo", divergence=divergence, teacher_coef=0.0)
    rollouts = judged(recorded_rollouts((2, 2)), [1.0, 0.0, 0.0, 0.0])
    assert gradient(algo, rollouts).any()
    assert rollouts.needs_forward.tolist() == [True, True, False, False]
    assert not algo.ledger.counts["forward/teacher"]


def test_hints_beyond_the_positions_of_the_model(caplog):
    algo, rollouts = build("opsd"), recorded_rollouts((3, 2))
    room = 256 - int(rollouts.lengths[:3].min())
    algo.hinted_ids = lambda prompt, hint: (2,) * (room if prompt.id == "p0" else 4)
    prepared(algo, rollouts)
    fits = rollouts.lengths <= torch.tensor([256 - room] * 3 + [99] * 2)
    assert [len(scores) > 0 for scores in rollouts.scores["hinted_logprobs"]] == fits.tolist()
    assert algo.ledger.counts["hints/too_long"] == (~fits).sum() > 0
    assert f"{(~fits).sum()} of 5 responses were not scored" in caplog.text


def test_teacher_of_opsd_with_initial_weights():
    scores = []
    for reference, changed in (("current", False), ("initial", True), ("current", True)):
        algo, rollouts = build("opsd", reference=reference), recorded_rollouts((3, 2))
        if changed:
            algo.policy.get_input_embeddings().weight.data *= 2
        prepared(algo, rollouts)
        scores.append(torch.cat(rollouts.scores["hinted_logprobs"]))
    assert torch.allclose(scores[0], scores[1], atol=1e-5)
    assert not torch.allclose(scores[0], scores[2], atol=1e-2)


@pytest.mark.parametrize("special", [[], ["</think>"]], ids=["text", "special token"])
def test_a_hint_is_part_of_the_users_message(special):
    tokenizer = load_tokenizer(TINY)
    tokenizer.add_special_tokens({"additional_special_tokens": special})
    data = SimpleNamespace(tokenizer=tokenizer, source=SimpleNamespace(template=PromptTemplate()))
    algo = SimpleNamespace(trainer=SimpleNamespace(datamodule=data))
    response = torch.tensor(tokenizer("5 + 5? No.</think>2 + 3 = 5").input_ids)
    # Token ids lose their thoughts, as in SDPO's code.
    for hint in ("2 + 3 = 5", response, response.tolist(), response.numpy()):
        ids = OPSD.hinted_ids(algo, Prompt("p", "What is 2 + 3?", "5"), hint)
        text = tokenizer.decode(ids)
        assert text.index("What is 2 + 3?") < text.index("2 + 3 = 5") < text.index("<|assistant|>")
        assert "5 + 5" not in text


def test_a_hint_does_not_reset_the_environment():
    class Quiz:
        def reset(self, question, **row):
            self.answer = {"What is 2 + 3?": 5}[question]

    tokenizer = load_tokenizer(TINY)
    template = PromptTemplate()
    Environment(Quiz, [calculator]).prepare(template, tokenizer, [tokenizer.eos_token_id])
    (prompt,) = template.encode([Prompt("p", "What is 2 + 3?", "5")], tokenizer, 2000)
    data = SimpleNamespace(tokenizer=tokenizer, source=SimpleNamespace(template=template))
    algo = SimpleNamespace(trainer=SimpleNamespace(datamodule=data))
    assert "2 + 3 = 5" in tokenizer.decode(OPSD.hinted_ids(algo, prompt, "2 + 3 = 5"))


# --- where the teacher runs -----------------------------------------------------------------------


def serve(model, tokenizer):
    """Answers as `vllm serve` does, with the log-probs of a model."""

    def answer(path, body):
        if path == "/v1/models":
            return 200, {"data": [{"id": "teacher"}]}
        if path == "/tokenize":
            return 200, {"tokens": tokenizer(body["prompt"], add_special_tokens=False).input_ids}
        ids = body["prompt"]
        (logprobs,) = sequence_logprobs(model, [ids], torch.device("cpu"))
        pairs = zip(ids[1:], logprobs.tolist(), strict=True)
        tokens = [None, *({str(token): {"logprob": value}} for token, value in pairs)]
        return 200, {"choices": [{"prompt_logprobs": tokens}]}

    return recorder(answer)


def losses(algo, rollouts):
    batches = prepared(algo, rollouts)
    return [
        algo.total_loss(algo.logprob_passes.forward_scores(b), b).loss_sum.item() for b in batches
    ]


@pytest.mark.slow
def test_loss_is_equal_for_local_served_and_recorded_teachers(tmp_path):
    tokenizer, rollouts = load_tokenizer(TINY), recorded_rollouts((3, 2))
    rollouts.generated = [torch.arange(len(r)) != 1 for r in rollouts.responses]  # else of a tool
    in_memory = build("opd")
    expected = losses(in_memory, rollouts)
    assert abs(expected[0]) > 1e-2
    assert in_memory.ledger.counts["forward/teacher"] == sum(map(rollouts.num_tokens, range(5)))
    assert in_memory.ledger.phases["teacher"] > 0

    write_rollouts(tmp_path / "step_000000.parquet", rollouts, tokenizer)
    recorded = build("opd")
    recorded.teachers = Teachers(None)
    replayed = read_rollouts(tmp_path / "step_000000.parquet", 3)
    assert losses(recorded, replayed) == pytest.approx(expected, abs=1e-4)
    assert not recorded.ledger.counts["forward/teacher"]

    served = build("opd")
    with serve(served.frozen.pop("teacher"), tokenizer) as server:
        served.teachers.servers["teacher"] = ScoringServer(server.address, tokenizer)
        assert losses(served, rollouts) == pytest.approx(expected, abs=1e-4)


def test_server_gets_no_token_of_the_padding():
    """vLLM refuses a token that its model lacks."""
    server, sent = ScoringServer.__new__(ScoringServer), []
    server.last_token = 9
    server.score = lambda rows: sent.extend(rows) or [torch.zeros(len(row) - 1) for row in rows]
    server.response_logprobs(collate([BatchRow((1, 2), torch.tensor([3, 40]))]))
    assert sent == [[1, 2, 3, 9]]


def test_nan_logprob_of_served_teacher_is_refused():
    server = ScoringServer.__new__(ScoringServer)
    server.last_token = 9
    server.score = lambda rows: [torch.tensor([-1.0, torch.nan, -1.0])]
    with pytest.raises(UserError, match="log-probs are not finite"):
        server.response_logprobs(collate([BatchRow((1, 2), torch.tensor([3, 4]))]))


def test_a_recorded_response_without_a_teacher_is_an_error():
    algo, rollouts = build("opd"), recorded_rollouts((3, 2))
    prepared(algo, rollouts)
    rollouts.scores["teacher_logprobs"][1] = torch.zeros(0)
    rollouts.replayed, algo.teachers = True, Teachers(None)
    with pytest.raises(UserError, match="1 responses in replay= file 3"):
        prepared(algo, rollouts)


@pytest.mark.slow
def test_each_prompt_has_the_teacher_of_its_column():
    rollouts = recorded_rollouts((3, 2))
    for prompt, subject in zip(rollouts.prompts, ("math", "code"), strict=True):
        vars(prompt)["row"] = {"subject": subject}
    scores = {}
    for teacher in ({"math": 1, "code": 2}, {"math": 1, "code": 1}, {"math": 2, "code": 2}):
        models = {name: lambda seed=seed: make_tiny_model(seed) for name, seed in teacher.items()}
        algo = build("opd", teacher=models, teacher_column="subject")
        prepared(algo, rollouts)
        scores[tuple(teacher.values())] = torch.cat(rollouts.scores["teacher_logprobs"])
    math = int(rollouts.lengths[:3].sum())
    assert torch.equal(scores[1, 2][:math], scores[1, 1][:math])
    assert torch.equal(scores[1, 2][math:], scores[2, 2][math:])
    assert not torch.allclose(scores[1, 1], scores[2, 2])
    vars(rollouts.prompts[1])["row"] = {"subject": "law"}
    with pytest.raises(UserError, match="no model for subject=law"):
        prepared(algo, rollouts)


OPD = ("algo=opd", "datamodule.responses_per_step=8", "limits.max_responses=8", "algo.updates=1")
OPD += ("datamodule.max_response_tokens=4", "callbacks.validation=null")


@pytest.mark.slow
def test_a_run_counts_the_passes_of_its_teacher(tmp_path):
    warm.passed(tmp_path, *OPD, "algo.teacher=tiny")
    costs = [*csv.DictReader((tmp_path / "ledger.csv").open())][-1]
    assert int(costs["forward/teacher"]) > 0 and float(costs["time/teacher"]) > 0


@pytest.mark.slow
def test_a_missing_teacher_is_an_error_at_the_start(tmp_path):
    assert "algo.teacher is missing" in warm.refused(tmp_path, *OPD)
    column = ("algo.teacher={1: tiny}", "algo.teacher_column=level")
    assert "no model for level=" in warm.refused(tmp_path, *OPD, *column)
    assert not (tmp_path / "rollouts").exists()


def test_replicas_of_a_teacher_must_serve_one_model(monkeypatch):
    tokenizer = load_tokenizer("tiny")

    async def describe(self, session, address):
        return address, tokenizer(SAMPLE, add_special_tokens=False).input_ids

    monkeypatch.setattr(ScoringServer, "_describe", describe)
    with (
        serve(None, tokenizer) as first,
        serve(None, tokenizer) as second,
        pytest.raises(UserError, match="served-model-name"),
    ):
        ScoringServer(f"{first.address},{second.address}", tokenizer)
