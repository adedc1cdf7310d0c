"""The queue with `max_staleness`, on an engine whose log-probs name its weights."""

import asyncio
import io
import random
import threading
import time
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
import torch

from rlzoo import as_reward
from rlzoo.data.lazy import as_lazy
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import BaseEngine, Response, SamplingParams, ServerError, has_episodes
from rlzoo.environments.agents import Agent
from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.queue import QueuedStep, RolloutQueue
from rlzoo.rollouts.rank_assignment import share_whole_groups
from rlzoo.rollouts.shared_engine import STEP_PRIORITIES, RunningCalls
from rlzoo.types import Prompt
from rlzoo.utils.ranks import rank_status
from tests.environments.agents.scripted import TOKENIZER, ask, say
from tests.environments.calling import Calling, Counter

LETTER = TOKENIZER.convert_tokens_to_ids("a")
SIZE = 3  # responses of a group


class VersionEngine(BaseEngine):
    """Adds a token to each running response in every decoding step. Its log-prob is -version."""

    dtype = "float32"

    def __init__(self, own_process=False, max_rows=64, longest=12):
        self.runs_in_own_process = own_process
        self.max_rows = max_rows
        self.longest = longest
        self.version = 0
        self.num_tokens = 0
        self.priorities = []
        self.is_generating = False

    def sample_responses(self, requests, params, add, follow_ups=None):
        self.is_generating = True
        running = {}  # (request, index) -> tokens so far, tokens left, limit
        count = 0
        while not follow_ups.is_interrupted:
            for request in follow_ups.take("any"):
                self.priorities.append(request.priority)
                for k, seed in enumerate(request.seeds):
                    seed, done = request.prefix or (seed, 0)
                    limit = request.max_tokens or params.max_response_tokens
                    running[count, k] = (0, 1 + seed % self.longest - done, limit)
                count += 1
            assert len(running) <= self.max_rows
            time.sleep(0.001)
            for key, (length, total, limit) in self.advancing(running).items():
                running[key] = (length + 1, total, limit)
                self.num_tokens += 1
                if length + 1 in (total, limit):
                    add(*key, self.response(running.pop(key)[0], length + 1 < total))
        for key, (length, *_) in running.items():
            add(*key, self.response(length, True))
        self.is_generating = False

    def advancing(self, running):
        """The running responses that get a token in this decoding step."""
        return dict(running)

    def response(self, length, truncated):
        ids = [LETTER] * (length - 1) + [LETTER if truncated else TOKENIZER.eos_token_id]
        logprobs = torch.full((length,), -float(self.version))
        return Response(torch.tensor(ids), logprobs, truncated, 0)


class InterruptedEngine(VersionEngine):
    """Makes sure that the first sync interrupts a response, however the threads are scheduled.

    Until that sync, responses of later steps stop after one token, and the first step waits for
    one of them.
    """

    def advancing(self, running):
        if self.version > 0:
            return dict(running)
        later = {key: x for key, x in running.items() if self.priorities[key[0]] >= STEP_PRIORITIES}
        held = {key for key, (length, *_) in later.items() if length}
        return {key: x for key, x in running.items() if key not in held} if held else later


def by_length(prompts, texts, truncated):
    return [float(len(text)) for text in texts]


by_length.by_response = True


def by_group_size(prompts, texts, truncated):
    ids = [prompt.id for prompt in prompts]
    return [float(ids.count(prompt_id)) for prompt_id in ids]


def two_calls(client, question):
    first = say(client, question)
    time.sleep(0.002 * len(first))
    return say(client, f"{first}?")


@contextmanager
def queue_of(engine, staleness, environment=None, reward=by_length):
    template = PromptTemplate()
    if environment is not None:
        environment.max_context_tokens = 2000
        environment.prepare(template, TOKENIZER, [TOKENIZER.eos_token_id])
    prompts = [Prompt(f"p{i}", f"What is {i}?", "1") for i in range(40)]
    params = SamplingParams(1.0, max(200, engine.longest))
    bars = ProgressBars(enabled=False)
    generator = RolloutGenerator(
        engine, as_reward(reward), TOKENIZER, params, Ledger(), bars, 0, environment
    )
    queue = RolloutQueue(generator, staleness)
    queue.prompts = template.encode(prompts, TOKENIZER, 2000)
    with closing(generator.reward), closing(environment or io.BytesIO()), closing(queue):
        yield queue


