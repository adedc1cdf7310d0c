"""Responses over several turns: what trains, what the environment sees, and what its faults do."""

import random
import re
import runpy
import signal
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from hydra.utils import instantiate

from rlzoo import as_reward
from rlzoo.config.composition import compose_config
from rlzoo.data.environment import make_environment
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import Request, Response, SamplingParams
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.environments import Environment
from rlzoo.environments.chat import Call
from rlzoo.environments.examples import GuessNumber, calculator
from rlzoo.environments.tools import ToolResult
from rlzoo.errors import UserError
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.base import Verdict
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt, Rollouts, collate
from rlzoo.utils.rng import derive_seed
from tests.helpers.zoo import build

TOKENIZER = load_tokenizer("tiny")
STOP = TOKENIZER.eos_token_id
LIMIT = 512


def encode(text: str) -> list[int]:
    return list(TOKENIZER(text, add_special_tokens=False).input_ids)


def call(name: str, **arguments: Any) -> str:
    pairs = ", ".join(f'"{k}": {v!r}'.replace("'", '"') for k, v in arguments.items())
    return f'<tool_call>{{"name": "{name}", "arguments": {{{pairs}}}}}</tool_call>'


class Scripted:
    """An engine whose answer is a function of the conversation so far."""

    dtype = "float32"

    def __init__(self, answer: Callable[[str], str], encode: Any = encode) -> None:
        self.answer, self.encode, self.requests = answer, encode, list[Request]()

    def generate(self, requests, params, version, on_response=None, follow_ups=None):
        queue, start = list(requests), 0
        while queue:
            for i, request in enumerate(queue, start):
                self.requests.append(request)
                for k in range(len(request.seeds)):
                    ids = [*self.encode(self.answer(TOKENIZER.decode(request.token_ids))), STOP]
                    on_response(i, k, Response(torch.tensor(ids), -torch.ones(len(ids)), False, 0))
            start += len(queue)
            queue = list(follow_ups.take("all"))


def generate(
    answer: Callable[[str], str] | Any,
    environment: Environment,
    reward: Any = "math",
    question: str = "What is 557 + 583?",
    count: int = 2,
    limit: int = LIMIT,
    stop: StopStrings | None = None,
    **row: Any,
) -> Rollouts:
    template = PromptTemplate()
    environment.prepare(template, TOKENIZER, [STOP])
    prompts = template.encode([Prompt("p", question, "1140", row=row)], TOKENIZER, 2000)
    engine = Scripted(answer) if callable(answer) else answer
    params, bars = SamplingParams(1.0, limit, stop=stop), ProgressBars(enabled=False)
    generator = RolloutGenerator(
        engine, as_reward(reward), TOKENIZER, params, Ledger(), bars, 0, environment=environment
    )
    return generator.generate(prompts, [count], "train", 0)


def with_calculator(text: str) -> str:
    if result := re.search(r"<tool_response>\n(\d+)", text):
        return rf"\boxed{{{result[1]}}}"
    return call("calculator", expression="557 + 583")


@pytest.mark.slow
def test_every_turn_is_requested_with_the_prompts_media(monkeypatch):
    monkeypatch.setattr(f"{__name__}.Prompt", partial(Prompt, media_hash="ab"))
    engine = Scripted(with_calculator)
    generate(engine, Environment(tools=[calculator]))
    assert [request.media_hash for request in engine.requests] == ["ab"] * 3


