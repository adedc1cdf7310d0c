"""A run that has ended keeps no model, thread or process, and no object of the program."""

import gc
import pickle
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import psutil
import pytest
from lightning import Callback, Trainer
from transformers import PreTrainedModel, PreTrainedTokenizerBase

import rlzoo
from rlzoo.algos.base import module
from rlzoo.callbacks import Checkpoint, RolloutLog, StepTable, Validation, WeightSync
from rlzoo.errors import UserError
from rlzoo.records import local
from rlzoo.samplers import Uniform
from tests.helpers import toy_runs
from tests.helpers.heap import maps_large_blocks

ROWS = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(16)]
SIZES = {"prompts_per_epoch": 4, "responses_per_prompt": 2, "responses_per_step": 8}
SIZES |= {"max_response_tokens": 4, "val_responses": 1, "max_prompt_tokens": 512}
ENDS = {"finished": None, "error": ZeroDivisionError, "interrupt": KeyboardInterrupt}
MESSAGES = {"error": "raised ZeroDivisionError", "interrupt": "was interrupted|^1$"}
# Event loops and their workers serve all runs, since a program's clients are bound to them.
SHARED_THREADS = ("rlzoo-reward-loop", "rlzoo-agent-loop", "asyncio_")


class Payload:
    """Stands for something large that an object of the program refers to."""


class Ending(Callback):
    def __init__(self, payload: Payload, error: type[BaseException] | None) -> None:
        self.payload = payload
        self.error = error
        self.policy: Callable[[], Any] = lambda: None

    def on_boundary(self, run: Any, algo: Any) -> None:
        self.log("mine/steps", 1.0)
        self.policy = weakref.ref(algo.policy)
        if self.error is not None:
            raise self.error

    def score(self, completions: list[str], **row: Any) -> list[float]:
        return toy_runs.varied(completions)


@dataclass(slots=True, eq=False)
class SlottedReward:
    """Python cannot refer to it weakly."""

    payload: Payload

    def __call__(self, completions: list[str], **row: Any) -> list[float]:
        return toy_runs.varied(completions)


def functions(payload: Payload) -> dict[str, Any]:
    def reward(completions: list[str], **row: Any) -> list[float]:
        return toy_runs.varied(completions) if payload else []

    def add(a: int, b: int) -> int:
        """Adds two numbers.

        Args:
            a: a number.
            b: another one.
        """
        return a + b if payload else 0

    return {"reward": reward, "tools": [add]}


def instances(payload: Payload) -> dict[str, Any]:
    sampler = Uniform()
    sampler.payload = payload
    owner = Ending(payload, None)
    rewards = [owner.score, SlottedReward(payload), partial(toy_runs.varied, payload=payload)]
    return {"reward": rewards, "sampler": sampler}


def classes(payload: Payload) -> dict[str, Any]:
    class Algorithm(rlzoo.GRPO):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            assert payload

    class Shop:
        def reset(self, **row: Any) -> None: ...

        def count(self) -> int:
            """Counts the goods."""
            return 1 if payload else 0

    return {"algo": Algorithm, "environment": Shop, "reward": toy_runs.varied}


def agent(payload: Payload) -> dict[str, Any]:
    async def solve(client: Any, question: str, **row: Any) -> str:
        messages = [{"role": "user", "content": question}]
        reply = await client.chat.completions.create(model="policy", messages=messages)
        return reply.choices[0].message.content if payload else ""

    return {"agent": solve, "reward": toy_runs.varied}


def train(folder: Any, objects: dict[str, Any]) -> rlzoo.TrainedRun:
    settings = {"report": False, "max_responses": 8, "sampler": "uniform", "val_fraction": 0.25}
    return rlzoo.train(data=ROWS, run_dir=str(folder), **SIZES | settings | objects)


def call_trainer(methods: list[str], folder: Any, objects: dict[str, Any]) -> None:
    own = [Checkpoint(folder), RolloutLog(folder), Validation(), WeightSync(), StepTable()]
    objects["callbacks"] += own  # which the program keeps too
    parts = {name: x for name, x in objects.items() if name not in ("algo", "callbacks")}
    data = rlzoo.RolloutDataModule(ROWS, val_fraction=0.25, test_fraction=0.25, **SIZES | parts)
    algo = objects.get("algo", rlzoo.GRPO)("tiny")
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=1,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[*objects["callbacks"]],
    )
    for method in methods:
        getattr(trainer, method)(algo, datamodule=data)


