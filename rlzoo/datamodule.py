"""The data module: builds its components from names or objects, and hands out the batches."""

import logging
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Generator, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, cast

import lightning
from torch import nn
from transformers import PreTrainedTokenizerBase

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.pretrained import save_plain_policy
from rlzoo.config.assembly.arguments import (
    attribute_parameters,
    check_arguments,
    check_not_described,
    plain_arguments,
    take_dotted_arguments,
)
from rlzoo.config.assembly.build_inputs import Given
from rlzoo.config.assembly.memory import use_forecast
from rlzoo.config.assembly.parts import build_parts, build_tokenizer
from rlzoo.config.assembly.resolve import Resolved, resolve
from rlzoo.config.assembly.resumed import keep_recorded_settings, recorded_settings
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.assembly.trainer import (
    Model,
    advice_in_python,
    check_same_tokenizer,
    find_model,
    fit_checkpoint,
    resolve_again,
    run_settings,
    tokenizer_path,
)
from rlzoo.config.choices import is_source, mixed_sources
from rlzoo.config.components import Choices, check_component_settings, component_config
from rlzoo.config.origins import record_keys
from rlzoo.config.repeated import check_repeated_arguments
from rlzoo.data.order import PromptOrder
from rlzoo.data.overlap import OnOverlap
from rlzoo.data.rollout_files import rollout_files
from rlzoo.data.sizes import Sizes, fit_steps
from rlzoo.data.targets import EndOfTurn
from rlzoo.declarations import Effect
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits, allocation_steps
from rlzoo.loop.checks.parts import check_parts
from rlzoo.loop.plain.run import wrap_plain_run
from rlzoo.memory.workload import Trainee, trainer_hardware
from rlzoo.models.from_checkpoint import loading_safely
from rlzoo.models.lora.notices import warn_of_missing_tokenizer
from rlzoo.records import local
from rlzoo.rewards.calling import close
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.data import RolloutData
from rlzoo.rollouts.fixed_settings import read_fixed_settings
from rlzoo.rollouts.loader import UpdateLoader, placeholder_loader
from rlzoo.rollouts.plain.checks import check_has_trainer, check_is_model, check_same_sampler
from rlzoo.rollouts.plain.connection import PlainConnection, is_plain_module
from rlzoo.rollouts.plain.training import PlainTraining, hardware_of
from rlzoo.rollouts.stream import RolloutStream
from rlzoo.samplers.base import Sampler, Uniform, callback_sampler
from rlzoo.types import Rollouts, Update
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.introspection import ClassSignature
from rlzoo.utils.network import has_remote_host
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.rng import default_seed
from rlzoo.utils.values import (
    AtLeast0,
    AtLeast1,
    NonNegative,
    PathText,
    Positive,
    Seed,
    ShareAbove0,
    Text,
)

log = logging.getLogger(__name__)

# The default batch sizes and length limits when the user passes prompts, tokenizer and sampler as
# objects. The data module then has no model to take defaults from.
SIZES_WITHOUT_MODEL = Sizes(
    prompts_per_epoch=128, responses_per_step=256, max_prompt_tokens=256, max_response_tokens=128
)


