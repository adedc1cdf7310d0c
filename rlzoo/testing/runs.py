"""Trains the algorithm under test in the tiny runs that `check_algorithm` examines.

The runs use a real Lightning Trainer, inference engine and rollout loop. Their prompts get
different numbers of responses, to expose code that assumes groups of equal size.
"""

import logging
import warnings
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from lightning import LightningModule, Trainer, seed_everything
from lightning.fabric.plugins.environments.lightning import LightningEnvironment

from rlzoo.algos import PolicyAlgorithm
from rlzoo.datamodule import RolloutDataModule
from rlzoo.launch.process_state import restored_process
from rlzoo.loop.extension import seeded_random
from rlzoo.loop.step import RolloutLoop
from rlzoo.samplers import Sampler, round_to_total
from rlzoo.testing import state
from rlzoo.types import Rollouts, Update

# The test runs train for this many rollout steps before their weights are compared.
NUM_STEPS = 5
# The resume check restarts from a checkpoint saved after this step. The number is odd, since many
# methods alternate between two kinds of steps.
SAVED_STEP = 3
# The unequal group sizes of the test runs. They add up to 24, which has many divisors. So a reshape
# that wrongly assumes equal groups usually does not crash, and the checks can explain the mistake.
GROUP_SIZES = (7, 3, 5, 4, 2, 3)
# Adam's usual epsilon of 1e-8 would magnify rounding errors and hide the scale of the gradient, so
# a larger one is used.
ADAM_EPS = 1e-3
QUESTIONS = {"data": "arithmetic", "num_train": len(GROUP_SIZES), "num_val": 1, "levels": [1, 2]}


class UnequalGroups(Sampler):
    """A sampler with unequal group sizes, which it assigns in the order of the prompt ids.

    So a prompt keeps its size if every step has the same prompts, as with the default data.
    """

    def __init__(self, sizes: Sequence[int]) -> None:
        self.sizes = sizes

    def allocate(self, prompt_ids: Sequence[str], total: int, round_: int = 0) -> list[int]:
        places = np.argsort(np.argsort(prompt_ids))
        return round_to_total(np.resize(self.sizes, len(prompt_ids))[places], total)


def arbitrary_reward(completions: list[Any], **columns: Any) -> list[float]:
    """Gives rewards so that any policy gets all-correct, all-wrong and mixed groups.

    The all-correct and all-wrong groups come from the `family` column of the default data.
    """
    rewards = []
    families = columns.get("family", [None] * len(completions))
    # A parameter named `answer` would make rlzoo refuse data without answers.
    answers = columns["answer"]
    for text, reference, family in zip(map(str, completions), answers, families, strict=True):
        is_lucky = zlib.crc32(text.encode()) % 3 == 0
        is_correct = f"\\boxed{{{reference}}}" in text or is_lucky
        rewards.append({"equations": 1.0, "remainders": 0.0}.get(family, float(is_correct)))
    return rewards


vars(arbitrary_reward)["gives_verdicts"] = True


@dataclass(frozen=True)
class Subject:
    """The class under test, with the arguments of its constructor and of the data module.

    Each run gets copies of the arguments, since training changes objects such as a model.
    """

    cls: type[PolicyAlgorithm]
    arguments: Mapping[str, Any]
    datamodule: Mapping[str, Any]

    def build(self) -> PolicyAlgorithm:
        seed_everything(0, verbose=False)
        arguments = state.copy_values(self.arguments)
        algo = self.cls(arguments.pop("policy", "tiny"), **arguments)
        algo.warn_once.stops_at_mistakes = False
        return algo

    def build_data(self, algo: PolicyAlgorithm) -> RolloutDataModule:
        added = max(0, algo.smallest_group - min(GROUP_SIZES))
        sizes = [size + added for size in GROUP_SIZES]
        settings: dict[str, Any] = {
            "sampler": UnequalGroups(sizes),
            "reward": arbitrary_reward,
            "engine": "transformers",
            "prompts_per_epoch": len(sizes),
            "responses_per_prompt": sum(sizes) // len(sizes),
            "max_response_tokens": 20,  # This is short enough to truncate some responses.
            "temperature": 1.5,  # This is high enough that the responses of a group differ.
        }
        for name in {"temperature", "max_response_tokens"} - algo.from_data:
            settings[name] = getattr(algo, name)
        if "data" not in self.datamodule:
            settings |= QUESTIONS
        settings |= state.copy_values(self.datamodule)
        per_epoch = settings["prompts_per_epoch"] * settings["responses_per_prompt"]
        return RolloutDataModule(**{"responses_per_step": per_epoch} | settings)


def checksum(weights: state.Weights) -> int:
    tensors = (tensor for model in weights.values() for tensor in model.values())
    return hash(tuple(map(state.plain, tensors)))


class Probed(Exception):
    """Ends a test run after its final checks, because those checks modify the algorithm."""


