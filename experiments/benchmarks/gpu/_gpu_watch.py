"""For runs of `gpu_check`: a callback that keeps what a device's memory held in each phase, and a
reward for policies that know nothing."""

import itertools
import json
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil
import torch
from lightning import Callback

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.callbacks.state import Run
from rlzoo.types import Prompt
from rlzoo.utils.ranks import rank_status

GB = 1e9


def device_gb() -> float:
    """What is taken of the GPU, by whomever; without one, what this process holds resident."""
    if not torch.cuda.is_available():
        return float(psutil.Process().memory_info().rss) / GB
    free, total = torch.cuda.mem_get_info()
    return (total - free) / GB


class MemoryWatch(Callback):
    """Adds a line of JSON to a file at each boundary: the most that was taken of the device at the
    borders of each phase, and what was taken when training began, while the engine sleeps. (Peaks
    of torch's own within a phase are in the run's forecast.json.)

    Args:
        file: where the lines go.
    """

    def __init__(self, file: str) -> None:
        self.file = Path(file)
        self.phase, self.peaks, self.asleep = "starting", dict[str, float](), 0.0
        rank_status.listener = self.look

    def look(self) -> None:
        """Books what has been used since the last look under the phase that was going on."""
        self.peaks[self.phase] = max(self.peaks.get(self.phase, 0.0), device_gb())
        self.phase = rank_status.phases[0] if rank_status.phases else "between"

    def on_train_batch_start(self, *args: Any) -> None:
        if not self.asleep:
            if torch.cuda.is_available():
                torch.cuda.empty_cache()  # or what torch keeps for itself would count
            self.asleep = device_gb()

    def on_boundary(self, run: Run, algo: PolicyAlgorithm) -> None:
        line = {"asleep_gb": self.asleep, "phases_gb": self.peaks}
        with self.file.open("a") as file:
            file.write(json.dumps(line) + "\n")
        self.peaks, self.asleep = {}, 0.0


class Coin:
    """Half of all texts are right, each always or never."""

    def __call__(
        self, prompts: Sequence[Prompt], texts: Sequence[str], truncated: Sequence[bool]
    ) -> list[float]:
        return [float(zlib.crc32(text.encode()) % 2) for text in texts]


class UnevenAgent:
    """Makes two calls, whose length rises over three rollout steps, so that a step ends while the
    calls of later ones run."""

    def __init__(self, num_tokens: int, episodes_per_step: int) -> None:
        self.num_tokens = num_tokens
        self.episodes_per_step = episodes_per_step
        self.started = itertools.count()

    def __call__(self, client: Any, question: str) -> float:
        index = next(self.started)
        step = index // self.episodes_per_step
        messages = [{"role": "user", "content": question}]
        for _ in range(2):
            client.chat.completions.create(
                model="policy", messages=messages, max_tokens=(1 + step % 3) * self.num_tokens // 3
            )
        return index % 5 / 7  # a reward that differs within every group


class TokenGaps(Callback):
    """The mean difference of trainer and engine in each rollout step, in nats, over sampled tokens
    of any age. It needs several updates a step: the trainer does not score for the first one."""

    def __init__(self) -> None:
        self.gaps: list[float] = []

    def on_boundary(self, run: Run, algo: PolicyAlgorithm) -> None:
        rollouts = run.rollouts
        assert rollouts is not None
        trainer_logprobs = rollouts.scores["old_logprobs"]
        rows = zip(trainer_logprobs, rollouts.engine_logprobs, rollouts.masks, strict=True)
        gaps = [(trainer - engine)[mask] for trainer, engine, mask in rows if len(trainer)]
        self.gaps.append(float(torch.cat(gaps).abs().mean()))


class Ballast(Callback):
    """Takes the memory of the GPU, as another process would, except some bytes for the run.

    Args:
        run_bytes: that the run keeps; None takes nothing.
        is_late: whether it takes the memory only after the rehearsal.

    Attributes:
        peak_bytes: of the tensors in the last update.
    """

    def __init__(self, run_bytes: float | None = None, is_late: bool = False) -> None:
        self.run_bytes = run_bytes
        self.is_late = is_late
        self.ballast: torch.Tensor | None = None
        self.peak_bytes = 0

    def take_memory(self) -> None:
        if self.run_bytes is not None:
            torch.cuda.empty_cache()
            size = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved() - self.run_bytes
            self.ballast = torch.empty(int(size), dtype=torch.uint8, device="cuda")

    def on_train_start(self, *_: Any) -> None:
        if not self.is_late:
            self.take_memory()

    def on_train_epoch_start(self, *_: Any) -> None:
        if self.is_late:
            self.take_memory()

    def on_train_batch_start(self, *_: Any) -> None:
        torch.cuda.reset_peak_memory_stats()

    def on_train_end(self, *_: Any) -> None:
        self.peak_bytes = torch.cuda.max_memory_allocated()
        self.ballast = None