def test_only_generated_tokens_train_and_none_is_encoded_again():
    rollouts = generate(with_calculator, Environment(tools=[calculator]))
    first, last = [*encode(call("calculator", expression="557 + 583")), STOP], r"\boxed{1140}"
    read = encode("<|user|><tool_response>\n1140\n</tool_response><|assistant|>")
    wanted = [*first, *read, *encode(last), STOP]
    assert [r.tolist() for r in rollouts.responses] == [wanted, wanted]
    assert rollouts.masks[0].tolist() == [True] * len(first) + [False] * len(read) + [True] * (
        len(wanted) - len(first) - len(read)
    )
    assert rollouts.lengths.tolist() == [len(wanted) - len(read)] * 2
    assert rollouts.correct.all(), "the final answer is scored"
    batch = collate(rollouts.rows())
    assert batch.weights.sum() == rollouts.lengths.sum()
    assert (batch.response_mask == (batch.weights > 0)).all()
    assert [(e.turns, e.calls, e.invalid_calls) for e in rollouts.episodes] == [(2, 1, 0)] * 2


def test_an_answer_in_unusual_tokens_is_continued_as_it_is():
    def spell(text: str) -> list[int]:
        return [token for letter in text for token in encode(letter)]

    engine = Scripted(with_calculator, spell)
    rollouts = generate(engine, Environment(tools=[calculator]), count=1)
    first, last = spell(call("calculator", expression="557 + 583")), spell(r"\boxed{1140}")
    assert first != encode(call("calculator", expression="557 + 583"))
    response, prompt = rollouts.responses[0].tolist(), rollouts.prompts[0].token_ids
    assert response[: len(first)] == first
    assert engine.requests[1].token_ids == (*prompt, *response[: -len(last) - 1])


def test_a_class_written_for_trl_works_unchanged():
    class EchoEnvironment:
        def __init__(self):
            self.reward = 0.0

        def reset(self, **kwargs) -> str | None:
            self.target = kwargs["word"]
            return f" Echo the word {self.target}."

        def echo(self, message: str) -> str:
            """
            Echoes a message.

            Args:
                message: The message.

            Returns:
                The same message.
            """
            self.reward = float(message == self.target)
            return message

    def reward_func(environments, completions, **kwargs) -> list[float]:
        first, reply, last = completions[0]
        call = {"name": "echo", "arguments": {"message": "zebra"}}
        assert first["tool_calls"] == [{"type": "function", "function": call}]
        assert reply == {"role": "tool", "name": "echo", "content": "zebra"}
        assert last == {"role": "assistant", "content": "Done"}
        return [environment.reward for environment in environments]

    def answer(text: str) -> str:
        word = re.search(r"Echo the word (\w+)", text)
        return "Done" if "<tool_response>" in text else call("echo", message=word[1])

    environment = Environment(EchoEnvironment)
    rollouts = generate(answer, environment, reward_func, word="zebra")
    assert rollouts.rewards.tolist() == [1.0, 1.0]


@pytest.mark.slow
def test_instances_without_close_are_reused_as_new():
    class Connected:
        opened = 0

        def __init__(self):
            Connected.opened += 1
            self.client, self.total, self.moves = object(), 0, [[]]

        def reset(self, **row: Any) -> None:
            self.clients = {id(self.client)}

        def add(self, number: int) -> str:
            """
            Adds a number.

            Args:
                number: The number.
            """
            self.total += number
            self.moves[0].append(number)
            return str(self.total)

    def reward_func(environments, **kwargs):
        assert all(each.clients == {id(each.client)} for each in environments)
        return [each.total + len(each.moves[0]) for each in environments]

    environment = Environment(Connected)
    for _ in range(3):
        rollouts = generate(
            lambda text: "Done" if "<tool_response>" in text else call("add", number=2),
            environment,
            reward_func,
            count=8,
        )
        assert rollouts.rewards.tolist() == [3.0] * 8
    assert Connected.opened == 8


def test_random_numbers_of_an_episode_depend_on_its_prompt():
    class Dice:
        def reset(self, **row: Any) -> str:
            return f" You rolled {random.randint(1, 10**6)}."

        def roll(self) -> str:
            """Rolls again."""
            return str(random.choice(range(10**6)))

    def answer(text: str) -> str:
        return "Done" if "<tool_response>" in text else call("roll")

    texts = [
        TOKENIZER.decode(response)
        for _ in range(2)
        for response in generate(answer, Environment(Dice), "boxed").responses
    ]
    assert len(set(texts)) == 1 and "<tool_response>" in texts[0]