class CheckedLoop(RolloutLoop):
    """A training loop that records weights and state, for the checks to compare between runs.

    Args:
        save_to: the file to which a checkpoint is saved after `SAVED_STEP`.
        probe: a function that is called with the responses of one extra step, which does not train.
        tokens_per_microbatch: overrides the algorithm's setting of that name.

    Attributes:
        initial_weights, final_weights, final_attributes: the weights before the first step, and the
            weights and the algorithm's attributes after the last one.
        has_random_steps, has_random_updates: whether the hooks of a rollout step, or those of an
            update, have used a global random generator. Each update gets its own seed.
        set_by_extension: the attributes that the latest `extend_rollouts` has changed.
        has_advantages: whether any response had a mean advantage other than 0. Under a loss without
            advantages, any response that got a training pass counts.
        checksums: a checksum of all weights after each step.
    """

    def __init__(
        self,
        save_to: Path | None = None,
        probe: Callable[[CheckedLoop, Rollouts], None] | None = None,
        tokens_per_microbatch: int | None = None,
    ) -> None:
        super().__init__()
        self.save_to = save_to
        self.probe = probe
        self.tokens_per_microbatch = tokens_per_microbatch
        self.has_random_steps = False
        self.has_random_updates = False
        self.set_by_extension: list[str] = []
        self.has_advantages = False
        self.checksums: list[int] = []
        self._seeded_update = ExitStack()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if self.tokens_per_microbatch:
            self.algo.tokens_per_microbatch = self.tokens_per_microbatch
        for group in trainer.optimizers[0].param_groups:
            if isinstance(group.get("eps"), float):
                group["eps"] = ADAM_EPS
        self.initial_weights = state.copy_weights(self.algo)

    def next_rollouts(self) -> Rollouts:
        if not self.algo.extends_rollouts:
            return super().next_rollouts()
        before = state.comparable_attributes(self.algo)
        rollouts = super().next_rollouts()
        self.set_by_extension = state.differing_attributes(
            before, state.comparable_attributes(self.algo)
        )
        return rollouts

    def prepare(self, rollouts: Rollouts) -> list[Update]:
        if self.probe is not None and rollouts.rollout_step == NUM_STEPS:
            self.probe(self, rollouts)
            raise Probed
        before = state.global_random_state()
        updates = super().prepare(rollouts)
        self.has_random_steps |= state.global_random_state() != before
        self.has_advantages |= rollouts.advantages is not None and bool(rollouts.advantages.any())
        return updates

    def on_train_batch_start(self, *args: Any) -> None:
        super().on_train_batch_start(*args)
        self._seeded_update.enter_context(seeded_random(self.algo.global_step))
        self._random_state = state.global_random_state()

    def on_train_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self.has_random_updates |= state.global_random_state() != self._random_state
        self._seeded_update.close()
        super().on_train_batch_end(*args, **kwargs)

    def clean_up(self) -> None:
        self._seeded_update.close()
        super().clean_up()

    def save_and_stop(self, trainer: Trainer) -> None:
        """Records the weights, saves a checkpoint if one is due, and ends a finished run.

        This happens at the point where `rlzoo run` saves its checkpoints.
        """
        if self.save_to is not None and self.data.rollout_step == SAVED_STEP:
            trainer.save_checkpoint(self.save_to, weights_only=False)
        if self.data.rollout_step <= NUM_STEPS:
            self.final_weights = state.copy_weights(self.algo)
            self.checksums.append(checksum(self.final_weights))
            self.final_attributes = state.comparable_attributes(self.algo)
        if self.probe is None and self.data.rollout_step == NUM_STEPS:
            self.run.ended_by = "the check"

    def fit(
        self,
        subject: Subject,
        algo: PolicyAlgorithm,
        folder: Path,
        ckpt_path: Path | None = None,
        **trainer_arguments: Any,
    ) -> None:
        trainer = Trainer(
            accelerator="cpu",
            # Every test run gets the same `max_epochs`, since a learning rate schedule may read it.
            max_epochs=NUM_STEPS + 1,
            callbacks=[self],
            # This keeps Lightning from using SLURM's settings if the check runs inside a SLURM job.
            plugins=[LightningEnvironment()],
            default_root_dir=folder,
            limit_val_batches=0,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            **trainer_arguments,
        )
        with suppress(Probed):
            trainer.fit(algo, datamodule=subject.build_data(algo), ckpt_path=ckpt_path)


@contextmanager
def quiet_process() -> Iterator[None]:
    """Silences the logs and warnings of the runs, and restores the process's state afterwards."""
    disabled = logging.root.manager.disable
    with restored_process(), torch.enable_grad():
        torch.set_num_threads(1)
        warnings.simplefilter("ignore")
        transformers.utils.logging.disable_progress_bar()
        logging.disable(logging.WARNING)
        try:
            yield
        finally:
            logging.disable(disabled)