def add_step(queue, number, num_groups=2):
    prompts = queue.prompts[number * num_groups :][:num_groups]
    queue.steps.append(QueuedStep(number, prompts, [SIZE] * num_groups))
    queue.start(queue.steps[-1], is_due=False)


def update(queue):
    queue.ledger.record_update(None)
    queue.pause()
    assert not queue.generator.engine.is_generating
    queue.generator.engine.version = queue.ledger.updates


def train(queue, num_steps):
    """The rollouts of each step, drawn as the loop does."""
    steps = []
    for step in range(num_steps):
        last = min(num_steps, step + 1 + queue.max_staleness)
        for number in range(step + len(queue.steps), last):
            add_step(queue, number)
        _, rollouts = queue.take_oldest()
        queue.generator.score_groups([rollouts])
        steps.append(rollouts)
        update(queue)
    return steps


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 9, 10, 11])  # all pairs of engine, tools and reward
def test_steps_have_their_own_groups_and_tokens_their_ages(seed):
    rng = random.Random(seed)
    staleness = rng.randint(1, 3)
    engine = VersionEngine(own_process=seed % 2 == 1, max_rows=rng.choice([4, 64]))
    environments = [None, Agent(two_calls), Calling(Counter, max_turns=2, describe=False)]
    reward = [by_length, by_group_size][seed // 6]
    with queue_of(engine, staleness, environments[seed % 3], reward) as queue:
        steps = train(queue, 5)
    for step, rollouts in enumerate(steps):
        assert [prompt.id for prompt in rollouts.prompts] == [f"p{2 * step}", f"p{2 * step + 1}"]
        assert rollouts.group_ids.tolist() == [0] * SIZE + [1] * SIZE
        assert (rollouts.policy_version, rollouts.rollout_step) == (step, step)
        ages, mask = torch.cat(rollouts.token_ages), torch.cat(rollouts.masks)
        versions = -torch.cat(rollouts.engine_logprobs)
        assert ages[mask].tolist() == (step - versions[mask]).tolist()
        assert not ages[~mask].any() and ages.max() <= staleness
        if reward is by_group_size:
            assert set(rollouts.rewards.tolist()) == {SIZE}
    counts = queue.ledger.counts
    assert any(rollouts.has_old_tokens for rollouts in steps)
    assert (counts["responses/train"], counts["tokens/train"]) == (30, engine.num_tokens)
    assert not counts["responses/ahead"] + counts["tokens/ahead"] + counts["rescored_responses"]


@pytest.mark.slow
@pytest.mark.parametrize("own_process", [False, True])
def test_a_call_keeps_its_tokens_over_syncs_and_their_ages(own_process):
    with queue_of(InterruptedEngine(own_process, longest=150), 2) as queue:
        steps = train(queue, 8)
    assert max(len(ages.unique()) for rollouts in steps for ages in rollouts.token_ages) > 1
    for rollouts in steps:
        ages = rollouts.policy_version + torch.cat(rollouts.engine_logprobs)
        assert torch.cat(rollouts.token_ages).tolist() == ages.tolist()
    assert queue.ledger.counts["reread_tokens"] > 0
    with queue_of(VersionEngine(own_process, longest=150), 8) as queue:
        for number in range(8):
            add_step(queue, number)
        queue.wait(queue.steps)
    uncut = [step.finished[0].lengths.tolist() for step in queue.steps]
    assert [rollouts.lengths.tolist() for rollouts in steps] == uncut


def test_older_steps_are_served_first():
    engine = VersionEngine(max_rows=2)
    with queue_of(engine, 3) as queue:
        for number in (3, 1, 2, 0):
            add_step(queue, number)
        while len(queue.shared.waiting) < 4 * 2 * SIZE:
            time.sleep(0.001)
        queue.wait(queue.steps)
    steps = [priority >> 20 for priority in engine.priorities]
    assert steps == sorted(steps) and set(steps) == {0, 1, 2, 3}


def test_priorities_count_from_the_oldest_step():
    engine = VersionEngine()
    with queue_of(engine, 1) as queue:
        for number, prompt in enumerate(queue.prompts[:2], 100_000):
            queue.steps.append(QueuedStep(number, [prompt], [SIZE]))
            queue.start(queue.steps[-1], is_due=False)
        queue.wait(queue.steps)
    assert {priority >> 20 for priority in engine.priorities} == {0, 1}


def test_single_turns_keep_no_room_in_the_cache():
    with queue_of(VersionEngine(), 1) as queue:
        assert not has_episodes(RunningCalls(queue.shared, lambda: False))


class Gauge:
    """The largest number of threads that were inside at once, and the order of their entries."""

    def __init__(self):
        self.inside = []
        self.order = []
        self.most = 0

    @contextmanager
    def __call__(self, name):
        self.inside.append(name)
        self.order.append(name)
        self.most = max(self.most, len(self.inside))
        try:
            yield
        finally:
            self.inside.remove(name)


@pytest.mark.slow
def test_steps_share_max_episodes_and_the_oldest_gets_them_first():
    gauge = Gauge()

    def solve(client, question):
        with gauge(int(question[8:-1]) // 2):
            return say(client, question)

    with queue_of(VersionEngine(), 3, Agent(solve, max_episodes=2)) as queue:
        train(queue, 4)
    assert gauge.most == 2
    assert all(abs(position // 6 - step) <= 1 for position, step in enumerate(gauge.order))


@pytest.mark.slow
def test_steps_share_the_threads_of_tools():
    gauge = Gauge()

    class Slow(Counter):
        def add(self, number: int) -> str:
            """Adds.

            Args:
                number: The number.
            """
            with gauge("tool"):
                time.sleep(0.01)
            return "1"

    environment = Calling(Slow, max_turns=2, describe=False, threads=2)
    with queue_of(VersionEngine(), 3, environment) as queue:
        train(queue, 4)
    assert gauge.most == 2


@pytest.mark.parametrize("by_response", [True, False])
def test_the_rewards_of_several_steps_overlap(by_response):
    all_are_called = threading.Barrier(3, timeout=20)

    def judge(prompts, texts, truncated):
        all_are_called.wait()
        return [1.0] * len(texts)

    judge.by_response = by_response
    with queue_of(VersionEngine(), 2, reward=judge) as queue:
        for number in range(3):
            add_step(queue, number, num_groups=1)
        queue.wait(queue.steps)
    assert [step.finished[0].rewards.tolist() for step in queue.steps] == [[1.0] * SIZE] * 3


@pytest.mark.slow
def test_waiting_for_an_update_does_not_count_against_an_episode():
    with queue_of(VersionEngine(), 1, Agent(two_calls, seconds=1.0)) as queue:
        add_step(queue, 0)
        time.sleep(1.3)  # the engine of this process generates only in `wait`
        _, rollouts = queue.take_oldest()
        assert [episode.limit for episode in rollouts.episodes] == [None] * 6


@pytest.mark.slow
def test_an_episode_that_blocks_the_event_loop_costs_no_other_step():
    async def solve(client, question):
        await ask(client, question)
        if question == "What is 1?":
            time.sleep(8)
        await asyncio.sleep(0.3)
        return "done"

    with queue_of(VersionEngine(), 2, Agent(solve, seconds=1.5)) as queue:
        for number in range(3):
            add_step(queue, number, num_groups=1)
        queue.wait(queue.steps)
    limits = [{episode.limit for episode in step.finished[0].episodes} for step in queue.steps]
    assert limits == [{None}, {"seconds"}, {None}]


@pytest.mark.slow
@pytest.mark.parametrize("staleness_after", [0, 2])
def test_a_resume_keeps_finished_groups_and_counts_the_tokens_of_the_others(staleness_after):
    started = []
    may_end = threading.Event()

    def solve(client, question):
        started.append(question)
        answer = say(client, question)
        if question == "What is 1?":
            may_end.wait(20)
        return answer

    engine = VersionEngine()
    with queue_of(engine, 2, Agent(solve)) as queue:
        add_step(queue, 0)
        (worker,) = queue.workers
        queue.wait(queue.steps, lambda: bool(worker.parts) and len(queue.shared.waiting) == 0)
        file = io.BytesIO()
        torch.save([queue.state_dict(), queue.ledger.state_dict()], file)
    may_end.set()
    steps, ledger = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    assert (ledger["counts"]["responses/ahead"], started.count("What is 0?")) == (SIZE, SIZE)
    later = VersionEngine() if staleness_after else WholeResponses()
    with queue_of(later, staleness_after, Agent(solve)) as queue:
        queue.ledger.load_state_dict(ledger)
        data = SimpleNamespace(train_prompts=as_lazy(queue.prompts), differs_from_checkpoint=False)
        queue.load_state_dict(steps, data)
        update(queue)
        queue.start(queue.steps[0], is_due=True)
        _, rollouts = queue.take_oldest()
        assert [int(ages.max()) for ages in rollouts.token_ages] == [1] * SIZE + [0] * SIZE
    assert (started.count("What is 0?"), started.count("What is 1?")) == (SIZE, 2 * SIZE)
    counts = queue.ledger.counts
    assert counts["tokens/discarded"] > 0 == counts["tokens/ahead"] == counts["responses/ahead"]
    generated = engine.num_tokens + later.num_tokens
    assert counts["tokens/train"] + counts["tokens/discarded"] == generated


@pytest.mark.slow
@pytest.mark.parametrize("part", ["agent", "reward"])
def test_groups_of_an_outage_start_again_after_a_resume(part):
    down = {part}

    def solve(client, question):
        answer = say(client, question)
        if "agent" in down and question == "What is 1?":
            raise ConnectionError("down")
        return answer

    def judge(prompts, texts, truncated):
        if "reward" in down and prompts[0].id == "p1":
            raise ConnectionError("down")
        return [1.0] * len(texts)

    judge.by_group = True
    engines = VersionEngine(), VersionEngine()
    with queue_of(engines[0], 1, Agent(solve, max_failures=1.0), judge) as queue:
        add_step(queue, 0)
        queue.wait(queue.steps)
        assert queue.steps[0].finished[0].excluded.tolist() == [False] * SIZE + [True] * SIZE
        steps, ledger = queue.state_dict(), queue.ledger.state_dict()
    down.clear()
    with queue_of(engines[1], 1, Agent(solve), judge) as queue:
        queue.ledger.load_state_dict(ledger)
        data = SimpleNamespace(train_prompts=as_lazy(queue.prompts), differs_from_checkpoint=False)
        queue.load_state_dict(steps, data)
        queue.start(queue.steps[0], is_due=True)
        _, rollouts = queue.take_oldest()
        assert rollouts.rewards.tolist() == [1.0] * 6 and not rollouts.failed
    counts = queue.ledger.counts
    assert (counts["responses/ahead"], counts["tokens/ahead"]) == (0, 0)
    assert counts["tokens/train"] == engines[0].num_tokens
    assert counts["tokens/discarded"] == engines[1].num_tokens


class WholeResponses(VersionEngine):
    """Knows of no interruptions."""

    def sample_responses(self, requests, params, add, follow_ups=None):
        count = 0
        while requests := requests or follow_ups.take("all"):
            for request in requests:
                for k in range(len(request.seeds)):
                    self.num_tokens += 3
                    add(count, k, self.response(3, False))
                count += 1
            requests = []


def test_an_engine_that_cannot_be_interrupted_finishes_its_responses():
    with queue_of(WholeResponses(), 2) as queue:
        assert [rollouts.lengths.tolist() for rollouts in train(queue, 4)] == [[3] * 6] * 4


def test_an_engine_that_takes_no_follow_ups_is_named():
    engine = VersionEngine()
    engine.sample_responses = lambda *arguments: None
    with queue_of(engine, 1) as queue, pytest.raises(UserError, match="max_staleness=0"):
        train(queue, 1)


@pytest.mark.slow
@pytest.mark.parametrize("own_process", [False, True])
@pytest.mark.parametrize("error", [ServerError("gone"), RuntimeError("broken")])
def test_an_error_of_the_engine_reaches_the_main_thread(own_process, error):
    def fail(*arguments):
        raise error

    engine = VersionEngine(own_process)
    engine.sample_responses = fail
    with queue_of(engine, 1, Agent(two_calls)) as queue, pytest.raises(type(error)):
        train(queue, 2)
    assert [step["finished"] for step in queue.state_dict()] == [None, None]
    assert not queue.generator.environment.open_episodes


@pytest.mark.slow
@pytest.mark.parametrize("goes_on", [False, True])
def test_a_stop_closes_instances_whose_tool_still_runs(goes_on):
    calling = []
    may_reply = threading.Event()

    class Sandbox(Counter):
        def reset(self, **row):
            self.is_closed = False

        def add(self, number: int) -> str:
            """Adds.

            Args:
                number: The number.
            """
            calling.append(self)
            may_reply.wait(20)
            return "1"

        def close(self):
            self.is_closed = True

    with queue_of(VersionEngine(), 1, Calling(Sandbox, max_turns=2, describe=False)) as queue:
        add_step(queue, 0)
        queue.wait(queue.steps, lambda: len(calling) == 6)
        queue.stop()
        assert not any(instance.is_closed for instance in calling), "the run saves first"
        if goes_on:  # further episodes may need the sandboxes
            queue.start(queue.steps[0], is_due=True)
            assert all(instance.is_closed for instance in calling)
    assert [instance.is_closed for instance in calling] == [True] * 6
    may_reply.set()


def wait_for_threads(name):
    for thread in threading.enumerate():
        if thread.name == name:
            thread.join(20)


def test_stop_during_a_reward_drops_it_and_closes_once():
    closed = []
    is_scoring = threading.Event()
    may_score = threading.Event()

    class Sandbox(Counter):
        def close(self):
            closed.append(self)

    def judge(prompts, texts, truncated):
        is_scoring.set()
        may_score.wait(20)
        return [0.0] * len(texts)

    judge.by_response = True
    environment = Calling(Sandbox, max_turns=1, describe=False)
    with queue_of(VersionEngine(), 1, environment, judge) as queue:
        closed.clear()
        add_step(queue, 0, num_groups=1)
        queue.wait(queue.steps, is_scoring.is_set)
        queue.workers[0].stop()
        may_score.set()
        wait_for_threads("rlzoo-step-reward")
        queue.collect()
    assert len(closed) == len(set(closed)) == SIZE
    assert queue.steps[0].finished == []


@pytest.mark.slow
def test_stopped_step_trains_only_when_it_is_complete():
    may_end = threading.Event()

    def solve(client, question):
        answer = say(client, question)
        if question == "What is 1?":
            may_end.wait(20)
        return answer

    with queue_of(VersionEngine(), 1, Agent(solve)) as queue:
        add_step(queue, 0)
        (worker,) = queue.workers
        queue.wait(queue.steps, lambda: bool(worker.parts))
        queue.stop()
        may_end.set()
        with pytest.raises(RuntimeError, match="is missing groups"):
            queue.take_oldest()
        queue.start(queue.steps[0], is_due=True)
        _, rollouts = queue.take_oldest()
    assert rollouts.group_ids.tolist() == [0] * SIZE + [1] * SIZE


def test_agents_that_wait_for_the_engine_make_no_progress():
    with queue_of(VersionEngine(), 1, Agent(two_calls)) as queue:
        add_step(queue, 0)
        while len(queue.shared.waiting) < 2 * SIZE:
            time.sleep(0.001)
        count = rank_status.count
        time.sleep(0.35)
        assert rank_status.count == count


def test_close_ends_the_generation_of_a_step_ahead():
    class Slow(WholeResponses):
        def response(self, length, truncated):
            time.sleep(0.05)
            return super().response(length, truncated)

    engine = Slow()
    with queue_of(engine, 0) as queue:
        add_step(queue, 0, num_groups=40)
        (worker,) = queue.workers
    assert worker.future.done()
    assert engine.num_tokens < 40 * SIZE * 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_each_group_has_one_rank_and_few_groups_reach_all_ranks(seed):
    rng = random.Random(seed)
    num_ranks = rng.randint(1, 8)
    budgets = [rng.randint(1, 9) for _ in range(rng.randint(1, 10))]
    busy = set()
    for step in range(-(-num_ranks // len(budgets))):
        shares = share_whole_groups([5] * len(budgets), budgets, 9.0, num_ranks, step)
        assert sorted(sum(shares, [])) == [(i, 0, n) for i, n in enumerate(budgets)]
        busy |= {rank for rank, share in enumerate(shares) if share}
    assert len(busy) == num_ranks
