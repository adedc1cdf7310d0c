"""Tracks the cost of a run: responses, tokens, updates, seconds and peak memory."""

import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from rlzoo.logs.engine_clock import EngineClock
from rlzoo.logs.limits import Limits, Spent
from rlzoo.logs.machine import process_peak, reset_process_peak
from rlzoo.utils.ranks import rank_status

# Responses count towards `limits` if they were generated for training, for estimating a prompt's
# difficulty ("pilot"), or by `extend_rollouts` ("added"). Validation responses do not count.
PAID = ("train", "pilot", "added")
# The name of the timed phase in which the trainer computes advantages and log-probs. Stored metric
# columns call it "scoring", so that name is kept. Rewards are computed in another phase,
# "verifying".
LOGPROB_PHASE = "scoring"
# The trainer is idle during these phases.
WAITING = ("sampling", "verifying", "gathering", "waiting")
# The three uses of a training response's token: trained on with a nonzero advantage, trained on
# with an advantage of 0, or filtered out. See `Ledger.record_token_usage`.
TOKEN_USES = ("credit", "no_credit", "filtered")


class Ledger:
    """Counts what a run has spent: responses, tokens, updates and seconds.

    Responses and tokens are counted by purpose, and seconds by phase.

    The purpose of a response, such as "train", "pilot" or "val", is called its stream. Phases may
    nest. Time counts only for the innermost phase, so the phases and "other" sum to the total.
    Training, pilots and validation have separate phases, such as "sampling/train" and
    "verifying/val".

    Attributes:
        counts: the counters for responses and tokens by stream, for training tokens by use, for the
            tokens of forward and backward passes by phase (prompts included), and for applied and
            skipped updates.
        phases: the seconds recorded for each phase. `spent` also includes the phase in progress and
            "other".
        peaks: records the peak memory of each phase; None turns that off.
        idle_seconds: how long this process has waited for responses while its engine had nothing to
            generate. It counts from the start of the process, and excludes validation.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.phases: dict[str, float] = {}
        self.peaks: Peaks | None = None
        self.engine_clock = EngineClock()
        self.idle_seconds = 0.0
        # The inference engine's total generation seconds when the timestamp `self._mark` was taken.
        self._engine_mark = 0.0
        self._earlier = 0.0  # seconds that the run spent before it was resumed
        self._stack: list[str] = []
        self._start = self._mark = time.perf_counter()

    def start(self) -> None:
        """Starts the clock for a fit. The wait since the ledger was last used does not count."""
        now = time.perf_counter()
        self._start += now - self._mark
        self._mark = now

    def record_responses(self, stream: str, lengths: list[int], read: int = 0) -> None:
        """Counts generated responses.

        Args:
            stream: the purpose of the responses. It is "train", "pilot" or "val"; "ahead" for
                responses of later rollout steps; "stored" for earlier responses that are trained on
                again; "replay" for those that another run recorded; "added" for responses that
                `extend_rollouts` generated; or "given" for those that it took from elsewhere.
            lengths: the number of generated tokens in each response.
            read: the number of tokens that the policy read from tools or as a prefix, and did not
                generate.
        """
        self.counts[f"responses/{stream}"] += len(lengths)
        self.counts[f"tokens/{stream}"] += sum(lengths)
        if read:
            self.counts[f"read_tokens/{stream}"] += read

    def record_decoding(self, stream: str, lengths: list[int]) -> None:
        """Counts the sequential decoding steps of responses that were generated together.

        `lengths` holds each response's number of new tokens. The streams "val" and "given" are not
        counted.
        """
        if stream not in ("val", "given"):
            self.counts["decoding_steps"] += max(lengths, default=0)

    def move_responses(self, stream: str, to: str, lengths: list[int]) -> None:
        """Moves response and token counts between purposes, such as from "pilot" to "train"."""
        self.counts[f"responses/{stream}"] -= len(lengths)
        self.counts[f"tokens/{stream}"] -= sum(lengths)
        self.record_responses(to, lengths)

    def record_token_usage(
        self, lengths: list[int], trains: list[bool], has_advantage: list[bool]
    ) -> None:
        """Counts a rollout step's training tokens, split by whether and how they trained.

        A token is trained on with an advantage ("credit"), trained on with an advantage of 0
        ("no_credit"), or not trained on ("filtered").

        Args:
            lengths, trains, has_advantage: one value per response: its number of tokens, whether it
                is trained on, and whether its advantage is nonzero.
        """
        for length, trained, is_nonzero in zip(lengths, trains, has_advantage, strict=True):
            use = "credit" if is_nonzero else "no_credit" if trained else "filtered"
            self.counts[f"fate/{use}"] += length

    def token_usage(self) -> dict[str, float]:
        """Returns how the generated tokens were used, as fractions of all generated tokens.

        The uses are `TOKEN_USES` for training tokens, partial rollouts and queued steps that have
        not been trained on yet, tokens that were discarded or that `extend_rollouts` did not
        return, pilots, and validation.
        """
        tokens = {name: self.counts[f"fate/{name}"] for name in TOKEN_USES}
        for name in ("unfinished", "not_returned"):
            if count := self.counts[f"fate/{name}"]:
                tokens[name] = count
        untrained = {name: self.counts[f"tokens/{name}"] for name in ("ahead", "discarded")}
        tokens |= {name: count for name, count in untrained.items() if count}
        tokens |= {name: self.counts[f"tokens/{name}"] for name in ("pilot", "val")}
        return {name: count / max(1, sum(tokens.values())) for name, count in tokens.items()}

    def record_passes(self, phase: str, tokens: int, backward: bool = False) -> None:
        """Counts the tokens of the trainer's forward passes, and optionally backward passes."""
        self.counts[f"forward/{phase}"] += tokens
        if backward:
            self.counts[f"backward/{phase}"] += tokens

    def record_update(self, skipped: str | None) -> None:
        """Counts an optimizer step, or the reason why it was skipped ("empty", "non_finite")."""
        self.counts[f"skipped/{skipped}" if skipped else "updates"] += 1

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Attributes the time spent in the `with` block to the phase `name`."""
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
        """The responses that count towards `limits`, minus those from `extend_rollouts`."""
        return self.responses - self.counts["responses/added"]

    @property
    def tokens(self) -> int:
        return sum(self.counts[f"tokens/{stream}"] for stream in PAID)

    @property
    def updates(self) -> int:
        return self.counts["updates"]

    @property
    def has_trained(self) -> bool:
        """Whether any token has been trained on, even if its advantage was 0."""
        return self.counts["fate/credit"] + self.counts["fate/no_credit"] > 0

    @property
    def seconds(self) -> float:
        return self._earlier + time.perf_counter() - self._start

    def spent(self) -> dict[str, float]:
        """Returns the seconds spent in each phase so far. Time outside any phase is "other"."""
        self._record_time()
        seconds = self._earlier + self._mark - self._start
        return dict(sorted(self.phases.items())) | {"other": seconds - sum(self.phases.values())}

    def totals(self, steps: int) -> Spent:
        """Returns the run's costs that count towards `limits`, after `steps` rollout steps."""
        pilots = self.counts["responses/pilot"]
        added = self.counts["responses/added"]
        return Spent(steps, self.responses, pilots, self.tokens, self.updates, self.seconds, added)

    def time_share(self, phase: str) -> float:
        """Returns the fraction of the run's time spent in `phase`.

        `phase` may also be a stream (a purpose of generation), such as "pilot". All phases of that
        stream then count.
        """
        spent = self.spent()
        seconds = sum(s for name, s in spent.items() if phase in (name, name.partition("/")[2]))
        return seconds / max(sum(spent.values()), 1e-9)

    def row(self) -> dict[str, float | int]:
        """Returns the run's cumulative costs by column. Columns in seconds start with `time/`."""
        spent = self.spent()
        counts = dict(sorted(self.counts.items()))
        times = {f"time/{name}": value for name, value in spent.items()}
        totals = {"responses": self.responses, "tokens": self.tokens, "updates": self.updates}
        totals["decoding_steps"] = self.counts["decoding_steps"]
        return totals | counts | times | {"time/seconds": sum(spent.values())}

    def exceeded(self, limits: Limits) -> str | None:
        """Returns the first limit that has been reached as `limits.NAME=VALUE`, or None."""
        for name, limit in vars(limits).items():
            if limit is not None and getattr(self, name.removeprefix("max_")) >= limit:
                return f"limits.{name}={limit}"
        return None

    def state_dict(self) -> dict[str, Any]:
        seconds = sum(self.spent().values())
        return {"counts": dict(self.counts), "phases": dict(self.phases), "seconds": seconds}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # If this ledger has already timed a fit, the saved seconds replace that time.
        if self.counts:
            self._start = self._mark = time.perf_counter()
        self.counts = Counter(state["counts"])
        self.phases = dict(state["phases"])
        self._earlier = state["seconds"]


