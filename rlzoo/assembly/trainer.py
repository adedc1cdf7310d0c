"""Completes a `RolloutDataModule` for the algorithm and the Trainer that it is used with."""

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from omegaconf import DictConfig
from transformers import PreTrainedTokenizerBase

from rlzoo.assembly.components import Choices, build, build_engine, component_config
from rlzoo.assembly.rewards import as_reward, reward_by_source
from rlzoo.config.source_nodes import all_reward_parts, reward_nodes
from rlzoo.data.environment import make_environment
from rlzoo.data.sizes import DataSize, Sizes, fit_sizes, measure_prompts
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.memory.fitting import explain
from rlzoo.memory.forecast import DoesNotFit, Forecast, check_memory, fit_engine
from rlzoo.memory.workload import Generation, Workload, trainer_hardware
from rlzoo.models.defaults import model_defaults
from rlzoo.models.loading import load_config, longest_sequence
from rlzoo.models.paths import SHAPE
from rlzoo.models.policy import eos_token_ids, load_tokenizer

log = logging.getLogger(__name__)

LOAD_POLICY = {"_target_": "rlzoo.models.policy.load_policy", "_partial_": True}
IN_PYTHON = (  # where the settings go that a message about memory names
    "In a program, the algorithm takes lora= and tokens_per_microbatch=, its model the other"
    " model.* settings as partial(load_policy, MODEL, dtype=...), and the Trainer the strategy."
)


class Model(NamedTuple):
    """The model whose tokenizer, limits and inference engine a data module uses."""

    path: str
    trust_remote_code: bool


def find_model(algo: Any, model: str | os.PathLike[str] | None, trust_remote_code: bool) -> Model:
    """The model that the data module names, or else that of the algorithm."""
    source = algo.policy_source
    path = source.find_path() if model is None else os.fspath(model)
    return Model(path, trust_remote_code or source.options.get("trust_remote_code", False))


