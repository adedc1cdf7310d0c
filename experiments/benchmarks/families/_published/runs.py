"""The commands of rlzoo that the benchmark tries. Each is called in a process of its own."""

import runpy
import shutil
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from lightning import Callback, Trainer

import rlzoo
from rlzoo.models.gather import is_partitioned, reshard
from rlzoo_bench.families._published.judges import LORA_RANK, Logprobs, model_logprobs
from rlzoo_bench.families._published.processes import Failure
from rlzoo_bench.families._published.release import Release
from rlzoo_bench.families._published.small_model import SEED

RESPONSES_PER_STEP = 4
SETTINGS: dict[str, Any] = {
    **{"algo": "grpo", "sampler": "uniform", "algo.updates": 1, "seed": SEED},
    **{"responses_per_prompt": 2, "responses_per_step": RESPONSES_PER_STEP},
    **{"max_prompt_tokens": 1536, "max_response_tokens": 4, "data.num_val": 1},
    # The updates are so large that a weight which is not synced or saved shows in the log-probs.
    **{"lr": 3e-3, "algo.scheduler.num_warmup_steps": 0},
    **{"num_threads": 1, "logger": "csv", "report": False, "callbacks.validation": None},
    **{"callbacks.checkpoint.keep_best": 0},
}


@dataclass(frozen=True)
class Training:
    """The settings in which the runs of a model differ.

    Attributes:
        strategy: a name of conf/strategy for two ranks. None trains in one process.
    """

    lora: bool = False
    engine: str = "transformers"
    strategy: str | None = None
    num_steps: int = 2  # The engine gets updated weights for the second one.
    checkpoint: Path | None = None

    @property
    def num_ranks(self) -> int:
        return 1 if self.strategy is None else 2

    def settings(self) -> dict[str, Any]:
        settings = SETTINGS | {"engine": self.engine}
        settings["max_responses"] = self.num_steps * RESPONSES_PER_STEP
        if self.lora:
            settings["lora"] = {"r": LORA_RANK}
        if self.engine == "vllm":
            settings |= {"engine.kv_cache_gb": 0.05, "engine.max_num_seqs": RESPONSES_PER_STEP}
        if self.strategy is None:
            settings["callbacks.checkpoint.keep_every_n_steps"] = 1
        else:
            settings["strategy"] = self.strategy
        if self.checkpoint is not None:
            settings["ckpt_path"] = str(self.checkpoint)
        return settings


@dataclass
class Observation:
    """What a run had in memory.

    Attributes:
        logprobs: those of the trained policy.
        engine_gaps: of each rollout step, the largest difference between engine and trainer.
    """

    logprobs: Logprobs = field(default_factory=list)
    engine_gaps: list[float] = field(default_factory=list)


class Observer(Callback):
    def __init__(self) -> None:
        self.observation = Observation()

    def on_train_end(self, trainer: Trainer, algo: Any) -> None:
        was_training = algo.policy.training
        self.observation.logprobs = model_logprobs(algo.policy.eval())
        algo.policy.train(was_training)
        reshard(algo.policy)
        partitioned = [weight for weight in algo.policy.parameters() if is_partitioned(weight)]
        if partitioned and all(weight.ds_persist for weight in partitioned):
            raise Failure("no weight is large enough for ZeRO-3 to shard it")


def token_sums(completion_ids: list[list[int]], **columns: object) -> list[float]:
    """A reward that differs between nearly all responses of a random model."""
    return [sum(token_ids) % 97 / 97 for token_ids in completion_ids]


def train(model: Path, questions: str, run_dir: Path, training: Training) -> Observation:
    observer = Observer()
    run = rlzoo.train(
        "data/template=plain",
        model=str(model),
        data=questions,
        reward=token_sums,
        callbacks=[observer],
        run_dir=str(run_dir),
        **training.settings(),
    )
    observer.observation.engine_gaps = run.metrics["logprob_gap/max"].dropna().tolist()
    return observer.observation


def evaluate(run_dir: Path, questions: str, out: Path) -> int:
    """Evaluates the policy of a run, and returns the number of questions that got a score."""
    settings = {"k": 1, "max_response_tokens": 4, "engine": "transformers", "run_dir": str(out)}
    settings["reward"] = f"{__name__}.token_sums"
    scores = rlzoo.load(run_dir).evaluate(questions, **settings)
    return int(scores["questions"].sum())


def export(run_dir: Path, out: Path) -> None:
    run_command("export", str(run_dir / "checkpoints" / "last.ckpt"), str(out))


def plan(release: Release, folder: Path) -> None:
    """Plans a run of the model at its full size on eight GPUs, from its config.json alone."""
    model = folder / "model"
    model.mkdir()
    shutil.copyfile(release.folder / "config.json", model / "config.json")
    run_command("run", "plan=h100", "trainer=gpu8", f"model={model}", f"run_dir={folder / 'run'}")


def run_command(*arguments: str) -> None:
    """Runs `rlzoo ARGUMENTS` in this process."""
    sys.argv = ["rlzoo", *arguments]
    try:
        runpy.run_module("rlzoo", run_name="__main__")
    except SystemExit as stop:
        if stop.code:
            raise Failure(f"rlzoo {arguments[0]} has ended with {stop.code}") from stop
