"""Rewards are called from a thread for each queued rollout step, and closed while calls run."""

import threading
import time
from concurrent.futures import Future, wait
from functools import partial

import pytest
import torch

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rewards import parts
from rlzoo.rewards.agent_outcomes import AgentOutcome
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rewards.calling import Part, ScoreTable
from rlzoo.rewards.classifier import Classifier
from rlzoo.rewards.judges.ranking_judge import RankingJudge
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.pool import WorkerPool
from rlzoo.rewards.threads import in_background
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from tests.helpers.programs import reward as reward
from tests.rewards.classifiers import save_classifier
from tests.rewards.judges.judge_server import judge
from tests.rewards.judges.judge_server import server as server

PATIENCE = 60  # seconds after which a test fails; none waits for them
PROMPT = Prompt("a", "What is 1 + 1?", "2")
UNPARSED = r"\frac{"  # a reference answer


def make_table(texts, prompts=None) -> ScoreTable:
    table = ScoreTable(prompts or [PROMPT] * len(texts), is_training=True)
    table.texts = list(texts)
    return table


def start(reward: WeightedReward, table: ScoreTable) -> Future:
    return in_background(partial(reward.score_all, table), "test-step")


def wait_until(condition) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_abandoned(future: Future) -> bool:
    return type(future.exception(PATIENCE)).__name__ == "Abandoned"


def with_meeting(owner, method: str, monkeypatch, size: int) -> None:
    """Lets threads return from a method together, so that each sees what the others have set."""
    barrier = threading.Barrier(size, timeout=PATIENCE)
    original = getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *a, **k: [original(*a, **k), barrier.wait()][0])


@pytest.mark.parametrize("kind", [MathReward, MajorityVote])
def test_each_call_has_its_own_answers_and_references(kind, monkeypatch):
    verifier = kind(num_workers=2)
    reward = as_reward(verifier)
    with_meeting(verifier, "verify", monkeypatch, 3)
    tables = [
        make_table(
            [rf"\boxed{{{10 + i}}}"] * 3,
            [Prompt(f"{i}.{k}", "?", UNPARSED if k == i else str(10 + i)) for k in range(3)],
        )
        for i in range(3)
    ]
    try:
        for i, future in enumerate([start(reward, table) for table in tables]):
            scores = future.result(PATIENCE)
            assert scores.answers == [str(10 + i)] * 3
            assert tables[i].unparsed_references == ([f"{i}.{i}"] if kind is MathReward else [])
    finally:
        reward.close()


def test_each_call_has_its_own_unreadable_tests(reward, monkeypatch):
    with_meeting(reward.pool, "run", monkeypatch, 3)
    tables = [make_table([""], [Prompt(str(i), "?", "", row={"tests": 5})]) for i in range(3)]
    wait([start(as_reward(reward), table) for table in tables])
    assert [table.unparsed_references for table in tables] == [["0"], ["1"], ["2"]]


class Waiting(WorkerPool):
    """A reward whose workers create the file that a text names, and wait until it is deleted."""

    by_response = True
    limits_itself = True

    def __call__(self, prompts, texts, truncated):
        return [float(report) for report in self.run([(text,) for text in texts])]


@pytest.fixture
def waiting():
    limits = {"seconds": PATIENCE / 4, "memory_mb": 1024, "recycle_after": 100}
    with Waiting("tests.rewards.waiting_grader", num_workers=2, **limits) as pool:
        yield pool


@pytest.mark.slow
def test_slow_task_of_one_call_leaves_workers_to_others(waiting, tmp_path):
    files = [tmp_path / name for name in "abc"]
    futures = []
    for file in files:
        futures.append(start(as_reward(waiting), make_table([str(file)])))
        wait_until(lambda file=file: file.exists() or file == files[2])
    assert not wait(futures, 0.2).done and not files[2].exists()  # there are two workers
    files[1].unlink()
    wait_until(files[2].exists)
    files[2].unlink()
    assert [future.result(PATIENCE).rewards.item() for future in futures[1:]] == [1, 1]
    assert not futures[0].done()
    files[0].unlink()
    assert futures[0].result(PATIENCE).rewards.item() == 1


@pytest.mark.parametrize("by_source", [False, True])
def test_close_abandons_running_and_later_calls_of_a_step(waiting, tmp_path, by_source, caplog):
    reward = as_reward(waiting)
    if by_source:
        reward = RewardBySource(reward, {"other": as_reward(parts.leading_number)})
    file = tmp_path / "a"
    is_closed = threading.Event()

    def score_later() -> None:
        is_closed.wait()
        start(reward, make_table([""])).result()

    futures = [start(reward, make_table([str(file)] * 3)), in_background(score_later, "test-step")]
    wait_until(file.exists)
    reward.close()
    is_closed.set()
    assert all(map(is_abandoned, futures))
    assert waiting._server is None and not caplog.records
    assert start(reward, make_table([""])).result(PATIENCE).rewards.item() == 1  # as a later run