class IdleMeter:
    """Measures the fraction of time in which neither the engine nor the trainer works."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.restart()

    def restart(self) -> None:
        self.start_seconds = self.ledger.seconds
        self.start_idle_seconds = self.ledger.idle_seconds

    def share(self) -> float:
        """Returns the idle fraction of the time since the last `restart`."""
        idle_seconds = self.ledger.idle_seconds - self.start_idle_seconds
        return idle_seconds / (self.ledger.seconds - self.start_seconds)


# Maps each timed phase to its name in rlzoo's memory estimate. Peak memory is recorded only for the
# phases listed here.
FORECAST_PHASES = {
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
    """Each phase's peak memory: tensor bytes on a GPU, or resident bytes without a GPU.

    Args:
        gpu: whether the process trains on a GPU.

    Attributes:
        bytes: the peak of each phase, under the names that `FORECAST_PHASES` maps to.
    """

    def __init__(self, gpu: bool) -> None:
        self.gpu = gpu
        self.bytes: dict[str, float] = {}

    def record(self, phase: str) -> None:
        """Records the peak memory since the previous call under `phase`, and resets the peak."""
        name = FORECAST_PHASES.get(phase.partition("/")[0])
        if name is not None:
            peak = gpu_peak() if self.gpu else process_peak()
            self.bytes[name] = max(self.bytes.get(name, 0), peak)
        if self.gpu:
            torch.cuda.reset_peak_memory_stats()
        else:
            reset_process_peak()


def gpu_peak() -> float:
    """Returns PyTorch's peak GPU allocation in bytes, minus memory freed by vLLM's sleep.

    vLLM unmaps its memory while it sleeps, but PyTorch still counts that memory as allocated.
    """
    unmapped = vllm_bytes(asleep=True)
    return float(torch.cuda.max_memory_allocated() - unmapped)


def vllm_bytes(asleep: bool) -> int:
    """Returns the bytes of vLLM's weights and cache that are on the GPU.

    With `asleep`, returns instead the bytes that vLLM has released for its sleep.
    """
    module = sys.modules.get("vllm.device_allocator.cumem")
    allocator = None if module is None else module.CuMemAllocator.instance
    allocations = [] if allocator is None else allocator.pointer_to_data.values()
    return sum(data.handle[1] for data in allocations if data.is_asleep == asleep)
