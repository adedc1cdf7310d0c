"""Runs a training run's start-up checks for `plan=`, without loading the model.

Only checks that need no more than the settings, the model's configuration and local data files are
run. A plan may be for another machine, so no check requires a GPU, vLLM or DeepSpeed. peft is
needed only for `model.lora.target_modules=null`.
"""

import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from omegaconf import DictConfig
from transformers import PreTrainedModel

from rlzoo.callbacks.checkpoint import refuse_asynchronous
from rlzoo.cli.plan_data import has_local_data
from rlzoo.config.assembly.length_limits import check_default_limits
from rlzoo.config.assembly.parts import build_reward
from rlzoo.config.assembly.resolve import Resolved
from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.source_nodes import all_reward_parts
from rlzoo.data.environment import Environment
from rlzoo.data.sizes import Sizes, fit_steps
from rlzoo.data.templates import PromptTemplate
from rlzoo.datamodule import RolloutDataModule
from rlzoo.engines.base import Engine
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.vllm.arguments import check_tensor_parallel
from rlzoo.engines.vllm.base import VLLMBase, check_temperature
from rlzoo.errors import UserError
from rlzoo.launch.inputs import check_data
from rlzoo.launch.preflight import check_schedule, check_supervised_replay
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.limits import Limits, allocation_steps
from rlzoo.loop.checks.parts import part_checks
from rlzoo.loop.checks.trainer_checks import check_lora_stage
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.memory.workload import configured_hardware
from rlzoo.models.loading import TokenLimits, check_length, longest_sequence
from rlzoo.models.lora.adapters import check_lora_targets
from rlzoo.models.paths import model_directory
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler
from rlzoo.types import Prompt
from rlzoo.utils.server_split import check_one_machine, configured_split
from rlzoo.utils.targets import build, is_kind, target_of

# `plan=true` may instantiate the rewards from these modules, because their constructors load
# nothing.
PLAIN_REWARDS = ("rlzoo.rewards.math.", "rlzoo.rewards.parts.")
# conf/trainer/slurm.yaml reads these settings of the trainer from SLURM's variables.
SLURM_SIZES = {
    "devices": ("SLURM_NTASKS_PER_NODE", "GPUS_PER_NODE"),
    "num_nodes": ("SLURM_NNODES", "NODES"),
}


class NoPrompts:
    """An empty prompt source, used to build a DataModule without loading data."""

    template = PromptTemplate()

    def load(self, split: str) -> list[Prompt]:
        return []