@default_hooks
class RolloutDataModule(RolloutData):
    """Prompts, the inference engine that answers them, and the reward that scores the answers.

        data = RolloutDataModule("questions.jsonl", reward="math", max_response_tokens=256)
        trainer.fit(GRPO("HuggingFaceTB/SmolLM2-135M-Instruct"), datamodule=data)

    It also works without rlzoo's algorithms. Iterate over `data.rollouts(policy)` in a PyTorch
    loop, or fit any LightningModule that has a `policy` attribute (docs/own_training.md).

    Tokenizer, prompts and engine are built in `setup`, for the policy's model. Sizes left at
    None then get the model's defaults (`rlzoo.models.defaults`), or smaller values if the data has
    few prompts or the model has a short context. After `setup`, changing `temperature`, `top_p`,
    `top_k`, `stop`, `max_response_tokens` or `prompts_per_epoch` causes an error at the next
    rollout step or validation.

    An epoch has `prompts_per_epoch` prompts, not the whole dataset. A prompt's budget is its number
    of rollouts. The budgets of an epoch sum to `prompts_per_epoch * responses_per_prompt`, so every
    epoch has the same number of rollout steps. The order of prompts is seeded. Prompts are sampled
    for as many steps as the sampler plans at once, by default an epoch. If too few remain at the
    end of a pass over the data, they are left out of that pass.

    Args:
        data: a file, a name on the Hugging Face hub or of conf/data; a `datasets.Dataset`, a
            DataFrame, a list of dicts or of prompts; or a `PromptSource`. A list or dict of these,
            or of `rlzoo.Source`, is a dataset mixture (docs/data.md).
        tokenizer: a loaded tokenizer, a directory or a hub name; None uses the model's.
        sampler: sets how many responses each prompt gets; an object, its class or a name of
            conf/sampler. A sampler among the Trainer's callbacks replaces it. None gives all
            prompts the same number.
        reward: a name of conf/reward, a function, a reward model, or a list of these whose rewards
            are added up. None is "math", unless the data or the environment has its own reward.
        engine: "auto", "vllm", "transformers", another name of conf/engine, or an `Engine`.
        template: how a question becomes a prompt: a name of conf/data/template, or a dict of its
            settings, such as `{"system": "Be brief."}`. None uses the dataset's template, which by
            default follows the one that the policy was trained with, if that is known.
        tools: functions that the policy can call.
        environment: a name of conf/environment, or a class whose public methods are tools or
            that has Gymnasium's `reset` and `step`.
        agent: a function `agent(client, **row)` that calls the policy (docs/agents.md).
        model: the directory or hub name of the model to build tokenizer and engine from; None uses
            the algorithm's model.
        trust_remote_code: whether that model may run its own code.
        prompts_per_epoch: the number of prompts in an epoch. By default, the sampler sets their
            budgets together.
        responses_per_prompt: the mean number of responses to a prompt; TRL's `num_generations`.
        responses_per_step: the rollout batch size: the responses of a rollout step, which one
            version of the policy generates. Groups are not split between steps.
        refresh_every: the number of rollout steps after which the sampler sets new budgets; None
            sets them once per epoch. A sampler with `per_step` sets them in every step regardless.
        max_prompt_tokens: the length limit of a prompt.
        max_response_tokens: the length limit of a response.
        on_too_long: whether a prompt over `max_prompt_tokens` is an "error", or is dropped
            ("drop").
        on_overlap: "drop", "warn" (keep them) or "error" for training prompts that are also
            validation, test or benchmark questions. "auto" drops them, but stops if they are the
            majority, and keeps them if training uses no reference answers.
        temperature: the sampling temperature.
        top_p: nucleus sampling; 1 samples from all tokens. Without `top_k`, a lower value also
            limits training to the 512 most probable tokens.
        top_k: samples only from this many of the most probable tokens; 0 samples from all.
        allow_truncated_sampling: allows `top_p` and `top_k` where they may bias the gradient: with
            stale rollouts, and in your own training code.
        end_of_turn: "template" also stops generation at the chat template's end-of-turn token, and
            "eos_token" only at the model's EOS tokens. Episodes always stop at the end of a turn.
            None uses "template", or the value of a resumed run.
        stop: texts that end a response; None uses `stop_strings` of the model's
            generation_config.json.
        val_responses: responses per validation prompt, the k of avg@k.
        val_temperature: the sampling temperature in validation; 0 is greedy, and None uses the
            training value.
        val_top_p: `top_p` in validation; None uses the training value.
        val_top_k: `top_k` in validation; None uses the training value.
        val_max_response_tokens: the response length limit in validation; None uses the training
            value.
        prefetch: whether a rollout step is generated while the previous one trains.
        max_staleness: how many rollout steps beyond the next one are already being generated, so
            that training does not wait for a step's slowest episode. 0 trains on-policy
            (docs/asynchronous.md).
        partial_rollout_tokens: the most tokens that a response gains in one rollout step; a longer
            response continues in the next step. With None, every step waits for its longest
            response.
        offload_trainer: whether the trainer's models and optimizer states are offloaded to CPU
            memory while the engine generates. Under FSDP and ZeRO, the models stay. "auto" offloads
            if the run fits only that way, or is clearly faster.
        replay: a file or folder of recorded rollouts to train on instead of generating.
        seed: seeds the order of prompts and the sampling; None uses the seed of `seed_everything`,
            or 0.
        settings: further settings of the chosen data, reward, engine or environment, such as
            `question_column="problem"` or `**{"engine.tensor_parallel": 2}`.

    Attributes:
        rollout_step: the number of rollout steps whose training has begun. Steps that are generated
            ahead do not count.
        budgets: the number of responses for each prompt that the sampler has currently planned, by
            its id; None before it sets them, and again once they are used up.
        order: the order of the training prompts, and the run's position in it.
        resolved: the final settings from which `setup` built the components; None before `setup`,
            or if all components were passed as objects.

    Raises:
        UserError: a value is invalid, or a setting belongs to the algorithm or the Trainer.
    """

    __signature__ = ClassSignature()

    def __init__(
        self,
        data: Any = "arithmetic",
        tokenizer: Any = None,
        sampler: Sampler | type[Sampler] | str | None = None,
        *,
        reward: Any = None,
        engine: Any = "auto",
        template: str | dict[str, Any] | None = None,
        tools: Sequence[Callable[..., Any]] = (),
        environment: Any = None,
        agent: str | Callable[..., Any] | None = None,
        model: str | os.PathLike[str] | None = None,
        trust_remote_code: bool = False,
        prompts_per_epoch: Annotated[AtLeast1 | None, Effect.RUN] = None,
        responses_per_prompt: Annotated[AtLeast1, Effect.RUN] = 8,
        responses_per_step: Annotated[AtLeast1 | None, Effect.RUN] = None,
        refresh_every: AtLeast1 | None = None,
        max_prompt_tokens: Annotated[AtLeast1 | None, Effect.CONTENT] = None,
        max_response_tokens: Annotated[AtLeast1 | None, Effect.SCORES] = None,
        on_too_long: Annotated[Literal["error", "drop"] | None, Effect.CONTENT] = None,
        on_overlap: OnOverlap = "auto",
        temperature: Annotated[Positive, Effect.SCORES] = 1.0,
        top_p: Annotated[ShareAbove0, Effect.SCORES] = 1.0,
        top_k: Annotated[AtLeast0, Effect.SCORES] = 0,
        allow_truncated_sampling: Annotated[bool, Effect.EXECUTION] = False,
        end_of_turn: Annotated[EndOfTurn | None, Effect.TRAINING] = None,
        stop: Annotated[Text | Sequence[Text] | None, Effect.SCORES] = None,
        val_responses: Annotated[AtLeast1, Effect.EXECUTION] = 8,
        val_temperature: Annotated[NonNegative | None, Effect.SCORES] = None,
        val_top_p: Annotated[ShareAbove0 | None, Effect.SCORES] = None,
        val_top_k: Annotated[AtLeast0 | None, Effect.SCORES] = None,
        val_max_response_tokens: Annotated[AtLeast1 | None, Effect.SCORES] = None,
        prefetch: bool = False,
        max_staleness: Annotated[AtLeast0, Effect.EXECUTION] = 0,
        partial_rollout_tokens: Annotated[AtLeast1 | None, Effect.EXECUTION] = None,
        offload_trainer: Annotated[bool | Literal["auto"], Effect.EXECUTION] = "auto",
        replay: Annotated[PathText | None, Effect.CONTENT] = None,
        seed: Annotated[Seed | None, Effect.RUN] = None,
        **settings: Any,
    ) -> None:
        super().__init__()
        self.model = model
        self.trust_remote_code = trust_remote_code
        # The size arguments, such as `prompts_per_epoch`, may be None here. `set_sizes` replaces
        # each None before the sizes are used.
        self.prompts_per_epoch = cast(int, prompts_per_epoch)
        self.responses_per_prompt = responses_per_prompt
        self.responses_per_step = cast(int, responses_per_step)
        self.refresh_every = refresh_every
        self.max_prompt_tokens = cast(int, max_prompt_tokens)
        self.max_response_tokens = cast(int, max_response_tokens)
        self.on_too_long = cast(Literal["error", "drop"], on_too_long)
        self.on_overlap = on_overlap
        self.temperature = temperature
        self.top_p = top_p
        self.top_k = top_k
        self.allow_truncated_sampling = allow_truncated_sampling
        self.end_of_turn = end_of_turn
        self.stop = stop
        self.val_responses = val_responses
        self.val_temperature = val_temperature
        self.val_top_p = val_top_p
        self.val_top_k = val_top_k
        self.val_max_response_tokens = val_max_response_tokens
        self.prefetch = prefetch
        self.max_staleness = max_staleness
        self.partial_rollout_tokens = partial_rollout_tokens
        self.offload_trainer = offload_trainer
        self.replay = replay
        self.seed = default_seed() if seed is None else seed
        settings = take_dotted_arguments(self, settings)
        check_arguments(self, RolloutDataModule)

        choices = Choices(data, reward, engine, tools, environment, sampler, template, agent)
        self._local_objects: local.Entries = {}
        with local.owned_by(self._local_objects):
            components = choices._asdict() | {"tokenizer": tokenizer}
            components["data"] = mixed_sources(data) or data
            check_not_described(components)
            self._settings = check_component_settings(choices, settings)
        self._choices = choices
        self._given_tokenizer = tokenizer
        # Whether the prompts can be loaded without a model.
        self._has_prompts = (
            is_source(data)
            and isinstance(tokenizer, PreTrainedTokenizerBase)
            and isinstance(sampler, Sampler)
        )
        self.resolved: Resolved | None = None
        # Connects the stream to a user's own training code. rlzoo's algorithms connect themselves.
        self._plain = PlainConnection()
        built = choices.built()
        self.sampler = sampler if isinstance(sampler, Sampler) else Uniform()
        self.reward = reward if "reward" in built else None
        self.engine = engine if "engine" in built else None
        self.environment = environment if "environment" in built else None

        self.check_replay(self.sampler)
        self.replay_files = [] if self.replay is None else rollout_files(self.replay, "replay")

        self.order = PromptOrder(self.train_prompts, self.seed, 0, self.responses_per_prompt)

        if self._has_prompts:
            self._use_given_prompts()
        elif type(self).__init__ is RolloutDataModule.__init__:
            # A subclass with its own constructor saves its own hyperparameters.
            self.hparams.update(plain_arguments(self, RolloutDataModule, components | settings))

    @property
    def trainer(self) -> lightning.Trainer | None:
        """The Trainer that uses this data module."""
        return cast(lightning.Trainer | None, vars(self)["trainer"])

    @trainer.setter
    def trainer(self, trainer: lightning.Trainer | None) -> None:
        # Lightning sets this just before a run. Any hook would come after the ranks have connected.
        vars(self)["trainer"] = trainer
        if isinstance(trainer, lightning.Trainer):
            wrap_plain_run(trainer, self, self._plain)

    @property
    def has_remote_servers(self) -> bool:
        """Whether the engine may send weights to another machine. It is known before `setup`."""
        if self.engine is not None:
            return capabilities(self.engine).has_remote_servers
        return has_remote_host(self._settings.get("engine.addresses") or ())

    # The following methods build the tokenizer, reward and engine when a Trainer starts.

    def setup(self, stage: str) -> None:
        """Builds tokenizer, reward and engine for the policy, and loads the prompts.

        Lightning calls it at the start of `fit`, `validate` and `test`, and so does `rollouts`.
        Parts that you passed as objects are used as they are. An override must call
        `super().setup(stage)`.
        """
        trainer = self.trainer
        plain = self._plain
        if trainer is not None and is_plain_module(trainer.lightning_module):
            plain.set_up_module(self, trainer)
        elif trainer is not None:
            plain.disconnect()
            self.set_up_for(cast(Trainee, trainer.lightning_module))
        elif plain.steps is not None:
            plain.set_up(self, plain.steps.policy)
        else:
            self.set_up_for(None)

    def set_up_for(self, algo: Trainee | None) -> None:
        """Builds the components for the policy that `algo` trains, and loads the prompts."""
        self.share_seeds()
        if not self._has_prompts and algo is None:
            raise UserError(
                "RolloutDataModule.setup needs a policy. Let the Trainer call it, in"
                " trainer.fit(algorithm, datamodule=data), or iterate over data.rollouts(policy)."
            )
        is_complete = self._has_prompts and self.engine is not None and self.reward is not None
        if algo is not None and (not is_complete or self.resolved is not None):
            with local.owned_by(self._local_objects):
                self._build(algo)
        else:
            if not self.is_set_up and read_fixed_settings(self) != self._fixed_settings:
                # The constructor has applied the settings, and some were assigned since.
                self.set_sizes(Sizes(*(getattr(self, name) for name in Sizes._fields)))
            self.use_sampler(self._trainer_sampler())
            self.load_prompts()
        if self._saved_state is not None:
            self.load_state_dict(self._saved_state)
            self._saved_state = None

    def _use_given_prompts(self) -> None:
        """Stores the user's prompts and tokenizer on the data module.

        Its `setup` can then load the prompts without an algorithm.
        """
        self.source = self._choices.data
        self.tokenizer = self._given_tokenizer
        self.on_too_long = self.on_too_long or "error"
        defaults = SIZES_WITHOUT_MODEL._asdict()
        sizes = Sizes(*(getattr(self, name) or x for name, x in defaults.items()))
        automatic = [name for name in defaults if getattr(self, name) is None]
        # The prompts are not loaded yet, so assume that there are enough for one epoch.
        num_prompts = sizes.prompts_per_epoch
        steps = allocation_steps(self.sampler, self.refresh_every)
        self.set_sizes(fit_steps(sizes, automatic, self.responses_per_prompt, num_prompts, steps))

    def _build(self, algo: Trainee) -> None:
        """Builds the components on the first call, and chooses memory settings on every call."""
        model = find_model(algo, self.model, self.trust_remote_code)
        with advice_in_python():
            if self.resolved is None:
                self.resolved = self._assemble(algo, model)
                # The engine keeps reading a loaded model's config from this temporary folder.
                self.temporary_model_folder = getattr(algo.policy_source, "folder", None)
                self.log_arguments()
            else:
                node = self.resolved.settings.model
                first = Model(node.path, node.trust_remote_code)
                is_given = self._given_tokenizer is not None
                check_same_tokenizer(first, model, self.tokenizer, is_given)
                checkpoint = fit_checkpoint(self.trainer)
                resumed = None if checkpoint is None else recorded_settings(*checkpoint)
                given = self._given_objects(algo)
                self.resolved = resolve_again(self.resolved, given, resumed)
        use_forecast(self.resolved.forecast, algo, self)
        self.use_sampler(self._trainer_sampler())
        self.load_prompts()
        if not isinstance(algo, PlainTraining):
            check_parts(cast(PolicyAlgorithm, algo), self, Limits())

    def _assemble(self, algo: Trainee, model: Model) -> Resolved:
        """Resolves the settings and builds the components, as `rlzoo run` does."""
        # Data rows that the user passed in memory are saved to this folder.
        folder = Path(tempfile.mkdtemp(prefix="rlzoo-data-"))
        weakref.finalize(self, shutil.rmtree, folder, ignore_errors=True)
        names = attribute_parameters(self, RolloutDataModule).keys() - {*Choices._fields, "model"}
        arguments = {name: getattr(self, name) for name in sorted(names - {"tokenizer"})}
        if isinstance(algo, PlainTraining):
            arguments["offload_trainer"] = False
        given = self._given_objects(algo)
        run_dir = os.getcwd() if self.trainer is None else self.trainer.default_root_dir
        context = run_settings(given, arguments, model, run_dir)
        if not self._has_prompts:
            context["tokenizer"] = tokenizer_path(self._given_tokenizer, folder)
            if self._given_tokenizer is None and algo.policy_source.model is not None:
                warn_of_missing_tokenizer(algo.policy_source.model, "RolloutDataModule")
        cfg = component_config(self._choices, self._settings, context, folder)
        if self.end_of_turn is not None:
            record_keys(cfg, ["datamodule.end_of_turn"], f"end_of_turn={self.end_of_turn}")
        given = given._replace(tokenizer=build_tokenizer(cfg, given))
        resumed = None
        if checkpoint := fit_checkpoint(self.trainer):
            resumed = keep_recorded_settings(cfg, *checkpoint)
        resolved = resolve(cfg, given, resumed)
        sampler = resolved.sampler if given.sampler is None else given.sampler
        parts = build_parts(resolved.settings, given._replace(sampler=sampler))
        self.source = parts.source
        self.tokenizer = parts.tokenizer
        self.environment = parts.environment
        self.reward = parts.reward
        self.engine = parts.engine
        if given.sampler is None:
            self.sampler = cast(Sampler, parts.sampler)
        self.on_too_long = cfg.datamodule.on_too_long
        self.end_of_turn = cfg.datamodule.end_of_turn
        self.set_sizes(Sizes(*(cfg.datamodule[name] for name in Sizes._fields)))
        return resolved

    def _given_objects(self, algo: Trainee) -> Given:
        """Collects the objects that already exist, so that they are not built from settings."""
        sampler = callback_sampler(self.trainer)
        built = self._choices.built()
        if sampler is None and ("sampler" in built or self.resolved is not None):
            sampler = self.sampler
        if self.trainer is None:
            hardware = hardware_of(algo.policy_source.first_model())
        else:
            hardware = trainer_hardware(self.trainer)
        return Given(
            algo=algo,
            hardware=hardware,
            trained_template=algo.policy_origin.get("template"),
            source=self._choices.data if "data" in built else None,
            tokenizer=self.tokenizer if self._has_prompts else None,
            sampler=sampler,
            reward=self._choices.reward if "reward" in built else None,
            engine=self.engine,
            environment=self._choices.environment if "environment" in built else None,
            benchmarks=self.benchmark_questions(),
        )

    def _trainer_sampler(self) -> Sampler:
        """Returns the sampler among the Trainer's callbacks, or else the data module's."""
        sampler = callback_sampler(self.trainer)
        if sampler is None:
            return self.sampler
        chosen = self._choices.sampler
        if chosen is not None and sampler is not self.sampler:
            class_name = getattr(chosen, "__name__", type(chosen).__name__)
            name = chosen if isinstance(chosen, str) else class_name
            log.warning(
                f"The Trainer's callback {type(sampler).__name__} replaces the sampler {name} of"
                " RolloutDataModule. Pass only one of them."
            )
        return sampler

    def log_arguments(self) -> None:
        """Logs the data module's hyperparameters under the single key "datamodule".

        Logged separately, they would conflict with the algorithm's names, which Lightning refuses.
        """
        trainer = self.trainer
        if trainer is None:
            return
        if self.hparams and trainer.enable_autolog_hparams and not self._log_hyperparams:
            for logger in trainer.loggers:
                logger.log_hyperparams({"datamodule": dict(self.hparams)})

    def make_reward(self, reward: Any) -> WeightedReward:
        """Also accepts the name of a reward in conf/reward."""
        return as_reward(reward)

    @property
    def rollout_stream(self) -> RolloutStream:
        """The stream of whatever trains: the user's own code, or else rlzoo's loop."""
        if self._plain.steps is not None and self.trainer is None:
            return self._plain.steps.stream
        if self.has_plain_training:
            return self._plain.open_for_module(self).stream
        loop: Any = check_has_trainer(self).lightning_module.loop
        return cast(RolloutStream, loop.stream)

    def rollouts(self, policy: nn.Module) -> Generator[Rollouts]:
        """Yields scored, on-policy rollout steps for your own PyTorch loop, without end.

        Each step is generated with the weights that `policy` has when you ask for it. It carries
        the sampler's `selected`, `weights` and `baseline_mask`. Leaving the loop releases the
        engine, and a later call continues with the next step, even with a reloaded policy.

        Args:
            policy: a transformers model, or a peft model with LoRA, on the CPU or on one GPU. Like
                a model that you pass to an algorithm, it gets its dropout turned off.

        Raises:
            UserError: a setting needs an rlzoo algorithm, such as `max_staleness`.
        """
        check_is_model(policy)
        return self._plain.iterate(self, policy)

    def save_policy(self, directory: str | os.PathLike[str]) -> None:
        """Writes the policy that your own code trains as a Hugging Face directory.

        The directory also gets the tokenizer and the prompt template. LoRA adapters are merged into
        the weights, and also written to `directory/adapter`. Call it on all ranks: they gather the
        weights, and rank 0 writes them.
        """
        if self._plain.steps is None:
            raise UserError(
                "RolloutDataModule.save_policy has no policy to save. Call it after fitting your"
                " own LightningModule in this process, or after a step of data.rollouts(policy)."
                " For an rlzoo algorithm, call its save_pretrained."
            )
        source = self._plain.steps.training.policy_source
        save_plain_policy(source, self, Path(directory).expanduser())

    @property
    def has_plain_training(self) -> bool:
        """Whether the user's own code trains the policy, instead of an rlzoo algorithm."""
        return self._plain.is_active

    @property
    def rollout_metrics(self) -> dict[str, float]:
        """The sampler's metrics of the latest step and the costs so far, for your own code.

        The names are those of metrics.csv and ledger.csv, such as `responses` and `tokens/pilot`.
        An rlzoo algorithm logs its metrics itself, and leaves this dictionary empty.
        """
        return {} if self._plain.steps is None else dict(self._plain.steps.metrics)

    def train_dataloader(self) -> Iterable[Update] | Iterable[Rollouts]:
        """Returns an epoch's batches, which are generated on demand.

        An rlzoo algorithm gets one batch per optimizer step. Any other LightningModule gets the
        `Rollouts` of one rollout step as a batch.
        """
        if self.has_plain_training:
            return self._plain.train_loader(self)
        loop: Any = check_has_trainer(self).lightning_module.loop
        return UpdateLoader(loop.updates, loop.updates_per_epoch)

    def val_dataloader(self) -> Iterable[str] | Iterable[Rollouts]:
        """Returns a single batch, since the engine answers all validation prompts at once.

        Your own LightningModule gets their `Rollouts`, and an rlzoo algorithm a placeholder.
        """
        if not self.has_plain_training:
            return placeholder_loader()
        return self._plain.held_out_loader(self, lambda: self.val_prompts)

    def test_dataloader(self) -> Iterable[str] | Iterable[Rollouts]:
        """Returns a single batch for all test prompts, like `val_dataloader`."""
        if not self.has_plain_training:
            return placeholder_loader()
        return self._plain.held_out_loader(self, self.required_test_prompts)

    def teardown(self, stage: str) -> None:
        """Stops the engine and the worker processes of reward and tools."""
        for part in (self._plain, self.reward, self.engine, self.environment):
            close(part)

    def on_exception(self, exception: BaseException) -> None:
        with warn_on_error(f"{type(self).__name__}.teardown"):
            self.teardown("fit")

    # Saving and restoring the state, to resume a run

    # Hidden from type checkers, so that editors keep showing Lightning's signature.
    if not TYPE_CHECKING:
        load_from_checkpoint = loading_safely(
            lightning.LightningDataModule, check_repeated_arguments
        )

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint. An override must include `super().state_dict()`."""
        return self._saved_state or self._plain.state_dict(super().state_dict())

    def load_state_dict(self, state: dict[str, Any], exact: bool = True) -> None:
        """Restores a `state_dict`; see `RolloutData`. An override must call this method."""
        # `load_from_checkpoint` calls this before `setup`, so the state is kept for later.
        is_built = self._has_prompts or self.resolved is not None
        if self._plain.waits_for_policy or not is_built:
            self._saved_state = state
            return
        if "stream" in state and not self.is_scoring:
            check_same_sampler(state["stream"]["sampler"], self.sampler)
        super().load_state_dict(state, exact)
        if not (self.is_scoring and self.differs_from_checkpoint):
            self._plain.saved_stream = state.get("stream")
