"""The checks of one model, each of which is a cell in the table of results."""

import re
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM

from rlzoo_bench.families._published import conversations, judges, runs
from rlzoo_bench.families._published.judges import Logprobs, largest_gap, model_logprobs
from rlzoo_bench.families._published.processes import Failure, call_in_child
from rlzoo_bench.families._published.release import Release
from rlzoo_bench.families._published.runs import Training
from rlzoo_bench.families._published.small_model import build_small_model
from rlzoo_bench.families._vllm_runs import write_questions
from rlzoo_bench.families.vllm_families import LIMIT

# Training must change a log-prob by this many nats, or the untrained model would pass the checks.
MIN_CHANGE = 20 * LIMIT
# A difference that vLLM has without rlzoo explains one that is up to this many times as large.
MAX_GAP_RATIO = 10
# Matches the error with which rlzoo stops a run whose engine computes other log-probs.
ENGINE_GAP = re.compile(r"(\d[\d.e+-]*) nats.*probe_tolerance")


class Mismatch(Failure):
    """Two lists of log-probs differ."""

    def __init__(self, gap: float, what: str) -> None:
        super().__init__(f"the log-probs of {what} differ by {gap:.2g} nats")
        self.gap = gap


def explains(control: Failure | None, failure: Failure) -> bool:
    """Returns whether vLLM has failed in the same way without rlzoo."""
    if isinstance(control, Mismatch) and isinstance(failure, Mismatch):
        return failure.gap <= MAX_GAP_RATIO * control.gap
    if isinstance(control, Mismatch) and (match := ENGINE_GAP.search(str(failure))):
        # This is a mean over tokens, so it must not exceed the control's largest difference.
        return float(match[1]) <= control.gap
    return control is not None and str(control) in str(failure)


class LibraryLimit(Exception):
    """Another library fails in the same way without rlzoo. The message has the evidence."""