class PlanChecks:
    """Collects the errors that would stop a run at start-up, and lists the skipped checks.

    Args:
        model: the policy, on the meta device.
        has_vllm: whether engine=auto is vLLM.
        automatic: the names of the data module's sizes that the user has not set, and that the run
            adapts to its data.

    Attributes:
        refusals: the error messages with which the run would stop.
        unchecked: what could not be checked, because it needs the tokenizer, the data or a
            component that a plan does not build.
    """

    def __init__(
        self, resolved: Resolved, model: PreTrainedModel, has_vllm: bool, automatic: Collection[str]
    ) -> None:
        self.cfg = resolved.settings
        self.with_references = resolved.with_references
        self.algo = resolved.algo
        self.data_size = resolved.data_size
        self.model = model
        self.automatic = automatic
        self.engine = self.cfg.get("engine") or {}
        # engine=auto holds the settings of both engines.
        if "vllm" in self.engine and "transformers" in self.engine:
            self.engine = self.engine["vllm" if has_vllm else "transformers"]
        self.sampler = resolved.sampler
        self.refusals: list[str] = []
        self.unchecked = [
            "the tokenizer and its chat template",
            "the number and lengths of prompts",
        ]

    def run(self) -> None:
        self.check_inputs()
        self.check_trainer()
        if is_supervised(self.cfg):
            self.check_supervised()
        else:
            self.check_engine()
            self.check_parts()

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Catches a UserError in the block and adds its message to `refusals`."""
        try:
            yield
        except UserError as error:
            self.refusals.append(str(error))

    def check_inputs(self) -> None:
        cfg = self.cfg
        if has_local_data(cfg):
            with self.collecting():
                check_data(cfg)
                # Measuring needs the tokenizer, and a resumed run keeps its prompts.
                is_local = Path(model_directory(cfg.model.path)).is_dir()
                if is_local and not (cfg.get("ckpt_path") or cfg.get("environment")):
                    check_default_limits(self.with_references)
        else:
            self.unchecked.append("the dataset rows")
        if suites := cfg.get("eval"):
            self.unchecked.append(f"the questions of {', '.join(suites)}")
        self.unchecked += [key for key in ("environment", "init_from", "ckpt_path") if cfg.get(key)]
        if self.algo.teachers is not None:
            self.unchecked.append("the teacher's vocabulary")

    def check_trainer(self) -> None:
        cfg = self.cfg
        with self.collecting():
            check_schedule(cfg, updates_per_step(self.algo), self.sampler)
        if cfg.model.get("lora") is not None:
            with self.collecting():
                lora = check_lora_targets(cfg.model.lora, self.model)
                check_lora_stage(cfg.strategy.get("stage"), lora)
        hardware = configured_hardware(cfg)
        if hardware.saves_asynchronously and hardware.sharding != "ddp":
            with self.collecting():
                refuse_asynchronous(target_of(cfg.strategy).__name__)

    def check_supervised(self) -> None:
        with self.collecting():
            check_supervised_replay(self.cfg)
        with self.collecting():
            updates = self.cfg.datamodule.updates_per_step
            data = SFTDataModule(NoPrompts(), load_tokenizer("tiny"), updates_per_step=updates)
            data.check_limits(Limits(**self.cfg.limits), self.cfg.trainer.get("max_epochs"))

    def check_engine(self) -> None:
        data = self.cfg.datamodule
        engine = self.engine
        limits = TokenLimits(self.cfg.model.path, None, longest_sequence(self.model.config))
        if not is_kind(target_of(engine), VLLMBase):
            longest = self.data_size.longest if self.data_size else None
            if longest or data.max_response_tokens >= (limits.longest or 0):
                with self.collecting():
                    check_length(limits, data.max_prompt_tokens, data.max_response_tokens, longest)
            return
        with self.collecting():
            check_length(limits, engine["max_prompt_tokens"], engine["max_response_tokens"])
        with self.collecting():
            size = engine.get("tensor_parallel") or 1
            check_tensor_parallel(self.model.config, size, engine.get("processes"))
        with self.collecting():
            check_temperature(highest_temperature(self.cfg))
        if split := configured_split(engine):
            with self.collecting():
                check_one_machine(split, self.cfg.trainer.num_nodes)
        self.unchecked.append("vLLM's support for the model")
        self.unchecked += [f"engine.{key}" for key in ("options", "addresses") if engine.get(key)]

    def check_parts(self) -> None:
        data = None
        if target_of(self.cfg.datamodule) is RolloutDataModule:
            with self.collecting():
                data = self.data_module()
        if data is None:
            self.unchecked.append(
                "whether the algorithm, sampler, reward and engine are compatible"
            )
            return
        with self.collecting():
            data.reward = self.plain_reward()
        for check in part_checks(self.algo, data, Limits(**self.cfg.limits)):
            with self.collecting():
                check()

    def data_module(self) -> RolloutDataModule:
        """Builds the run's data module, without prompts.

        The checks only ask what the engine supports and whether there is an environment. So the
        data module gets descriptions of the two instead of real objects.
        """
        cfg = self.cfg
        # If `resolve` could not construct the sampler, building it raises the reason.
        sampler: Sampler = self.sampler or build(cfg.sampler)
        arguments = to_container(cfg.datamodule, resolve=True)
        del arguments["_target_"]
        arguments["prefetch"] = cfg.pipeline == "one_step"
        if self.data_size is None:
            sizes = Sizes(*(arguments[name] for name in Sizes._fields))
            steps = allocation_steps(sampler, arguments.get("refresh_every"))
            group = arguments["responses_per_prompt"]
            sizes = fit_steps(sizes, self.automatic, group, sizes.prompts_per_epoch, steps)
            arguments |= sizes._asdict()
        data = RolloutDataModule(NoPrompts(), load_tokenizer("tiny"), sampler, **arguments)
        engine = capabilities(target_of(self.engine))
        if not engine.runs_in_own_process:
            engine = engine._replace(tensor_parallel=self.engine.get("tensor_parallel", 1))
        data.engine = cast(Engine, engine)
        data.environment = cast(Environment | None, cfg.get("environment"))
        return data

    def plain_reward(self) -> WeightedReward | None:
        """Builds the reward, or returns None if that might be costly or fail on this machine.

        A part outside PLAIN_REWARDS may load a model, or need an API key or a sandbox.
        """
        node = all_reward_parts(self.cfg)
        parts = (node.get("parts") or {"": node}).values() if node else ()
        if all(is_plain_reward(part) for part in parts if part):
            return build_reward(self.cfg)
        self.unchecked.append("the reward")
        return None


def require_job_size(cfg: DictConfig) -> None:
    """Raises a UserError if `trainer=slurm` finds no job from which to read its GPUs and nodes."""
    unresolved = to_container(cfg.trainer, resolve=False)
    missing = [
        f"trainer.{key}={placeholder}"
        for key, (variable, placeholder) in SLURM_SIZES.items()
        if variable in str(unresolved[key]) and variable not in os.environ
    ]
    if missing:
        raise UserError(
            "trainer=slurm reads the number of GPUs and nodes from SLURM, but this dry run isn't"
            f" part of the job. Add {' and '.join(missing)}, with the values that you will request."
        )


def highest_temperature(cfg: DictConfig) -> float:
    """Returns the highest sampling temperature used in training, validation or a benchmark."""
    temperatures = [cfg.datamodule.temperature, cfg.datamodule.get("val_temperature")]
    temperatures += [
        suite.get("temperature") for suite in (cfg.get("eval") or {}).values() if suite
    ]
    return float(max(filter(None, temperatures)))


def is_plain_reward(part: DictConfig) -> bool:
    """Returns whether a reward is in PLAIN_REWARDS, or inherits its constructor from there."""
    if str(part.get("_target_")).startswith(PLAIN_REWARDS):
        return True
    for base in getattr(target_of(part), "__mro__", ()):
        if f"{base.__module__}.".startswith(PLAIN_REWARDS):
            return True
        if {"__init__", "__post_init__"} & vars(base).keys():
            return False
    return False
