"""Trains on the responses of a rollout step: docs/formulas.md 2 and 8."""

import hashlib
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field

import numpy as np
import torch
from torch import Tensor

from tests.reference.naive import losses
from tests.reference.naive.algorithms import ALGORITHMS, Unit, token_rewards
from tests.reference.naive.gvm import GVM
from tests.reference.naive.models import Models
from tests.reference.naive.stored_run import Response, StoredRun, by_prompt

Update = list[Unit]


@dataclass
class StepMetrics:
    loss_sum: float = 0.0
    weight_sum: float = 0.0
    # Each parameter group has one gradient norm per update.
    grad_norms: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


class Trainer:
    def __init__(self, run: StoredRun) -> None:
        self.run = run
        self.algo = run.algo
        self.models = Models(run)
        self.gvm = None
        if run.sampler.name == "GVM":
            self.gvm = GVM(run.sampler, self.models.gradient_norm)
        self.optimizers = {
            name: build_optimizer(parameters, self.algo.optimizer)
            for name, parameters in self.models.parameter_groups.items()
        }
        self.peak_lr = {"policy": self.algo.optimizer["lr"]}
        if self.algo.name == "PPO":
            self.peak_lr["critic"] = self.algo.critic_lr
        # Each parameter group has its own position in the schedule.
        self.positions = Counter()
        self.num_updates = 0

    @torch.no_grad()
    def score(self, response: Response) -> None:
        """Sets what is computed before the updates."""
        models = self.models
        response.old, _ = models.logprobs(models.policy, response)
        if self.algo.kl_coef or getattr(self.algo, "reference", None) == "initial":
            response.ref, _ = models.logprobs(models.initial, response)
        if self.algo.name == "PPO":
            response.old_values = models.values(response)
        limit = self.run.data.max_response_tokens
        response.token_rewards = token_rewards(response, self.algo, limit)

    def select(self, responses: list[Response]) -> list[Unit]:
        """Sets advantages and weights, and returns the units that train (7.4)."""
        groups = list(by_prompt(responses).values())
        units = ALGORITHMS[self.algo.name](groups, self.algo)
        for unit in units:
            for response in unit:
                response.is_selected = True
        if self.gvm:
            self.gvm.weigh(responses)
        if self.algo.name == "IterativeDPO":
            return units
        return [[x] for x in responses if x.is_selected or self.algo.rejected == "zero"]

    def train(self, responses: list[Response], step: int) -> StepMetrics:
        """Makes the updates of a rollout step, from responses that have been scored."""
        updates = self.split_into_updates(self.select(responses), step)
        cap = losses.importance_cap(responses, self.algo)
        is_warming_up = step < getattr(self.algo, "critic_warmup", 0)
        names = ["critic"] if is_warming_up else list(self.optimizers)
        if self.algo.optimizer["lr"] == "auto":
            self.read_auto_lr(step)
        metrics = StepMetrics()
        for i, update in enumerate(updates):
            self.backward(update, cap, metrics)
            norms = {name: self.clip_gradient(name) for name in names}
            if any(norms.values()) or self.follows_rounding(step, len(updates) - i):
                self.num_updates += 1
                for name in names:
                    self.optimizer_step(name)
                    metrics.grad_norms[name].append(norms[name])
        return metrics

    def split_into_updates(self, units: list[Unit], step: int) -> list[Update]:
        """Shuffles the units for each pass, keeps each prompt's together, and cuts evenly (8)."""
        updates = []
        for index in range(self.algo.passes):
            generator = seeded_generator(self.run.config["seed"], "updates", step, index)
            shuffled = [units[i] for i in generator.permutation(len(units))]
            prompts = dict.fromkeys(unit[0].prompt_id for unit in shuffled)
            ordered = [x for prompt in prompts for x in shuffled if x[0].prompt_id == prompt]
            parts = np.array_split(np.arange(len(units)), self.algo.updates)
            updates += [[ordered[i] for i in part] for part in parts if len(part)]
        return updates

    def backward(self, update: Update, cap: float | None, metrics: StepMetrics) -> None:
        """Computes the gradient of sum(w x) / D, one unit at a time (2)."""
        responses = [response for unit in update for response in unit]
        if self.algo.aggregation == "token_mean":
            divisor = sum(response.u * response.length for response in responses)
        else:
            divisor = sum(response.u for response in responses)
        for optimizer in self.optimizers.values():
            optimizer.zero_grad()
        for unit in update:
            loss = self.loss(unit, cap)
            (loss / divisor).backward()
            metrics.loss_sum += loss.item()
        metrics.weight_sum += sum(self.token_weight(x) * x.length for x in responses)

    def token_weight(self, response: Response) -> float:
        if self.algo.aggregation == "seq_mean_token_mean":
            return response.u / response.length
        if self.algo.aggregation == "fixed_length":
            return response.u / self.run.data.max_response_tokens
        return response.u

    def loss(self, unit: Unit, cap: float | None) -> Tensor:
        """Returns sum(w x) over the tokens of a unit."""
        algo = self.algo
        total = 0.0
        logps = []
        for response in unit:
            logp, distributions = self.models.logprobs(self.models.policy, response)
            logps.append(logp)
            x = losses.regularizers(logp, distributions, response, algo)
            if algo.name == "RAFT":
                x = x + losses.policy_gradient(logp, response, algo, cap)
            elif algo.name != "IterativeDPO":
                x = x + losses.clipped_surrogate(logp, response, algo, cap)
            if algo.name == "PPO":
                values = self.models.values(response)
                x = x + algo.value_coef * losses.value_loss(values, response, algo)
            total = total + self.token_weight(response) * x.sum()
        if algo.name == "IterativeDPO":
            weight = sum(response.u for response in unit)
            total = total + weight * losses.preference_loss(logps, unit, algo)
        return total

    def clip_gradient(self, name: str) -> float:
        """Clips the gradient of a parameter group, and returns its norm before that."""
        limit = self.run.config["trainer"]["gradient_clip_val"] or math.inf
        return float(torch.nn.utils.clip_grad_norm_(self.models.parameter_groups[name], limit))

    def optimizer_step(self, name: str) -> None:
        optimizer = self.optimizers[name]
        factor = lr_factor(self.positions[name], self.algo.scheduler)
        optimizer.param_groups[0]["lr"] = factor * self.peak_lr[name]
        optimizer.step()
        self.positions[name] += 1

    # --- the two decisions that are read from the run's metrics -----------------------------

    def read_auto_lr(self, step: int) -> None:
        """Takes the peak rate that `lr=auto` chose, from the rate of the step's last update."""
        logged = self.run.metrics.loc[step + 1]
        last = self.positions["policy"] + logged["updates"] - self.num_updates - 1
        self.peak_lr["policy"] = logged["lr"] / lr_factor(max(0, last), self.algo.scheduler)

    def follows_rounding(self, step: int, num_remaining: int) -> bool:
        """Returns whether the run made an update whose exact gradient is 0.

        At the initial weights the KL has no gradient, but its rounding errors may have one (8).
        """
        has_kl = self.algo.kl_coef > 0 and self.algo.kl_in == "loss"
        logged = self.run.metrics.loc[step + 1]
        return has_kl and logged["updates"] == self.num_updates + num_remaining


def build_optimizer(parameters: list[Tensor], settings: dict) -> torch.optim.Optimizer:
    optimizer_class = getattr(torch.optim, settings["_target_"].rpartition(".")[2])
    options = {key: settings[key] for key in ("betas", "weight_decay", "eps") if key in settings}
    return optimizer_class(parameters, lr=0.0, **options)


def lr_factor(position: int, scheduler: dict | None) -> float:
    """Returns the share of the peak rate after so many updates: constant, linear or cosine."""
    if scheduler is None:
        return 1.0
    warmup = scheduler["num_warmup_steps"]
    if position < warmup:
        return (position + 1) / warmup
    progress = (position - warmup) / (scheduler.get("num_training_steps", math.inf) - warmup)
    if "cosine" in scheduler["_target_"]:
        return (1 + math.cos(math.pi * progress)) / 2
    return 1 - progress


def seeded_generator(*parts: object) -> np.random.Generator:
    """Returns the random generator that rlzoo derives from a seed and a position in the run."""
    digest = hashlib.blake2b("\x1f".join(map(str, parts)).encode(), digest_size=8)
    return np.random.Generator(np.random.Philox(key=int(digest.hexdigest(), 16) // 2))
