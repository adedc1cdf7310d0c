"""Decides when the inference engine is checked. `rlzoo.engines.diagnosis` has the checks."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from lightning import Callback

from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.mismatch import LogprobCheck
from rlzoo.engines.diagnosis.sampling import TokenSample, refuse_drafts
from rlzoo.logs.details import details
from rlzoo.models.rounding import OTHER_KERNELS
from rlzoo.utils.cluster import is_first

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.callbacks.state import Run
    from rlzoo.engines.base import Engine
    from rlzoo.loop.out_of_memory import Repeat
    from rlzoo.rollouts.data import RolloutData


class NoLogprobCheck(Callback):
    """A marker callback that stops the loop from adding its default `LogprobCheck`."""


class EngineChecks:
    """Checks the inference engine's log-probs and sampled tokens against the trainer.

    Args:
        logprob_check: runs the comparisons; None turns them off.
        is_fitting: False in `trainer.validate` and `trainer.test`.
        tested_engine: the engine that has passed the sampling test in an earlier `fit`, if any.
            That test checks that sampled tokens follow the policy's distribution.
    """

    def __init__(
        self,
        algo: PolicyAlgorithm,
        data: RolloutData,
        run: Run,
        repeat: Repeat,
        logprob_check: LogprobCheck | None,
        is_fitting: bool,
        tested_engine: Engine | None = None,
    ) -> None:
        self.algo = algo
        self.data = data
        self.run = run
        self.repeat = repeat
        self.logprob_check = logprob_check
        self.is_fitting = is_fitting
        self.tested_engine = tested_engine
        # Summaries of the checks that passed in this step. They are printed together on one line.
        self.passed: list[str] = []
        algo.mismatch.is_asynchronous = data.max_staleness > 0
        self.refuse_untested_drafts()

    def compare_logprobs(self) -> None:
        """Compares the log-probs of engine and trainer after the first weight sync."""
        if self.logprob_check is None or self.data.replay_files:
            return
        algo = self.algo
        prompts = self.data.train_prompts
        is_new = self.data.rollout_step == 0
        on_device = self.run.offload.trainer_on_device
        self.logprob_check.begin(algo.mismatch, algo, self.run.engine, prompts, is_new, on_device)

    def report_mismatch(self) -> None:
        if self.logprob_check is not None:
            self.logprob_check.report(self.algo.mismatch, self.algo, self.log_mismatch)

    def log_mismatch(self, line: str) -> None:
        figures = self.algo.mismatch.figures()
        is_finite = not figures.get("logprob_gap/not_finite")
        agrees = is_finite and figures["logprob_gap/mean"] <= OTHER_KERNELS
        self.log_result(line, "Engine and trainer agree on log-probs" if agrees else None)

    def log_result(self, line: str, summary: str | None) -> None:
        """Writes the result of a check to `log.txt`, and reports it on the terminal.

        Args:
            summary: a short text that the terminal shows instead of `line` if the check passed.
                None prints the whole line.
        """
        if is_first():
            details.info(line)
        if summary is None:
            self.run.bars.print_line(line)
        else:
            self.passed.append(summary)

    def obstacle_to_sampling_test(self) -> str | None:
        """Returns why the engine's sampling cannot be tested and how to fix it; None if it can."""
        params = self.data.params
        if not self.is_fitting:
            return "this check does not run during validation or testing. Call Trainer.fit first"
        if self.logprob_check is None:
            return "callbacks.logprob_check=null turns it off. Enable that callback"
        if self.data.replay_files:
            return "with replay= the engine generates only for validation"
        if params.truncation is not None:
            return (
                f"it is skipped with datamodule.top_p={params.top_p:g} and"
                f" top_k={self.data.top_k}. Set them to 1 and 0"
            )
        return None

    def refuse_untested_drafts(self) -> None:
        obstacle = self.obstacle_to_sampling_test()
        if obstacle is not None and self.run.engine is not self.tested_engine:
            refuse_drafts(self.run.engine, obstacle)

    def begin_token_sample(self) -> None:
        """Starts collecting sampled tokens, if the test in `check_sampling` is due.

        It is due in a new run, and at every start of an engine with speculative decoding.
        """
        if self.logprob_check is None:
            return
        self.logprob_check.sample = None
        is_speculative = capabilities(self.run.engine).speculative_method is not None
        is_due = self.data.rollout_step == 0 or is_speculative
        if is_due and self.obstacle_to_sampling_test() is None:
            self.logprob_check.sample = TokenSample()
            self.run.generator.on_sampled = self.logprob_check.sample.add

    def check_sampling(self) -> None:
        """Tests the engine's sampled tokens if due, and prints which engine checks passed.

        All ranks must call it.
        """
        self.test_tokens()
        if self.passed:
            self.run.bars.print_line(", and ".join(self.passed) + ".")
            self.passed.clear()

    def test_tokens(self) -> None:
        """Tests whether the collected tokens were sampled from the policy's distribution.

        Does nothing if no tokens were collected. All ranks must call it.
        """
        run = self.run
        algo = self.algo
        check = self.logprob_check
        if check is None or check.sample is None or not check.sample.rows:
            return
        run.generator.on_sampled = None

        # The microbatch size is read at each call, since a retry after running out of memory lowers
        # it.
        def test() -> str | None:
            return check.check_sampling(algo.mismatch, algo, run.engine, algo.tokens_per_microbatch)

        with run.ledger.phase("logprob_check"):
            line = self.repeat("the sampling check", test)
        self.tested_engine = run.engine
        result = check.sampling_result
        if line is not None and result is not None:
            is_unbiased = math.isfinite(result.deviation) and not result.is_significant
            summary = f"{result.num_tokens:,} sampled tokens show no bias"
            self.log_result(line, summary if is_unbiased else None)
