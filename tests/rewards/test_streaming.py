"""Scoring while others are generated: scores as from one call, errors, and threads."""

import threading
import time

import pytest
import torch

from rlzoo import as_reward
from rlzoo.engines.base import Request, Response, Responses, SamplingParams
from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.base import Scores, Verdict
from rlzoo.rewards.calling import Part
from rlzoo.rewards.concurrency import in_main_thread
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt, Rollouts

TOKENIZER = load_tokenizer("tiny")
PROMPTS = [Prompt(f"p{i}", "?", str(i), token_ids=(3, 4 + i)) for i in range(4)]
BUDGETS = [5, 1, 0, 6]
PATIENCE = 20.0  # seconds for a thread of a busy machine


class Scripted:
    """Reports its responses in reverse order, and calls `then` after the first."""

    dtype = "float32"

    def __init__(self, then=lambda: None) -> None:
        self.then = then

    def generate(self, requests: list[Request], params, version, on_response=None):
        responses = Responses(requests, on_response)
        indices = [(i, k) for i, r in enumerate(requests) for k in range(len(r.seeds))]
        for number, (i, k) in enumerate(reversed(indices)):
            text = rf"\boxed{{{k if requests[i].token_ids[1] == 4 else 3}}}"
            ids = torch.tensor(TOKENIZER.encode(text, add_special_tokens=False))
            responses.add(i, k, Response(ids, torch.full((len(ids),), -0.5), k == 2, 0))
            if number == 0:
                self.then()
        return responses.groups()


class Recorder:
    """1 for a response with the reference answer; records the size and the thread of each call."""

    def __init__(self, by_response: bool) -> None:
        self.by_response, self.calls, self.was_called = by_response, [], threading.Event()

    def __call__(self, prompts: list[Prompt], texts: list[str], truncated: list[bool]):
        self.was_called.set()
        self.calls.append((len(texts), in_main_thread()))
        pairs = zip(prompts, texts, truncated, strict=True)
        return [float(rf"{{{p.answer}}}" in text) - 0.5 * cut for p, text, cut in pairs]


def draw(reward, engine: Scripted | None = None, ledger: Ledger | None = None) -> Rollouts:
    generator = RolloutGenerator(
        engine or Scripted(),
        as_reward(reward),
        TOKENIZER,
        SamplingParams(1.0, 24),
        ledger or Ledger(),
        ProgressBars(enabled=False),
        seed=5,
    )
    return generator.generate(PROMPTS, BUDGETS, "train", 0)


def rewards_by_hand() -> list[float]:
    firsts = [float(k == 0) - 0.5 * (k == 2) for k in range(5)]
    return [*firsts, 0.0, *(1.0 - 0.5 * (k == 2) for k in range(6))]


class InParts(Recorder):
    """Has a part that does not apply to truncated responses, and one that some calls lack."""

    def __call__(self, prompts, texts, truncated):
        rewards = super().__call__(prompts, texts, truncated)
        complete = torch.tensor([float("nan") if cut else 0.5 for cut in truncated])
        parts = {"complete": complete} | (
            {} if len(texts) == 1 else {"more": torch.ones(len(texts))}
        )
        return Scores(
            rewards,
            None,
            [f"{p.id} {cut}" for p, cut in zip(prompts, truncated, strict=True)],
            parts,
        )


@pytest.mark.parametrize("by_response", [False, True])
def test_answers_and_parts_belong_to_their_response(by_response):
    rollouts = draw(InParts(by_response))
    cut, groups = rollouts.truncated.tolist(), rollouts.group_ids.tolist()
    assert rollouts.answers == [
        f"{rollouts.prompts[g].id} {c}" for g, c in zip(groups, cut, strict=True)
    ]
    assert rollouts.parts["complete"].isnan().tolist() == cut
    assert rollouts.parts["complete"].nansum() == 0.5 * cut.count(False)


@pytest.mark.parametrize("by_response", [False, True])
def test_scores_have_the_order_of_the_prompts(by_response):
    rollouts = draw(Recorder(by_response))
    assert rollouts.rewards.tolist() == rewards_by_hand()
    assert rollouts.verdicts.tolist() == [int(r == 1) for r in rewards_by_hand()]
    assert rollouts.group_ids.tolist() == [0] * 5 + [1] + [2] * 6
    assert rollouts.truncated.tolist() == [k == 2 for n in (5, 1, 6) for k in range(n)]


def test_a_reward_by_response_scores_while_others_are_generated():
    reward, called_early = Recorder(by_response=True), []
    draw(reward, Scripted(then=lambda: called_early.append(reward.was_called.wait(PATIENCE))))
    assert called_early == [True]
    assert sum(size for size, _ in reward.calls) == 12 and len(reward.calls) > 1
    assert not any(in_main for _, in_main in reward.calls)


def test_any_other_reward_is_called_once_with_all_responses():
    reward = Recorder(by_response=False)
    draw(reward, Scripted(then=lambda: time.sleep(0.05)))
    assert [size for size, _ in reward.calls] == [12]


def test_only_parts_that_need_all_responses_wait_for_them():
    first, last = Recorder(by_response=True), Recorder(by_response=False)
    parts = {"first": Part(first), "last": Part(last, weight=0.5)}
    engine = Scripted(then=lambda: first.was_called.wait(PATIENCE))
    rollouts = draw(WeightedReward(parts, verdict="first"), engine)
    assert len(first.calls) > 1 and [size for size, _ in last.calls] == [12]
    assert rollouts.rewards.tolist() == [1.5 * reward for reward in rewards_by_hand()]