def test_a_tool_may_limit_its_time_with_an_alarm():
    def ring(number, frame):
        raise ValueError("over the limit")

    def search(query: str) -> list[str]:
        """
        Searches.

        Args:
            query: What to look for.
        """
        signal.signal(signal.SIGALRM, ring)
        signal.setitimer(signal.ITIMER_REAL, 0.01 if query == "all" else 60)
        try:
            while query == "all":
                pass
            return [query]
        finally:
            signal.alarm(0)

    environment = Environment(tools=[search])
    calls = [Call("search", {"query": query}) for query in ("all", "one")]
    slow, fast = (environment.run_tool(environment.tools, each) for each in calls)
    assert slow.message()["returned"] == "{'error': 'over the limit'}"  # as in TRL
    assert (fast.text, fast.returned) == ("['one']", ["one"])


def test_a_long_result_is_named_and_the_policy_goes_on(caplog):
    def search(query: str) -> str:
        """
        Searches.

        Args:
            query: What to look for.
        """
        return "found " * 20_000

    def answer(text: str) -> str:
        return "It is too long." if "result is too long" in text else call("search", query="all")

    rollouts = generate(answer, Environment(tools=[search]), "boxed", limit=256)
    assert not rollouts.truncated.any() and rollouts.episodes[0].turns == 2
    assert caplog.text.count("The tool search returned 120,000 characters.") == 1
    Environment(tools=[search]).shorten(ToolResult("", "Error: " + "x" * 100))  # of an invalid call
    assert "The tool  returned" not in caplog.text


def test_a_prompt_that_is_too_long_names_the_tools():
    template = PromptTemplate()
    Environment(tools=[calculator]).prepare(template, TOKENIZER, [STOP])
    with pytest.raises(UserError, match=r"About \d+ tokens of each prompt describe the tools"):
        template.encode([Prompt("p", "1+1?", "2")], TOKENIZER, 64)