STARTS: dict[str, Callable[..., Any]] = {
    "train": train,
    "fit": partial(call_trainer, ["fit"]),
    "evaluations": partial(call_trainer, ["validate", "test"]),
}
KINDS = (instances, functions, classes, agent)
# Each kind meets both ways to train, and each of these meets every end.
CASES = [
    (start, kind, [*ENDS][(i + j) % len(ENDS)])
    for i, start in enumerate(("train", "fit"))
    for j, kind in enumerate(KINDS)
]
CASES.append(("evaluations", instances, "finished"))


def count_alive(*kinds: type) -> int:
    gc.collect()
    return sum(issubclass(type(x), kinds) for x in gc.get_objects())


@contextmanager
def nothing_left() -> Iterator[None]:
    """Asserts that the block leaves no model, thread or process, and malloc as it was."""
    maps = maps_large_blocks()
    num_models = count_alive(PreTrainedModel, Trainer)
    threads = set(threading.enumerate())
    children = set(psutil.Process().children())
    yield
    assert maps_large_blocks() == maps
    started = {x for x in threading.enumerate() if not x.name.startswith(SHARED_THREADS)} - threads
    ours = [x for x in started if not type(x).__module__.startswith("tqdm")]
    for thread in ours:
        thread.join(2)
    assert [thread.name for thread in ours if thread.is_alive()] == []
    assert set(psutil.Process().children()) <= children
    assert count_alive(PreTrainedModel, Trainer) <= num_models


def run_to_end(start: Callable[..., Any], end: str, *arguments: Any) -> object:
    """The result of the run, or the error that it ends with."""
    if ENDS[end] is None:
        return start(*arguments)
    # Lightning turns an interrupt into SystemExit.
    with pytest.raises((UserError, KeyboardInterrupt, SystemExit), match=MESSAGES[end]) as raised:
        start(*arguments)
    return raised.value


@pytest.mark.slow
@pytest.mark.sweep("train-functions", "train-agent", "fit-instances")
@pytest.mark.filterwarnings("ignore:Several reward functions could decide")
@pytest.mark.parametrize(("start", "kind", "end"), CASES)
def test_ended_run_keeps_nothing(start, kind, end, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "is_wide", lambda model: True)  # for which malloc keeps memory
    num_tokenizers = count_alive(PreTrainedTokenizerBase)
    payload = Payload()
    objects = kind(payload) | {"callbacks": [Ending(payload, ENDS[end])]}
    reference = weakref.ref(payload)
    with nothing_left():
        result = run_to_end(STARTS[start], end, tmp_path, objects)
        if start == "train":  # It waits neither for a collection nor until its error is dropped.
            assert objects["callbacks"][0].policy() is None
        else:
            result = None
    del payload, objects, result
    assert count_alive(PreTrainedTokenizerBase) <= num_tokenizers
    assert reference() is None


@pytest.mark.slow
def test_returned_run_keeps_its_own_tools_and_reward(tmp_path):
    calls = []

    def objects_of(name: str) -> dict[str, Any]:
        def reward(completions: list[str], **row: Any) -> list[float]:
            calls.append(name)
            return toy_runs.varied(completions)

        return functions(Payload()) | {"reward": reward}

    callback = Ending(Payload(), None)
    run = train(tmp_path, objects_of("first") | {"callbacks": [callback]})
    reference = weakref.ref(callback)
    del callback
    other = rlzoo.RolloutDataModule(ROWS, **objects_of("second"))  # with the same names
    gc.collect()
    assert reference() is None
    calls.clear()
    assert isinstance(run.generate("1 + 1", max_new_tokens=2), str)
    run.evaluate([{"question": "Why?"}], k=1, max_response_tokens=2)
    assert set(calls) == {"first"}
    assert pickle.loads(pickle.dumps(run)).path == run.path
    del other


def test_only_a_function_without_captured_variables_outlives_its_run():
    with local.owned_by({}):
        plain = local.path_of(lambda: 1, "plain")
        capturing = local.path_of(functions(Payload())["reward"], "capturing")
    gc.collect()
    assert local.object_at(plain)() == 1
    with pytest.raises(UserError, match="while the object or the returned run"):
        local.object_at(capturing)