def test_error_of_a_closed_part_is_not_logged(caplog):
    is_called, is_closed = threading.Event(), threading.Event()

    def ask(prompts, texts, truncated):
        is_called.set()
        is_closed.wait(PATIENCE)
        raise RuntimeError("the client is closed")

    ask.close = is_closed.set
    reward = as_reward(ask)
    future = start(reward, make_table(["a"]))
    is_called.wait(PATIENCE)
    reward.close()
    assert is_abandoned(future) and not caplog.records


def test_calls_of_a_judge_share_its_limit_and_requests(server):
    may_reply = threading.Event()
    server.reply = lambda request: may_reply.wait(PATIENCE) and "Score: 1"
    reward = as_reward(judge(server, concurrency=4))
    futures = [start(reward, make_table(["same", f"{i}a", f"{i}b"])) for i in range(3)]
    wait_until(lambda: len(server.requests) >= 4)
    wait(futures, 0.2)
    num_at_once = len(server.requests)
    may_reply.set()
    assert [future.result(PATIENCE).rewards.tolist() for future in futures] == [[1, 1, 1]] * 3
    assert num_at_once == 4 and len(server.requests) == 7


def test_closed_judge_makes_no_further_request(server, caplog):
    may_reply = threading.Event()
    server.reply = lambda request: may_reply.wait(PATIENCE) and "Score: 1"
    server.finish_reason = "length"  # a reason to warn
    part = judge(server, concurrency=1)
    reward = as_reward(part)
    future = start(reward, make_table(["a", "b"]))
    wait_until(lambda: server.requests)
    reward.close()
    wait([future], 10)
    has_ended = future.done()
    may_reply.set()
    wait_until(lambda: part.replies)
    assert has_ended and is_abandoned(future)
    assert server.requests == ["a"] and not caplog.records


def test_classifier_runs_one_pass_at_a_time(tmp_path):
    classifier = Classifier(save_classifier(tmp_path), "positive")
    running = []
    counts = []

    def begin(*_: object) -> None:
        running.append(None)
        time.sleep(0.1)
        counts.append(len(running))

    classifier.model.register_forward_pre_hook(begin)
    classifier.model.register_forward_hook(lambda *_: running.pop())
    wait([start(as_reward(classifier), make_table([text])) for text in "abc"])
    assert counts == [1, 1, 1]


def test_calls_guess_the_form_of_completions_together():
    barrier = threading.Barrier(2, timeout=PATIENCE)
    futures = []

    def length(completions, **columns):
        if isinstance(completions[0], str) and barrier.wait():
            wait_until(lambda: any(future.done() for future in futures))
        return [float(len(first(completion))) for completion in completions]

    def first(completion):
        return completion[0]["content"]

    reward = as_reward(length)
    futures += [start(reward, make_table(["abc"])) for _ in range(2)]
    assert [future.result(PATIENCE).rewards.item() for future in futures] == [3, 3]


def test_scores_do_not_depend_on_the_default_dtype(server, reward):
    """With precision=bf16-true, the main thread changes it during its passes."""

    def third(prompts, texts, truncated):
        return [1 / 3] * len(texts)

    def logging(completions, log_metric, **columns):
        log_metric("third", 1 / 3)
        return [1 / 3] * len(completions)

    def openrlhf(queries, prompts, labels):
        return {"rewards": [1 / 3] * len(queries), "extra_logs": {"third": 1 / 3}}

    def failing(prompts, texts, truncated):
        raise ValueError

    server.reply = lambda request: "Score: 0.3\nRanking: 1 > 2 > 3 > 4"
    verifiers = MathReward(wrong=-1 / 3, num_workers=1), MajorityVote(wrong=-1 / 3, num_workers=1)
    functions = [*verifiers, third, logging, openrlhf, failing, reward, judge(server)]
    functions.append(judge(server, RankingJudge))
    weighted = {str(i): Part(function, 0.1) for i, function in enumerate(functions)}
    default = WeightedReward(weighted, verdict="0", truncated="wrong")
    total = RewardBySource(default, {"other": as_reward(third)})

    def all_scores() -> dict[str, torch.Tensor]:
        table = make_table([rf"\boxed{{{x}}}" for x in (2, 3, 4, 5, 6)])
        table.truncated[3] = True
        table.environments[4] = AgentOutcome(0.999)
        scores = total.score_all(table)
        resumed = make_table(table.texts)
        total.resume(resumed, total.suspend(table))
        stored = {f"stored/{name}": x for name, x in resumed.subtables[None][0].values.items()}
        return {"reward": scores.rewards, "verdicts": scores.verdicts, **scores.parts, **stored}

    try:
        expected = all_scores()
        torch.set_default_dtype(torch.bfloat16)
        scores = all_scores()
    finally:
        torch.set_default_dtype(torch.float32)
        total.close()
    torch.testing.assert_close(scores, expected, rtol=0, atol=0, equal_nan=True)