def test_an_environment_rates_its_responses():
    def answer(text: str) -> str:
        low, high = 1, 100
        turns = re.findall(r'"number": (\d+).*?<tool_response>\n(\w+)', text, re.DOTALL)
        for guess, hint in turns:
            if hint == "correct":
                return "It is found."
            low, high = (int(guess) + 1, high) if hint == "higher" else (low, int(guess) - 1)
        return call("guess", number=(low + high) // 2)

    rollouts = generate(answer, Environment(GuessNumber), "environment", "Play", limit=900)
    assert rollouts.rewards.tolist() == [1.0, 1.0] and rollouts.correct.all()
    few = generate(answer, Environment(GuessNumber, max_turns=2), "environment", question="Play")
    assert few.episodes[0].turns == 2 and few.rewards.tolist() == [0.0, 0.0]


def test_a_fault_of_the_environment_is_not_the_policys(monkeypatch):
    calls = []

    def search(query: str) -> str:
        """
        Searches.

        Args:
            query: What to look for.
        """
        calls.append(query)
        if query == "down" and len(calls) == 1:
            raise ConnectionError("the index is closed")
        raise ValueError("no such word")

    def answer(text: str) -> str:
        return "Nothing" if "no such word" in text else call("search", query="down")

    environment = Environment(tools=[search], max_failures=0.5)
    rollouts = generate(answer, environment, lambda prompts, texts, truncated: [1.0] * len(texts))
    failed = [episode.failed is not None for episode in rollouts.episodes]
    assert sorted(failed) == [False, True]
    verdicts = [Verdict.UNVERIFIABLE if each else Verdict.RIGHT for each in failed]
    assert rollouts.verdicts.tolist() == verdicts
    assert rollouts.rewards.tolist() == [float(not each) for each in failed]
    calls.clear()
    monkeypatch.setattr("rlzoo.environments.failures.MIN_FAILURES", 1)
    with pytest.raises(UserError, match=r"failed for 1 of 2 responses.*index is closed"):
        generate(answer, Environment(tools=[search]), lambda p, t, c: [1.0] * len(t))


def test_an_invalid_call_gets_an_error_as_its_answer():
    def answer(text: str) -> str:
        if "Error: the call is not valid JSON" in text:
            return r"\boxed{1140}"
        return "<tool_call>{broken</tool_call>"

    rollouts = generate(answer, Environment(tools=[calculator]))
    assert rollouts.correct.all()
    assert [(e.calls, e.invalid_calls) for e in rollouts.episodes] == [(1, 1)] * 2


def test_a_response_ends_at_the_token_limit():
    first = len(encode(call("calculator", expression="557 + 583"))) + 1
    rollouts = generate(with_calculator, Environment(tools=[calculator]), limit=first + 10)
    assert rollouts.truncated.all()
    assert [len(r) for r in rollouts.responses] == [first] * 2, (
        "a result that does not fit is left out"
    )


def test_responses_to_a_prompt_see_the_same_text():
    class Dice:
        count = 0  # which is no random number

        def reset(self, **row: Any) -> str:
            Dice.count += 1
            return f" You rolled {Dice.count}."

        def roll(self) -> str:
            """Rolls again."""
            return "1"

    with pytest.raises(UserError, match=r"different observation for the same row.*such as a seed"):
        generate(lambda text: "fine", Environment(Dice))


def test_an_openenv_server_is_an_environment():
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "openenv.py"))
    game = example["NumberGame"]

    def answer(text: str) -> str:
        numbers = range(1, 8)
        for guess, hint in re.findall(r'"number": (\d).*?<tool_response>\n(\w+)', text, re.DOTALL):
            if hint == "correct":
                return "Done."
            numbers = range(int(guess) + 1, 8) if hint == "higher" else range(1, int(guess))
        return call("guess", number=numbers[len(numbers) // 2])

    game.address = example["start_server"]()
    environment = Environment(game)
    rollouts = generate(answer, environment, "environment", "1.", seed=1, limit=900)
    assert rollouts.rewards.tolist() == [1.0, 1.0]
    assert rollouts.prompts[0].observation == example["RULES"]
    game.address += "/closed"
    with pytest.raises(UserError, match=r"NumberGame.reset raised .*closed/ws"):
        generate(answer, environment, "environment", "1.", seed=1)


def test_reset_gets_cells_unchanged_as_in_trl():
    class Echo:
        def reset(self, answer: str, **row: Any) -> str:
            return answer

        def wait(self) -> str:
            """Does nothing."""
            return ""

    environment = Environment(target=Echo)
    assert environment.observe(Prompt("p", "q", "2", row={"answer": "#### 2"})) == "#### 2"
    assert environment.observe(Prompt("p", "q", "2", row={"label": "#### 2"})) == "2"


@pytest.mark.slow
def test_rows_with_the_same_question_are_different_episodes(tmp_path):
    def load(seeds: Iterable[int]) -> list[Prompt]:
        file = tmp_path / f"{max(seeds)}.jsonl"
        file.write_text("".join(f'{{"question": "Play.", "seed": {seed}}}\n' for seed in seeds))
        source = FilePrompts(str(file), answer_column=None, val_fraction=0.3)
        node = {"_target_": "rlzoo.environments.Environment", "target": GuessNumber}
        make_environment(node, [source], TOKENIZER, [STOP])
        return [*source.load("train"), *source.load("val")]

    assert len({prompt.id for prompt in load(range(20))}) == 20
    with pytest.raises(UserError, match="add a column that differs"):
        load([1, 2, 1])
    node = compose_config(["environment=guess_number", "data=file", "data.path=a"], "train").data
    assert instantiate(node).needs_row, "also where a run only checks or counts its prompts"


class TwoTurns:
    """Makes the engine's answers call a tool, whatever they are: the tiny policy knows no tools."""

    def parse(self, text: str) -> list[Any]:
        from rlzoo.environments.chat import Call

        return [Call("calculator", {"expression": "1 + 1"})]


def real_rollouts(max_rows: int, monkeypatch: pytest.MonkeyPatch) -> Rollouts:
    environment = Environment(tools=[calculator], max_turns=3)
    monkeypatch.setattr("rlzoo.environments.chat.ToolFormat.parse", TwoTurns.parse)
    engine = TransformersEngine(lambda: load_policy("tiny"), [STOP], 1, max_rows)
    engine.load_weights(load_policy("tiny").named_parameters(), version=0)
    return generate(engine, environment, count=3, limit=200)


@pytest.mark.slow
def test_conversation_logprobs_of_engine_and_trainer_agree(monkeypatch):
    rollouts = real_rollouts(64, monkeypatch)
    assert max(episode.turns for episode in rollouts.episodes) == 3
    batch = collate(rollouts.rows())
    scores = response_scores(load_policy("tiny"), batch, 1.0)
    mask = batch.response_mask
    torch.testing.assert_close(
        scores.logprobs[mask], batch.engine_logprobs[mask], atol=1e-4, rtol=0
    )
    again = real_rollouts(2, monkeypatch)
    for one, other in zip(rollouts.responses, again.responses, strict=True):
        assert one.tolist() == other.tolist(), "a response depends on its seed alone"


def test_the_length_penalty_counts_what_the_length_limit_counts():
    rollouts = generate(with_calculator, Environment(tools=[calculator]))
    total = len(rollouts.responses[0])
    options = {"overlong_penalty": 1.0, "overlong_buffer": 0.05, "configure": False}
    algo = build("grpo", max_response_tokens=total, **options)
    assert algo.shape_rewards(rollouts).tolist() == [0.0, 0.0]  # 1 for the answer, -1 at the limit


def test_stop_string_ends_each_answer_and_the_call_still_runs():
    def answer(text: str, more: str = "") -> str:
        first = call("calculator", expression="557+583")
        return (r"\boxed{1140}!" if "1140" in text else first) + more

    stop = StopStrings(["</tool_call>", "!"], TOKENIZER)
    whole = generate(answer, Environment(tools=[calculator]))
    cut = generate(lambda text: answer(text, " So 7."), Environment(tools=[calculator]), stop=stop)
    assert cut.responses[0].tolist() == whole.responses[0].tolist()[:-1]
    assert cut.lengths[0] == whole.lengths[0] - 2  # neither end token was sampled
    assert cut.correct.all() and not cut.truncated.any()


def test_each_call_of_an_answer_has_its_own_seed():
    def roll() -> str:
        """Rolls a die."""
        return str(random.random())

    def answer(text: str) -> str:
        return "Done" if "<tool_response>" in text else call("roll") * 3

    rollouts = generate(answer, Environment(tools=[roll]), "boxed")
    first, second = (re.findall(r"0\.\d+", TOKENIZER.decode(ids)) for ids in rollouts.responses)
    assert len(set(first)) == 3 and first == second
    assert first[0] == str(random.Random(derive_seed("p", 1)).random())


@pytest.mark.parametrize(
    ("stop", "action"), [("Observation:", "<a>left</a>\n"), ("</a>", "<a>left</a>")]
)
def test_game_reads_an_action_as_a_reward_does(stop, action):
    actions = []

    class Maze:
        def reset(self, seed=None):
            return "A wall.", {}

        def step(self, action):
            actions.append(action)
            return "The exit.", 1.0, True, False, {}

    text = "<a>left</a>\nObservation: a door"
    strings = StopStrings([stop], TOKENIZER)
    generate(lambda _: text, Environment(Maze), "environment", count=1, stop=strings)
    assert actions == [action]
