"""Repeats a stored run from its initial weights, and measures how far the run differs.

The reference never takes over the run's weights, so errors add up over the steps.
"""

import math
import re
from pathlib import Path
from statistics import fmean

import torch

from tests.reference.naive.gvm import are_valid_budgets
from tests.reference.naive.models import load_model
from tests.reference.naive.stored_run import Response, StoredRun, by_prompt, included
from tests.reference.naive.training import StepMetrics, Trainer

LIMITS = {
    # The distance of the exported weights is divided by the distance that training moved them.
    "weights": 2e-3,
    # Gradient norms are compared too, since Adam hides a wrong scale.
    "grad_norm": 2e-3,
    "loss": 1e-3,
    "lr": 1e-4,
    "advantage": 2e-3,
    # The engine's mean log-prob difference shows whether it sampled from these weights.
    "engine": 1e-3,
    "estimates": 2e-3,
    # The other entries count mismatches.
    "budgets": 0,
    "groups": 0,
    "pairs": 0,
    "updates": 0,
    "verdicts": 0,
}
ONE_BOXED_INTEGER = re.compile(r"[^\\]*\\boxed\{(-?[1-9]\d*)\}<.*>")


class Comparison:
    """Holds the largest difference of each kind in `errors`, up to the first step that fails."""

    def __init__(self, folder: Path) -> None:
        self.run = StoredRun(folder)
        self.trainer = Trainer(self.run)
        self.errors = dict.fromkeys(LIMITS, 0.0)
        self.unspent_budgets: dict[str, int] = {}
        for step in range(self.run.num_steps):
            self.repeat_step(step)
            if self.failures:
                return
        self.compare_weights()

    @property
    def failures(self) -> dict[str, float]:
        return {name: error for name, error in self.errors.items() if error > LIMITS[name]}

    def repeat_step(self, step: int) -> None:
        gvm = self.trainer.gvm
        if gvm and step in self.run.budgets:
            if self.run.sampler.pilots:
                gvm.observe(self.run.responses("pilots", step), step)
            self.compare_budgets(step)
        responses = self.run.responses("step", step)
        self.compare_groups(responses)
        self.compare_verdicts(responses)
        if gvm and not self.run.sampler.pilots:
            gvm.observe(responses, step)
        gaps = []
        for response in included(responses):
            self.trainer.score(response)
            gaps += (response.old - response.engine)[response.ages == 0].abs().tolist()
        self.compare("engine", 0, fmean(gaps or [0]))
        metrics = self.trainer.train(included(responses), step)
        self.compare_advantages(responses)
        self.compare_metrics(metrics, step)

    def compare(self, name: str, expected: float, actual: float, floor: float = 1.0) -> None:
        """Records a difference relative to the expected value, or to `floor` if that is larger."""
        error = float(abs(expected - actual) / max(abs(expected), floor))
        self.errors[name] = max(self.errors[name], math.inf if math.isnan(error) else error)

    def compare_budgets(self, step: int) -> None:
        table = self.run.budgets[step]
        estimates = self.trainer.gvm.estimates(table.prompt_id.tolist())
        for column, values in estimates._asdict().items():
            # Until a response has been observed, the table has no lengths.
            for expected, actual in zip(values, table.get(column, [1] * len(table)), strict=True):
                self.compare("estimates", expected, actual, floor=0.01)
        total = len(table) * self.run.data.responses_per_prompt
        budgets = table.budget.to_numpy()
        self.errors["budgets"] += not are_valid_budgets(budgets, estimates, self.run.sampler, total)
        self.errors["groups"] += any(self.unspent_budgets.values())
        self.unspent_budgets = dict(zip(table.prompt_id, table.budget, strict=True))

    def compare_groups(self, responses: list[Response]) -> None:
        for prompt, group in by_prompt(responses).items():
            size = self.run.data.responses_per_prompt
            if self.trainer.gvm:
                size = self.unspent_budgets.pop(prompt, 0)
            self.errors["groups"] += len(group) != size

    def compare_verdicts(self, responses: list[Response]) -> None:
        """Checks the verdicts that are beyond doubt, which shows that each is in the right row."""
        for response in responses:
            row = response.row
            if row["truncated"] and self.run.config["reward"]["truncated"] == "wrong":
                self.errors["verdicts"] += response.is_correct
            elif box := ONE_BOXED_INTEGER.fullmatch(row["response"]):
                self.errors["verdicts"] += response.is_correct != (box[1] == row["answer"])

    def compare_advantages(self, responses: list[Response]) -> None:
        for response in responses:
            stored = response.row["advantage"]
            if self.run.algo.name == "IterativeDPO":
                # The file marks the responses of pairs with NaN.
                self.errors["pairs"] += response.is_selected != math.isnan(stored)
            else:
                self.compare("advantage", response.u * float(response.advantages.mean()), stored)

    def compare_metrics(self, metrics: StepMetrics, step: int) -> None:
        logged = self.run.metrics.loc[step + 1]
        self.errors["updates"] += int(logged["updates"]) != self.trainer.num_updates
        for name, norms in metrics.grad_norms.items():
            column = "grad_norm" if name == "policy" else f"grad_norm/{name}"
            self.compare("grad_norm", fmean(norms), logged.get(column, math.nan), floor=0.01)
        if "policy" in metrics.grad_norms:
            lr = self.trainer.optimizers["policy"].param_groups[0]["lr"]
            self.compare("lr", lr, logged.get("lr", math.nan), floor=1e-12)
            loss = metrics.loss_sum / metrics.weight_sum
            self.compare("loss", loss, logged.get("loss", math.nan))

    @torch.no_grad()
    def compare_weights(self) -> None:
        models = self.trainer.models
        exported = load_model(self.run.folder / "policy").state_dict()
        apart = moved = size = 0.0
        for name, initial in models.initial.named_parameters():
            expected = models.merged_weight(name).double()
            apart = math.hypot(apart, (expected - exported[name]).norm())
            moved = math.hypot(moved, (expected - initial).norm())
            size = math.hypot(size, initial.norm())
        # float32 cannot resolve a move that is far smaller than the weights.
        self.compare("weights", 0, apart, floor=max(moved, 3e-5 * size))