class Assembly:
    """Builds the components of a data module that are named, in the order of their dependence:
    tokenizer, sizes, prompts, memory, engine.

    Args:
        data: the data module, with its Trainer.
        choices, settings: its arguments for the components.
    """

    def __init__(
        self, data: Any, choices: Choices, settings: Mapping[str, Any], model: Model
    ) -> None:
        self.choices = choices
        self.model = model
        self.folder = TemporaryDirectory(prefix="rlzoo-data-")  # with the program's rows
        self.data_size: DataSize | None = None
        self.defaults = model_defaults(model.path)
        self.given_sizes = {name: getattr(data, name) for name in Sizes._fields}
        context = self.context(data)
        trained = data.trainer.lightning_module.policy_origin.get("template")
        self.cfg = component_config(choices, settings, context, Path(self.folder.name), trained)

    @property
    def largest_sizes(self) -> Sizes:
        """The sizes that are given, and the model's defaults for the others."""
        given = self.given_sizes
        return Sizes(*(given[name] or getattr(self.defaults, name) for name in Sizes._fields))

    def context(self, data: Any) -> dict[str, Any]:
        """What the files of conf/ refer to."""
        trainer = data.trainer
        hardware = trainer_hardware(trainer)
        sizes = self.largest_sizes
        options = trainer.lightning_module.policy_source.options
        return {
            "model": LOAD_POLICY | self.model._asdict(),
            "init_from": options.get("init_from"),
            "trainer": {
                "accelerator": hardware.accelerator,
                "devices": hardware.devices,
                "precision": hardware.precision,
            },
            "datamodule": sizes._asdict() | {"val_responses": data.val_responses},
            # Lightning validates after each epoch, so by default on no more responses than it has.
            "limits": {"max_responses": sizes.prompts_per_epoch * data.responses_per_prompt},
            "run_dir": trainer.default_root_dir,  # for the log of the engine
            "seed": data.seed,
            "num_threads": None,
        }

    def load_tokenizer(self, tokenizer: Any) -> PreTrainedTokenizerBase:
        """The tokenizer with the model's limits, from a path, a loaded one, or the model."""
        if isinstance(tokenizer, PreTrainedTokenizerBase):
            folder = Path(self.folder.name) / "tokenizer"
            tokenizer.save_pretrained(folder)
            tokenizer = folder
        path = None if tokenizer is None else os.fspath(tokenizer)
        return load_tokenizer(self.model.path, self.model.trust_remote_code, path)

    def check_same_tokenizer(
        self, model: Model, given: Any, tokenizer: PreTrainedTokenizerBase
    ) -> None:
        """Raises a UserError if a later algorithm has a model that the prompts and the engine do
        not fit. A model that was trained from the first one does fit."""
        if model.path == self.model.path:
            return
        configs = [load_config(*each).get_text_config() for each in (model, self.model)]
        shapes = [[getattr(config, key, None) for key in SHAPE] for config in configs]
        vocabulary = tokenizer.get_vocab()
        has_same_tokens = given is not None or load_tokenizer(*model).get_vocab() == vocabulary
        if shapes[0] != shapes[1] or not has_same_tokens:
            raise UserError(
                f"This RolloutDataModule was built for the model {self.model.path}, but the"
                f" algorithm has {model.path}. Create a new RolloutDataModule for it."
            )

    def build_source(self) -> PromptSource:
        source: PromptSource = self.choices.data if self.cfg.data is None else build(self.cfg.data)
        return source

    def choose_sizes(self, data: Any) -> Sizes:
        """The given sizes, and for the others the model's defaults or what data and model allow."""
        sizes = self.largest_sizes
        automatic = [name for name, value in self.given_sizes.items() if value is None]
        if not automatic:
            return sizes
        drop_overlap = data.on_overlap == "drop"
        self.data_size = measure_prompts(
            self.build_source(), data.tokenizer, sizes.max_prompt_tokens, drop_overlap
        )
        config = load_config(self.model.path, self.model.trust_remote_code)
        group = data.responses_per_prompt
        fitted = fit_sizes(sizes, automatic, group, longest_sequence(config), self.data_size)
        if fitted != sizes:
            changed = (f"{name}={x}" for name, x in fitted._asdict().items() if name in automatic)
            log.info(f"Set to fit the data and the model: {', '.join(changed)}.")
        self.cfg.datamodule.update(fitted._asdict())
        return fitted

    def fit_memory(self, data: Any, algo: Any) -> Forecast:
        """Sets what is "auto" in the engine's settings and the policy's gradient checkpointing.

        Raises:
            UserError: the run does not fit. A function's policy is not refused if `model=` names
                it, since its adapters and its precision are then unknown.
        """
        source = algo.policy_source
        generation = Generation(
            responses_per_step=data.responses_per_step,
            val_responses=data.val_responses,
            engine=self.cfg.engine,
            reward=all_reward_parts(self.cfg),
            has_pilots=bool(data.sampler.pilots),
            prefetch=data.prefetch,
            partial_rollout_tokens=data.partial_rollout_tokens,
            offload_trainer=data.offload_trainer,
        )
        workload = Workload(
            algo=algo,
            policy_options=source.options,
            hardware=trainer_hardware(data.trainer),
            max_prompt_tokens=data.max_prompt_tokens,
            max_response_tokens=data.max_response_tokens,
            generation=generation,
        )
        forecast = fit_engine(workload, *self.model, self.data_size)
        if source.path is not None:
            try:
                check_memory(forecast)
            except DoesNotFit as error:
                raise UserError(f"{explain(error)} {IN_PYTHON}") from None
        if source.options.get("gradient_checkpointing") == "auto":
            source.set_option("gradient_checkpointing", forecast.inputs.setting.recompute)
        return forecast

    def build_sampler(self) -> Any:
        return build(self.cfg.sampler)

    def build_reward(self) -> Any:
        default = as_reward(self.choices.reward if self.cfg.reward is None else self.cfg.reward)
        return reward_by_source(default, reward_nodes(self.cfg))

    def build_environment(self, source: PromptSource, tokenizer: PreTrainedTokenizerBase) -> Any:
        """The tools of the policy, which are also added to the prompts of the source."""
        stop_ids = eos_token_ids(self.model.path, tokenizer)
        if "environment" in self.choices.built():
            self.choices.environment.prepare(source.template, tokenizer, stop_ids)
            return self.choices.environment
        return make_environment(self.cfg.get("environment"), [source], tokenizer, stop_ids)

    def build_engine(self, algo: Any, tokenizer: PreTrainedTokenizerBase) -> Any:
        node: DictConfig | None = self.cfg.engine
        if node is None:
            return self.choices.engine
        stop_ids = eos_token_ids(self.model.path, tokenizer)
        policy = algo.policy_source.engine_factory
        return build_engine(node, policy, stop_ids, tokenizer.pad_token_id)