class ModelChecks:
    """Builds a small model in a folder, and checks what rlzoo does with it.

    A check writes into the subfolder with the name of its cell, and raises an error if it fails.

    Attributes:
        gaps: the differences of log-probs that the current cell has measured, in nats.
        remarks: what qualifies the current cell's result, such as a stand-in for a kernel of vLLM.
        trained: the log-probs of the policy in memory at the end of each run, by its cell.
    """

    def __init__(self, release: Release, folder: Path) -> None:
        self.release = release
        self.folder = folder
        self.gaps: list[float] = []
        self.remarks: set[str] = set()
        self.trained: dict[str, Logprobs] = {}

    def build(self) -> None:
        """Builds the model, which plain transformers must run before rlzoo is judged by it."""
        for name in ("base", "dequantized"):
            shutil.rmtree(self.folder / name, ignore_errors=True)
        self.model = build_small_model(self.release, self.folder)
        self.questions = write_questions(self.folder)
        self.untrained = model_logprobs(self.load(self.model.dequantized))
        self.compare(model_logprobs(self.load(self.model.base)), self.untrained, "the base")

    def plan(self) -> None:
        call_in_child(partial(runs.plan, self.release, self.folder / "plan"))

    def train(self, cell: str, training: Training, model: Path | None = None) -> None:
        """Trains, and compares the log-probs of the engine with the trainer's."""
        run_dir = self.folder / cell / training.engine
        run = partial(runs.train, model or self.model.base, self.questions, run_dir, training)
        observation = self.call(run, training.engine == "vllm", training.num_ranks)
        if len(observation.engine_gaps) < training.num_steps:
            raise Failure("the run has not compared the engine's log-probs in each step")
        for gap in observation.engine_gaps:
            self.check_gap(gap, f"engine={training.engine}")
        if not largest_gap(observation.logprobs, self.untrained) > MIN_CHANGE:
            raise Failure("training has hardly changed the log-probs")
        self.trained[cell] = observation.logprobs

    def train_sharded(self, cell: str, training: Training) -> None:
        """Trains on two ranks, and judges the saved model and adapter."""
        limit = None
        try:
            self.train(cell, training)
        except Failure as failure:
            if training.engine != "vllm" or (limit := self.vllm_limit(failure)) is None:
                raise
            training = replace(training, engine="transformers")
            self.train(cell, training)
        run_dir = self.folder / cell / training.engine
        self.check_saved(run_dir / "policy", cell)
        if training.lora:
            self.compare(model_logprobs(self.load_adapter(run_dir)), self.trained[cell], "adapter/")
        if limit is not None:
            raise LibraryLimit(f"passes with engine=transformers; {limit}")

    def names(self) -> None:
        for cell in ("full", "lora"):
            judges.check_names(self.run_dir(cell) / "policy", self.model.dequantized)

    def transformers(self) -> None:
        """Loads both policies as the base's class, and as a causal model if the base loads so."""
        classes = [self.model.model_class]
        if type(self.load(self.model.dequantized).config) in AutoModelForCausalLM._model_mapping:
            classes.append(AutoModelForCausalLM)
        for model_class in classes:
            for cell in ("full", "lora"):
                policy = judges.load_in_transformers(model_class, self.run_dir(cell) / "policy")
                what = f"policy/ of {cell} in {model_class.__name__}"
                self.compare(model_logprobs(policy), self.trained[cell], what)

    def peft(self) -> None:
        logprobs = model_logprobs(self.load_adapter(self.run_dir("lora")))
        self.compare(logprobs, self.trained["lora"], "adapter/")

    def vllm_policy(self) -> None:
        try:
            self.check_in_vllm(self.run_dir("full") / "policy", None, self.trained["full"])
        except Failure as failure:
            if limit := self.vllm_limit(failure):
                raise LibraryLimit(limit) from failure
            raise

    def vllm_adapter(self) -> None:
        run_dir = self.run_dir("lora")
        try:
            self.check_in_vllm(self.model.dequantized, run_dir / "adapter", self.trained["lora"])
        except Failure as failure:
            if limit := self.vllm_limit(failure) or self.vllm_lora_limit(failure):
                raise LibraryLimit(limit) from failure
            raise

    def resume(self) -> None:
        """Repeats the second step from the checkpoint of the first, to the same policy."""
        first = min((self.run_dir("full") / "checkpoints").glob("step_*.ckpt"))
        self.train("resume", Training(checkpoint=first))
        self.compare(self.trained["resume"], self.trained["full"], "the resumed policy")

    def evaluate(self) -> None:
        run = partial(runs.evaluate, self.run_dir("full"), self.questions, self.folder / "evaluate")
        num_questions = len(Path(self.questions).read_text().splitlines())
        if (num_scored := call_in_child(run)) != num_questions:
            raise Failure(f"{num_scored} of {num_questions} questions have a score")

    def export(self) -> None:
        for cell in ("full", "lora"):
            out = self.folder / "export" / cell
            call_in_child(partial(runs.export, self.run_dir(cell), out))
            self.check_saved(out, cell)

    def next_run(self) -> None:
        """Trains an adapter on the trained policy. Without the adapter, it is that policy."""
        start = self.run_dir("full") / "policy"
        self.train("next_run", Training(lora=True, num_steps=1), start)
        run_dir = self.run_dir("next_run")
        self.check_saved(run_dir / "policy", "next_run")
        model = judges.load_in_peft(self.model.model_class, start, run_dir / "adapter")
        self.compare(model_logprobs(model), self.trained["next_run"], "adapter/")

    def thoughts(self) -> None:
        conversations.check_thoughts(self.release, self.model.base, self.folder / "thoughts")

    def tools(self) -> None:
        if not conversations.check_tools(self.release, self.model.base, self.folder / "tools"):
            self.remarks.add("with rlzoo's tool prompt, since the template lacks tools or calls")

    # The controls, which tell a limit of vLLM from a fault of rlzoo

    def vllm_limit(self, failure: Failure) -> str | None:
        """Returns the evidence that vLLM has this failure with the untrained model, or None."""
        if explains(self.untrained_failure, failure):
            return f"plain vLLM fails with the untrained model: {self.untrained_failure}"
        return None

    @cached_property
    def untrained_failure(self) -> Failure | None:
        return self.vllm_failure(enable_lora=False)

    def vllm_lora_limit(self, failure: Failure) -> str | None:
        """Returns the evidence that it has this failure as soon as LoRA is enabled, or None.

        The control gets no adapter. rlzoo chooses an adapter's layers, so it is at fault if vLLM
        misreads one, even if peft would write the same file.
        """
        control = self.vllm_failure(enable_lora=True)
        if explains(control, failure):
            return f"plain vLLM fails with LoRA enabled and no adapter: {control}"
        return None

    def vllm_failure(self, enable_lora: bool) -> Failure | None:
        """Returns how vLLM fails with the untrained model, or None."""
        score = partial(judges.vllm_logprobs, self.model.dequantized, enable_lora=enable_lora)
        try:
            self.compare(self.call(score, uses_vllm=True), self.untrained, "vLLM")
        except Failure as failure:
            return failure
        return None

    # The steps that the checks share

    def run_dir(self, cell: str) -> Path:
        return self.folder / cell / "transformers"

    def load(self, folder: Path) -> Any:
        return judges.load_in_transformers(self.model.model_class, folder)

    def load_adapter(self, run_dir: Path) -> Any:
        return judges.load_in_peft(self.model.model_class, self.model.base, run_dir / "adapter")

    def check_saved(self, folder: Path, cell: str) -> None:
        judges.check_names(folder, self.model.dequantized)
        self.compare(model_logprobs(self.load(folder)), self.trained[cell], f"{folder.name}/")

    def check_in_vllm(self, folder: Path, adapter: Path | None, expected: Logprobs) -> None:
        logprobs = self.call(partial(judges.vllm_logprobs, folder, adapter), uses_vllm=True)
        self.compare(logprobs, expected, "vLLM")

    def compare(self, actual: Logprobs, expected: Logprobs, what: str) -> None:
        self.check_gap(largest_gap(actual, expected), what)

    def check_gap(self, gap: float, what: str) -> None:
        if not gap <= LIMIT:
            raise Mismatch(gap, what)
        self.gaps.append(gap)

    def call[T](self, function: Callable[[], T], uses_vllm: bool, num_ranks: int = 1) -> T:
        """Calls a function in forked processes, with the stand-ins of vLLM's CPU backend."""

        def with_stand_ins() -> tuple[T, set[str]]:
            from rlzoo_bench.families._cpu_stand_ins import cpu_stand_ins

            with cpu_stand_ins() if uses_vllm else nullcontext(set[str]()) as stand_ins:
                return function(), stand_ins

        value, stand_ins = call_in_child(with_stand_ins, num_ranks)
        self.remarks |= {f"with a stand-in for {name}" for name in stand_ins}
        return value


def run_check(checks: ModelChecks, cell: str) -> None:
    """Runs the check of a cell of `CELLS`."""
    if cell in ("full", "lora"):
        checks.train(cell, Training(lora=cell == "lora"))
    elif cell in SHARDED:
        checks.train_sharded(cell, SHARDED[cell])
    else:
        getattr(checks, cell)()


# Every two of strategy, trained weights and engine occur together.
SHARDED = {
    "zero2_full": Training(strategy="deepspeed_zero2"),
    "zero2_lora_vllm": Training(strategy="deepspeed_zero2", lora=True, engine="vllm"),
    "zero3_full_vllm": Training(strategy="deepspeed_zero3", engine="vllm"),
    "zero3_lora": Training(strategy="deepspeed_zero3", lora=True),
    "fsdp_full": Training(strategy="fsdp"),
    "fsdp_lora_vllm": Training(strategy="fsdp", lora=True, engine="vllm"),
}