@pytest.mark.parametrize("by_response", [False, True])
def test_a_reward_that_raises_leaves_responses_unverifiable(by_response):
    def picky(prompts, texts, truncated):
        return [1 / (text.count("3") - 1) for text in texts]  # where there is one 3

    picky.by_response = by_response
    rollouts = draw(picky)
    expected = [text.count("3") == 1 for text in map(TOKENIZER.decode, rollouts.responses)]
    assert len(rollouts) == 12 and rollouts.rewards.isfinite().all()
    assert rollouts.verdicts.eq(Verdict.UNVERIFIABLE).tolist() == expected
    assert rollouts.failed == {"": sum(expected)}


def test_an_error_of_the_verifier_stops_engine_and_thread():
    drawn = []

    def broken(prompts, texts, truncated):
        return [float("inf")] * len(texts)

    broken.by_response = broken.limits_itself = True

    def wait() -> None:
        deadline = time.monotonic() + PATIENCE
        while any(t.name == "rlzoo-reward" for t in threading.enumerate()):
            assert time.monotonic() < deadline
            time.sleep(0.001)
        drawn.append(1)

    with pytest.raises(UserError, match="broken must return .* inf for a response to prompt p3"):
        draw(broken, Scripted(then=wait))
    assert drawn == [1]


def test_an_engine_that_fails_leaves_no_thread():
    with pytest.raises(ZeroDivisionError):
        draw(Recorder(by_response=True), Scripted(then=lambda: 1 // 0))
    assert not any(thread.name == "rlzoo-reward" for thread in threading.enumerate())


def test_an_engine_that_reports_no_response_is_an_error():
    engine = Scripted()
    silent = engine.generate
    engine.generate = lambda requests, params, version, on_response: silent(
        requests, params, version
    )
    with pytest.raises(RuntimeError, match="reported 0 of 12 responses: its generate"):
        draw(Recorder(by_response=True), engine)


@pytest.mark.slow
def test_only_waiting_after_generation_counts_as_verifying():
    """The first response takes a second to score, during generation if scored by response."""
    seconds = {}
    for by_response in (False, True):
        scored, ledger = threading.Event(), Ledger()

        def slow(prompts, texts, truncated, scored=scored):
            if not scored.is_set():
                time.sleep(1.0)
                scored.set()
            return [0.0] * len(texts)

        slow.by_response = by_response
        then = (lambda scored=scored: scored.wait(PATIENCE)) if by_response else lambda: None
        draw(slow, Scripted(then=then), ledger)
        seconds[by_response] = ledger.phases["verifying/train"]
    assert seconds[False] >= 1.0
    assert seconds[True] < 0.5


def test_the_verifier_scores_responses_alone_as_together():
    reference_answers = ["1/2", "3", "t(0,4]", "x+1"]
    prompts = [Prompt(f"p{i}", "?", g, token_ids=(3, 4)) for i, g in enumerate(reference_answers)]
    texts = [rf"\boxed{{{a}}}" for a in ("0.5", "4", "1", "1+x")]
    reward = MathReward(num_workers=1, seconds_per_answer=60.0)
    together = reward(prompts, texts, [False] * 4)
    alone = [reward([p], [text], [False]) for p, text in zip(prompts, texts, strict=True)]
    reward.close()
    assert Part(reward).declaration.by_response
    assert together.verdicts.tolist() == [1, 0, int(Verdict.UNVERIFIABLE), 1]
    for name in ("rewards", "verdicts"):
        assert torch.equal(getattr(together, name), torch.cat([getattr(s, name) for s in alone]))
    assert together.answers == [s.answers[0] for s in alone] == ["0.5", "4", "1", "1+x"]


class Ranked(MathReward):
    """Scores depend on the number of responses in a call."""

    def __call__(self, prompts, texts, truncated):
        return [1.0 / len(texts)] * len(texts)


def test_subclass_with_its_own_call_must_declare_by_response():
    ranked = Ranked()
    try:
        assert not Part(ranked).declaration.by_response
        assert draw(ranked).rewards.tolist() == pytest.approx([1 / 12] * 12)
    finally:
        ranked.close()


def test_shared_engine_ends_its_call_before_the_error_is_sent(monkeypatch):
    """The engine's other ranks would wait in its collectives for a rank that has left."""
    events = []

    def judge(prompts, texts, truncated):
        raise UserError("The quota is used up.")

    def wait_for_the_error():
        for thread in threading.enumerate():
            if thread.name == "rlzoo-reward":
                thread.join(PATIENCE)

    class Shared(Scripted):
        tensor_parallel = 2

        def generate(self, *arguments):
            groups = super().generate(*arguments)
            events.append("generated")
            monkeypatch.setattr("rlzoo.utils.ranks.world", lambda: (0, 2))
            return groups

    judge.by_response = True
    judge.limits_itself = True
    monkeypatch.setattr("rlzoo.utils.ranks._exchange", lambda *_: events.append("sent"))
    with pytest.raises(UserError, match="quota"):
        draw(judge, Shared(wait_for_the_error))
    assert events == ["generated", "sent"]
