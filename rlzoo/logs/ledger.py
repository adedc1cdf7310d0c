"""The cost of a run: responses, tokens, updates and seconds, and the most memory that it took."""

import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from rlzoo.logs.engine_clock import EngineClock
from rlzoo.logs.limits import Limits as Limits
from rlzoo.logs.limits import Spent
from rlzoo.logs.machine import process_peak, reset_process_peak
from rlzoo.utils.ranks import rank_status

PAID = ("train", "pilot", "added")  # streams whose responses count towards the limits
# The phase of advantages and the trainer's log-probs. Its name is that of a stored column; rewards
# are computed in "verifying".
LOGPROB_PHASE = "scoring"
WAITING = ("sampling", "verifying", "gathering", "waiting")  # phases in which the trainer is idle
TOKEN_USES = ("credit", "no_credit", "filtered")  # see `Ledger.record_token_usage`


class Ledger:
    """Counts responses and tokens by stream, updates, and seconds by phase.

    Phases may nest. A second counts for the innermost phase only, so the phases and "other" sum to
    the total. Training, pilots and validation have phases of their own: "sampling/train",
    "verifying/val".

    Attributes:
        counts: responses and tokens by stream; tokens by use; tokens of forward and backward passes
            by phase, prompts included; updates and skipped updates.
        phases: seconds by phase; `spent` adds the phase in progress and "other".
        peaks: records the memory of each phase; None records nothing.
        idle_seconds: in which this process has waited for responses while its engine had none to
            generate, since the process began; not those of validations.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.phases: dict[str, float] = {}
        self.peaks: Peaks | None = None
        self.engine_clock = EngineClock()
        self.idle_seconds = 0.0
        self._engine_mark = 0.0  # the engine's clock at `_mark`
        self._earlier = 0.0  # seconds before the resume
        self._stack: list[str] = []
        self._start = self._mark = time.perf_counter()

    def start(self) -> None:
        """Starts the clock; called once, when the run begins."""
        self._start = self._mark = time.perf_counter()

    def record_responses(self, stream: str, lengths: list[int], read: int = 0) -> None:
        """Counts generated responses.

        Args:
            stream: "train", "pilot" or "val"; "ahead" for responses of later rollout steps;
                "stored" for those that train again; "added" and "given" for those that
                `extend_rollouts` has generated, and has taken from elsewhere.
            lengths: generated tokens of each response.
            read: tokens that the policy read from tools, or as a prefix.
        """
        self.counts[f"responses/{stream}"] += len(lengths)
        self.counts[f"tokens/{stream}"] += sum(lengths)
        if read:
            self.counts[f"read_tokens/{stream}"] += read

    def record_decoding(self, stream: str, lengths: list[int]) -> None:
        """Counts the sequential decoding steps of responses that were generated together, with
        these numbers of new tokens; not those of a validation."""
        if stream not in ("val", "given"):
            self.counts["decoding_steps"] += max(lengths, default=0)

    def move_responses(self, stream: str, to: str, lengths: list[int]) -> None:
        """Counts responses of one stream for another instead."""
        self.counts[f"responses/{stream}"] -= len(lengths)
        self.counts[f"tokens/{stream}"] -= sum(lengths)
        self.record_responses(to, lengths)

    def record_token_usage(
        self, lengths: list[int], trains: list[bool], has_advantage: list[bool]
    ) -> None:
        """Counts the training tokens of a rollout step by use: trained on with an advantage
        ("credit"), trained on with advantage 0 ("no_credit"), or not trained on ("filtered").

        Args:
            lengths, trains, has_advantage: of each response.
        """
        for length, trained, is_nonzero in zip(lengths, trains, has_advantage, strict=True):
            use = "credit" if is_nonzero else "no_credit" if trained else "filtered"
            self.counts[f"fate/{use}"] += length

    def token_usage(self) -> dict[str, float]:
        """Shares of all generated tokens: training tokens by `TOKEN_USES`, those of partial
        rollouts and queued steps that have not trained yet, discarded ones, pilots, validation."""
        tokens = {name: self.counts[f"fate/{name}"] for name in TOKEN_USES}
        for name in ("unfinished", "not_returned"):
            if count := self.counts[f"fate/{name}"]:
                tokens[name] = count
        untrained = {name: self.counts[f"tokens/{name}"] for name in ("ahead", "discarded")}
        tokens |= {name: count for name, count in untrained.items() if count}
        tokens |= {name: self.counts[f"tokens/{name}"] for name in ("pilot", "val")}
        return {name: count / max(1, sum(tokens.values())) for name, count in tokens.items()}

    def record_passes(self, phase: str, tokens: int, backward: bool = False) -> None:
        """Counts tokens of forward passes, and of backward passes, through the trainer's models."""
        self.counts[f"forward/{phase}"] += tokens
        if backward:
            self.counts[f"backward/{phase}"] += tokens

    def record_update(self, skipped: str | None) -> None:
        """Counts an optimizer step, or the reason why it was skipped ("empty", "non_finite")."""
        self.counts[f"skipped/{skipped}" if skipped else "updates"] += 1

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Counts the seconds of the block for a phase."""
        self._record_time()
        self._stack.append(name)
        try:
            with rank_status.in_phase(name):
                yield
        finally:
            self._record_time()
            self._stack.pop()

    def _record_time(self) -> None:
        now = time.perf_counter()
        engine_now = self.engine_clock.seconds
        if self._stack:
            name = self._stack[-1]
            self.phases[name] = self.phases.get(name, 0.0) + now - self._mark
            kind, _, stream = name.partition("/")
            if kind in WAITING and stream != "val":
                self.idle_seconds += max(0.0, now - self._mark - engine_now + self._engine_mark)
            if self.peaks is not None:
                self.peaks.record(name)
        self._mark = now
        self._engine_mark = engine_now

    @property
    def responses(self) -> int:
        return sum(self.counts[f"responses/{stream}"] for stream in PAID)

    @property
    def own_responses(self) -> int:
        """`responses` without those of `extend_rollouts`."""
        return self.responses - self.counts["responses/added"]

    @property
    def tokens(self) -> int:
        return sum(self.counts[f"tokens/{stream}"] for stream in PAID)

    @property
    def updates(self) -> int:
        return self.counts["updates"]

    @property
    def has_trained(self) -> bool:
        """Whether any token has been trained on, also with an advantage of 0."""
        return self.counts["fate/credit"] + self.counts["fate/no_credit"] > 0

    @property
    def seconds(self) -> float:
        return self._earlier + time.perf_counter() - self._start

    def spent(self) -> dict[str, float]:
        """Seconds so far by phase, and the rest as "other"; they sum to `seconds`."""
        self._record_time()
        seconds = self._earlier + self._mark - self._start
        return dict(sorted(self.phases.items())) | {"other": seconds - sum(self.phases.values())}

    def totals(self, steps: int) -> Spent:
        """What counts towards the limits, after so many rollout steps."""
        pilots = self.counts["responses/pilot"]
        added = self.counts["responses/added"]
        return Spent(steps, self.responses, pilots, self.tokens, self.updates, self.seconds, added)

    def time_share(self, phase: str) -> float:
        """Share of the time so far that went into a phase, or all phases of a stream ("pilot")."""
        spent = self.spent()
        seconds = sum(s for name, s in spent.items() if phase in (name, name.partition("/")[2]))
        return seconds / max(sum(spent.values()), 1e-9)

    def row(self) -> dict[str, float | int]:
        """Cumulative totals by column; columns with seconds start with `time/`."""
        spent = self.spent()
        counts = dict(sorted(self.counts.items()))
        times = {f"time/{name}": value for name, value in spent.items()}
        totals = {"responses": self.responses, "tokens": self.tokens, "updates": self.updates}
        totals["decoding_steps"] = self.counts["decoding_steps"]
        return totals | counts | times | {"time/seconds": sum(spent.values())}

    def exceeded(self, limits: Limits) -> str | None:
        """The first limit that is reached, as `limits.NAME=VALUE`; None if there is none."""
        for name, limit in vars(limits).items():
            if limit is not None and getattr(self, name.removeprefix("max_")) >= limit:
                return f"limits.{name}={limit}"
        return None

    def state_dict(self) -> dict[str, Any]:
        seconds = sum(self.spent().values())
        return {"counts": dict(self.counts), "phases": dict(self.phases), "seconds": seconds}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.counts = Counter(state["counts"])
        self.phases = dict(state["phases"])
        self._earlier = state["seconds"]


FORECAST_PHASES = {  # names in the memory forecast, by phase of the ledger
    "training": "training",
    LOGPROB_PHASE: "training",
    "teacher": "training",
    "policy_change": "training",
    "logprob_check": "training",
    "weight_sync": "syncing",
    "planning": "planning",
    "sampling": "sampling",
}


class Peaks:
    """Peak memory by phase: bytes of tensors on a GPU, or resident memory of this process.

    Args:
        gpu: whether the process trains on a GPU.

    Attributes:
        bytes: by phase, named as in `FORECAST_PHASES`.
    """

    def __init__(self, gpu: bool) -> None:
        self.gpu = gpu
        self.bytes: dict[str, float] = {}

    def record(self, phase: str) -> None:
        """Records the peak since the last call for a phase of the ledger."""
        name = FORECAST_PHASES.get(phase.partition("/")[0])
        if name is not None:
            peak = gpu_peak() if self.gpu else process_peak()
            self.bytes[name] = max(self.bytes.get(name, 0), peak)
        if self.gpu:
            torch.cuda.reset_peak_memory_stats()
        else:
            reset_process_peak()


def gpu_peak() -> float:
    """Peak bytes that PyTorch allocated, without those that a sleeping vLLM has unmapped.

    PyTorch still counts these.
    """
    unmapped = vllm_bytes(asleep=True)
    return float(torch.cuda.max_memory_allocated() - unmapped)


def vllm_bytes(asleep: bool) -> int:
    """Bytes of vLLM's weights and cache that a sleep has unmapped, or those that are on the GPU."""
    module = sys.modules.get("vllm.device_allocator.cumem")
    allocator = None if module is None else module.CuMemAllocator.instance
    allocations = [] if allocator is None else allocator.pointer_to_data.values()
    return sum(data.handle[1] for data in allocations if data.is_asleep == asleep)
