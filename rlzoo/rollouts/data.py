"""The part of the data module that training reads: prompts, position, sampler, engine, reward."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Literal

import lightning
import numpy as np

from rlzoo.data.environment import Environment, context_tokens, with_turn_ends
from rlzoo.data.lazy import (
    Array,
    LazyPrompts,
    as_lazy,
    check_changes,
    check_same_on_ranks,
    hash_prompts,
    prompt_changes,
)
from rlzoo.data.mixed_order import MixedOrder
from rlzoo.data.mixture import Mixture
from rlzoo.data.order import PromptOrder
from rlzoo.data.overlap import (
    HeldOut,
    OnOverlap,
    held_out_splits,
    keys_to_drop,
    log_overlap,
    without_keys,
)
from rlzoo.data.prompt_log import log_prompts, writes_prompts
from rlzoo.data.question_keys import keys_of_rollouts, keys_of_split
from rlzoo.data.response_limits import warn_of_shortened, within_context
from rlzoo.data.rollout_files import hash_file, read_rollouts, replay_changes
from rlzoo.data.sizes import Sizes
from rlzoo.data.templates import PromptSource, encode_split
from rlzoo.engines.base import Engine, SamplingParams
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.stop_strings import make_stop_strings
from rlzoo.errors import UserError
from rlzoo.learning.microbatching import AUTO_TOKENS
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import allocation_steps, check_epoch
from rlzoo.logs.progress import ProgressBars
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.workload import Trainee
from rlzoo.migration.checkpoints import SCHEMA, SCHEMA_KEY, migrate_data_state
from rlzoo.migration.component_states import add_data_position, dropped_keys
from rlzoo.models.loading import check_length, check_prompts, limits_of
from rlzoo.models.resumed_run import is_resuming, resumed_data_state
from rlzoo.models.tokenizer import end_ids_of
from rlzoo.records.cross_version_prompts import unexplained_changes
from rlzoo.rewards.checks import find_sparse_columns
from rlzoo.rewards.correctness_source import uses_references
from rlzoo.rewards.weighted import WeightedReward, to_weighted
from rlzoo.rollouts.fixed_settings import check_unchanged, read_fixed_settings
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.position import NUM_CHECKED, BudgetPosition, without_allocation
from rlzoo.samplers.base import Sampler, Uniform, callback_sampler
from rlzoo.samplers.hook_results import checked_bounds
from rlzoo.samplers.step_sizes import check_step_ratio
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.truncation import IMPLIED_TOP_K
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.ranks import share_seed, world
from rlzoo.utils.rng import shuffled
from rlzoo.utils.values import (
    PathText,
)

log = logging.getLogger(__name__)

# At most this many training prompts are passed to `try_reward`, which tests the reward on a smaller
# sample of them.
MAX_ANSWERS = 8192


def length_bound(prompts: LazyPrompts, room: int) -> int:
    """Returns an upper bound on the tokens of a prompt, which is exact if it exceeds `room`."""
    candidates = prompts.subset(np.flatnonzero(prompts.hashes.max_tokens > room))
    return max([room, *(len(prompt.token_ids) for prompt in candidates)])


@default_hooks
class RolloutData(BudgetPosition, lightning.LightningDataModule):
    """Holds the finished components of a run, and its position in the prompts.

    It knows neither the stream, nor the loop, nor conf/. Its subclass `rlzoo.RolloutDataModule`
    sets the attributes from its arguments, and explains them.
    """

    # The import path of the callback that runs the training loop on this data.
    loop_class = "rlzoo.loop.RolloutLoop"

    # The number of tokens per microbatch, chosen to fit into memory beside the inference engine.
    tokens_per_microbatch = AUTO_TOKENS

    # The estimate of the run's memory use.
    forecast: Forecast | None = None

    # Whether to offload the trainer to CPU memory during generation, according to the memory
    # estimate. Offloading may be needed to fit, or may make the run faster.
    needs_offload = False

    has_images = False  # whether any training or validation prompt has images

    # Whether the loaded checkpoint was trained on other prompts, as in `validate` and `test`, or
    # after a correction of rlzoo.
    differs_from_checkpoint = False

    source: PromptSource
    reward: WeightedReward | None
    engine: Engine | None
    environment: Environment | None
    prompts_per_epoch: int
    refresh_every: int | None
    max_prompt_tokens: int
    max_response_tokens: int
    on_too_long: Literal["error", "drop"]
    on_overlap: OnOverlap
    temperature: float
    top_p: float
    top_k: int
    allow_truncated_sampling: bool
    stop: str | Sequence[str] | None
    val_responses: int
    val_temperature: float | None
    val_top_p: float | None
    val_top_k: int | None
    val_max_response_tokens: int | None
    prefetch: bool
    max_staleness: int
    partial_rollout_tokens: int | None
    offload_trainer: bool | Literal["auto"]
    replay: PathText | None
    replay_files: list[Path]
    seed: int

    def __init__(self) -> None:
        super().__init__()
        self.train_prompts = as_lazy([])
        # The row keys of the prompts that are left out of training because they are held out.
        self._dropped_keys = np.zeros(0, np.uint64)
        # An overlap that `validate` and `test` accept, but that stops a later `fit`.
        self._overlap_error: str | None = None
        self._held_out: HeldOut = {}
        # Holds a checkpoint's state if it was loaded before `setup`, which then applies it.
        self._saved_state: dict[str, Any] | None = None
        self.num_train = 0
        self.val_prompts: list[Prompt] = []
        self._fingerprint: dict[str, Any] = {}
        self._fixed_settings: dict[str, Any] = {}

    def make_reward(self, reward: Any) -> WeightedReward:
        """Converts a reward that `extend_rollouts` passes to its generator."""
        return to_weighted(reward)

    def set_up_for(self, algo: Trainee | None) -> None:
        """Builds the components for the policy that `algo` trains, and loads the prompts."""
        raise NotImplementedError

    # --- sizes and sampler ------------------------------------------------------------------

    def set_sizes(self, sizes: Sizes) -> None:
        self.prompts_per_epoch = sizes.prompts_per_epoch
        self.responses_per_step = sizes.responses_per_step
        self.max_prompt_tokens = sizes.max_prompt_tokens
        self.max_response_tokens = sizes.max_response_tokens
        check_epoch(self.prompts_per_epoch, self.responses_per_prompt, self.responses_per_step)
        self.total_budget = self.prompts_per_epoch * self.responses_per_prompt
        self.steps_per_epoch = self.total_budget // self.responses_per_step
        stop = make_stop_strings(self.stop, self.tokenizer)
        top_k = self.top_k or (IMPLIED_TOP_K if self.top_p < 1 else 0)
        self.params = SamplingParams(
            self.temperature, self.max_response_tokens, self.top_p, top_k, stop
        )
        self._fixed_settings = read_fixed_settings(self)
        self.use_sampler(self.sampler)

    def check_fixed_settings(self) -> None:
        """Raises a UserError if a setting was assigned too late to take effect."""
        check_unchanged(self, self._fixed_settings)

    def restrict(self, select: Callable[[Array], Array]) -> None:
        """Limits training to the prompts that `select` picks from all prompt indices."""
        self.order.select = select

    def check_replay(self, sampler: Sampler) -> None:
        if self.replay is not None and not isinstance(sampler, Uniform):
            raise UserError(
                f"replay={self.replay} trains on recorded rollouts, so a sampler cannot choose the"
                " prompts. Set sampler=uniform."
            )

    def use_sampler(self, sampler: Sampler) -> None:
        """Sets the prompt sampler, and how many rollout steps it chooses prompts for at once.

        The numbers of prompts and responses that it plans at a time follow from that.
        """
        self.check_replay(sampler)
        check_step_ratio(sampler)
        self.sampler = sampler
        responses_per_prompt = self.responses_per_prompt
        steps = allocation_steps(sampler, self.refresh_every)
        self.steps_per_allocation = steps or self.steps_per_epoch
        self.responses_per_allocation = self.steps_per_allocation * self.responses_per_step
        if self.steps_per_epoch % self.steps_per_allocation:
            raise UserError(
                f"datamodule.refresh_every={self.steps_per_allocation} does not divide the"
                f" {self.steps_per_epoch} rollout steps of an epoch."
            )
        if self.responses_per_allocation % responses_per_prompt:
            raise UserError(
                f"The sampler allocates {self.responses_per_allocation} responses at a time, which"
                f" is not a multiple of datamodule.responses_per_prompt={responses_per_prompt}."
                " Change datamodule.responses_per_step or responses_per_prompt."
            )
        self.prompts_per_allocation = self.responses_per_allocation // responses_per_prompt

    @property
    def is_set_up(self) -> bool:
        return len(self.train_prompts) > 0

    def share_seeds(self) -> None:
        """Gives all ranks the seeds of rank 0. All ranks must call it.

        Each rank orders the prompts, sets the budgets and divides the responses independently, so
        the seeds must be equal.
        """
        algo = None if self.trainer is None else self.trainer.lightning_module
        for part in (self, algo, callback_sampler(self.trainer) or self.sampler):
            share_seed(part)

    @property
    def end_token_ids(self) -> list[int]:
        """The tokens that end a response, known after `setup`. The saved policy stops at them."""
        return with_turn_ends(end_ids_of(self.tokenizer), self.environment)

    @property
    def offloads_trainer(self) -> bool:
        return self.needs_offload if self.offload_trainer == "auto" else self.offload_trainer

    # --- prompts ----------------------------------------------------------------------------

    def load_prompts(self) -> None:
        """Reads and tokenizes the prompts once, and sets the environment's context limit."""
        if self.environment is not None:
            lengths = (self.max_prompt_tokens, self.params.max_response_tokens)
            self.environment.max_context_tokens = context_tokens(*lengths, self.tokenizer)
        if len(self.train_prompts):
            self.check_overlap()
            return
        train = self.encode("train")
        val = self.encode("val")
        limits = limits_of(self.tokenizer)
        limit = self.params.max_response_tokens
        check_prompts(limits, [*train[:NUM_CHECKED], *val])
        longest = max(int(prompts.hashes.max_tokens.max()) for prompts in (train, val))
        # For prompts that are not tokenized yet, `longest` is only an upper bound on their length.
        # So the length check uses it only if it is within `max_prompt_tokens`.
        is_within = longest <= self.max_prompt_tokens
        if is_within and limits.longest is not None:
            room = limits.longest - limit
            longest = max(length_bound(prompts, room) for prompts in (train, val))
        check_length(limits, self.max_prompt_tokens, limit, longest if is_within else None)
        self.train_prompts = self.without_held_out(train, val)
        self.val_prompts = [*val]
        self.has_images = train.has_images or val.has_images
        self.num_train = len(self.train_prompts)
        check_same_on_ranks(self.train_prompts, val)
        self.order = self.make_order()
        # A resumed run keeps its sizes. If a correction leaves it too few prompts, they repeat.
        if not is_resuming.get():
            self.order.check_epoch_size(self.prompts_per_epoch)
        self.prepare_held_out()
        if world()[0] == 0:
            log_prompts(self.order, self.val_prompts, self.tokenizer, self.environment)
            if self.params.top_k != self.top_k:
                log.info(f"With top_p={self.top_p:g}, training also uses top_k={IMPLIED_TOP_K}.")

    def benchmark_questions(self) -> HeldOut:
        """Returns the questions of the benchmarks on which the Trainer's callbacks validate."""
        return {
            name: questions
            for callback in getattr(self.trainer, "callbacks", ())
            for name, questions in getattr(callback, "benchmark_questions", dict)().items()
        }

    def without_held_out(self, train: LazyPrompts, val: LazyPrompts) -> LazyPrompts:
        """Applies `on_overlap`. A resumed run leaves out the same prompts as before."""
        self._held_out = {**held_out_splits(self.source, val), **self.benchmark_questions()}
        if state := self._saved_state or resumed_data_state(self.trainer):
            keys = dropped_keys(state, self.on_overlap, val.hashes.questions.tolist())
            self._dropped_keys = np.array(keys, np.uint64)
        elif not self.replay_files:
            rewards = [x.reward for x in self.reward.parts.values()] if self.reward else []
            try:
                self._dropped_keys = keys_to_drop(
                    train, self._held_out, self.on_overlap, uses_references(rewards)
                )
            except UserError as error:
                self._overlap_error = str(error)
        self.check_overlap()
        remaining = without_keys(train, self._dropped_keys)
        if world()[0] == 0:
            log_overlap(train, remaining, self._held_out)
        return remaining

    def check_overlap(self) -> None:
        if self._overlap_error and not self.is_scoring:
            raise UserError(self._overlap_error)

    def make_order(self) -> PromptOrder:
        arguments = self.train_prompts, self.seed, self.max_prompt_tokens, self.responses_per_prompt
        if self.train_prompts.sources is None:
            return PromptOrder(*arguments, self.order.select)
        return MixedOrder(*arguments, self.order.select, weights=self.source_weights)

    @property
    def source_weights(self) -> dict[str, float] | None:
        """The sampling weight of each data set in a mixture.

        None if the data is not a mixture, or if each data set's share follows its size.
        """
        return getattr(self.source, "source_weights", None)

    def training_keys(self) -> Array:
        """Returns hashes of the training prompts, to detect overlap with test questions."""
        if self.replay_files:
            return keys_of_rollouts(self.replay_files)
        return keys_of_split(self.train_prompts)

    def test_prompts(self) -> list[Prompt]:
        """Returns the tokenized prompts of the test split."""
        prompts = [*self.encode("test")]
        check_prompts(limits_of(self.tokenizer), prompts)
        return prompts

    def required_test_prompts(self) -> list[Prompt]:
        """Returns the test prompts, and raises a UserError if there are none."""
        if prompts := self.test_prompts():
            return prompts
        raise UserError(
            "trainer.test found no prompts in the data's test split. Give the data module"
            " `test_path` or `test_fraction`, or use trainer.validate."
        )

    def encode(self, split: str) -> LazyPrompts:
        """Returns a split's tokenized prompts.

        Prompts that are tokenized lazily may exceed the length limit.
        """
        arguments = split, self.tokenizer, self.max_prompt_tokens, self.on_too_long
        if isinstance(self.source, Mixture):
            return self.source.encode(*arguments)
        return encode_split(self.source, *arguments)

    # --- validation -------------------------------------------------------------------------

    @property
    def val_params(self) -> SamplingParams:
        """The sampling parameters for validation and test. Benchmarks use them as defaults."""
        self.check_fixed_settings()
        sampling: dict[str, Any] = {
            "temperature": self.val_temperature,
            "top_p": self.val_top_p,
            # This leaves out the top-k that `top_p` implies in training.
            "top_k": self.top_k if self.val_top_k is None else self.val_top_k,
            "max_response_tokens": self.val_max_response_tokens,
        }
        params = self.params._replace(**{k: x for k, x in sampling.items() if x is not None})
        return within_context(params, self.tokenizer)

    def prepare_held_out(self) -> None:
        params = self.val_params
        if params.max_response_tokens > self.params.max_response_tokens:
            warn_of_shortened("Validation", self.val_prompts, params, self.tokenizer)
            self.reserve_context(self.max_prompt_tokens, params.max_response_tokens)
        if params.is_greedy and self.val_responses > 1 and world()[0] == 0:
            log.warning(
                f"Validation is greedy, so the {self.val_responses} responses to a question are"
                " identical. Set datamodule.val_responses=1 to generate only one."
            )

    def reserve_context(self, prompt_tokens: int, response_tokens: int) -> None:
        """Reserves enough context in the engine for validation sequences of these lengths.

        Call it before the engine starts. The length limits of training do not change.
        """
        if writes_prompts(self.environment):
            prompt_tokens = max(prompt_tokens, self.max_prompt_tokens)
        tokens = context_tokens(prompt_tokens, response_tokens, self.tokenizer)
        if self.environment is not None and writes_prompts(self.environment):
            self.environment.val_context_tokens = max(self.environment.val_context_tokens, tokens)
        if reserve := capabilities(self.engine).reserve_context:
            reserve(tokens)

    # --- rollout steps ----------------------------------------------------------------------

    def answers_to_check(self) -> list[Prompt]:
        """Returns the prompts on which the reward is tested before its first use.

        They are the training and validation prompts. Of a large training set, a seeded sample is
        taken. `try_reward` checks the reference answers of at most 256 of them per data set.
        """
        if len(self.train_prompts) <= MAX_ANSWERS:
            return [*self.train_prompts, *self.val_prompts]
        order = shuffled(len(self.train_prompts), self.seed, "golds")
        return [*self.train_prompts.create(np.sort(order[:MAX_ANSWERS])), *self.val_prompts]

    def group_sizes(self) -> list[int]:
        """Returns the group sizes for testing the reward, `responses_per_prompt` first."""
        usual = self.responses_per_prompt
        sizes = [usual, self.val_responses if self.val_prompts else usual]
        least, most = checked_bounds(
            self.sampler, self.prompts_per_allocation, self.responses_per_allocation
        )
        sizes += [self.sampler.pilots, max(least, usual - 1), min(most, usual + 1)]
        return [size for size in dict.fromkeys(sizes) if size > 0]

    def replayed(self) -> Rollouts:
        """Reads this step's rollouts from a recorded file, for the setting `replay`."""
        step = self.rollout_step
        return read_rollouts(self.replay_files[step], step, self.tokenizer)

    def exhausted(self) -> str | None:
        """Returns the reason why the data has no further rollout step, or None if it has one."""
        ended = self.replay_files and self.rollout_step >= len(self.replay_files)
        return f"the end of replay={self.replay}" if ended else None

    def make_generator(
        self, ledger: Ledger, bars: ProgressBars, overlong_filter: bool = False
    ) -> RolloutGenerator:
        """Returns a generator of scored responses, which counts its costs in `ledger`."""
        if self.engine is None or self.reward is None:
            raise UserError(
                "This RolloutDataModule is missing an engine or a reward. Use"
                " rlzoo.RolloutDataModule, which accepts both by name, or pass engine= and reward=."
            )
        prompts = self.answers_to_check()
        num_train = len(prompts) - len(self.val_prompts)
        find_sparse_columns(self.reward, prompts[:num_train])
        return RolloutGenerator(
            self.engine,
            self.reward,
            self.tokenizer,
            self.params,
            ledger,
            bars,
            self.seed,
            self.environment,
            prompts,
            self.group_sizes(),
            overlong_filter=overlong_filter,
            held_out=[x for prompts in self._held_out.values() for x in prompts[:MAX_ANSWERS]],
        )

    # --- checkpoints ------------------------------------------------------------------------

    @property
    def is_scoring(self) -> bool:
        """Whether a Trainer is running `validate` or `test`."""
        return self.trainer is not None and self.trainer.state.fn in ("validate", "test")

    def state_dict(self) -> dict[str, Any]:
        """Returns the state to checkpoint: data position, group sizes and sampler state.

        An override must include the result of `super().state_dict()`.
        """
        if not self.is_set_up:
            raise UserError(
                "RolloutDataModule has no state before it is set up. Call state_dict after the"
                " first step of data.rollouts(policy) or trainer.fit(...)."
            )
        state = {
            SCHEMA_KEY: SCHEMA,
            "rollout_step": self.rollout_step,
            "steps_ahead": self.steps_ahead,
            "fingerprint": self.fingerprint(),
            "dropped_keys": self._dropped_keys.tolist(),
            "shard": self.order.state_dict(),
            "budgets": self.budgets,
            "next_prompt": self.next_prompt,
            "drawn": self.drawn,
            "total_budget": self.total_budget,
            "steps_per_plan": self.steps_per_allocation,
            "allocator": self.sampler.state_dict(),
        }
        if self.num_empty_steps:
            state["num_empty_steps"] = self.num_empty_steps
        return state

    def load_state_dict(self, state: dict[str, Any], exact: bool = True) -> None:
        """Restores a `state_dict`, and raises a UserError if the data or its sizes have changed.

        With `exact=False` (`resume=weights`), the validation prompts may differ. `validate` and
        `test` accept any other data, and then restore nothing. An override must call
        `super().load_state_dict`.
        """
        migrate_data_state(state)
        num_prompts = len(self.train_prompts)
        add_data_position(state, self.steps_per_epoch, self.prompts_per_epoch, num_prompts)
        self.differs_from_checkpoint = False
        try:
            self.check_same_data(state, exact)
        except UserError:
            if not self.is_scoring:
                raise
            self.differs_from_checkpoint = True
            return
        if state["fingerprint"] and self.has_other_questions(state["fingerprint"]["train"]):
            self.differs_from_checkpoint = True
            state = without_allocation(state)
        self.rollout_step = state["rollout_step"]
        self.steps_ahead = state["steps_ahead"]
        self.budgets = state["budgets"]
        self.next_prompt = state["next_prompt"]
        self.drawn = state["drawn"]
        self.num_empty_steps = state.get("num_empty_steps", 0)
        self.order.load_state_dict(state["shard"])
        # `validate` and `test` use no sampler, so the checkpoint may be from another one.
        if self.is_scoring and state["allocator"].keys() != self.sampler.state_dict().keys():
            return
        self.sampler.load_state_dict(state["allocator"])

    def check_same_data(self, state: dict[str, Any], exact: bool) -> None:
        """Raises a UserError if a `state_dict` is from other data or other sizes."""
        before = state["total_budget"], state["steps_per_plan"]
        if before != (self.total_budget, self.steps_per_allocation):
            how = "" if "stream" in state else " with init_from=CHECKPOINT"
            raise UserError(
                f"The checkpoint has {before[0]} responses per epoch and {before[1]} rollout steps"
                f" per budget allocation, but this run has {self.total_budget} and"
                f" {self.steps_per_allocation}. Resume with the checkpoint's datamodule settings,"
                f" or start a new run from its weights{how}."
            )
        if fingerprint := state["fingerprint"]:
            now = self.fingerprint()
            changes = prompt_changes(fingerprint["train"], now["train"], "training")
            if exact:
                changes += prompt_changes(fingerprint["val"], now["val"], "validation")
            has_same_ids = all(fingerprint[x]["ids"] == now[x]["ids"] for x in ("train", "val"))
            changes = unexplained_changes(changes, state, has_same_ids)
            changes += replay_changes(fingerprint["replay"], now["replay"])
            check_changes(changes, has_images=self.has_images)

    def has_other_questions(self, before: dict[str, Any]) -> bool:
        """Returns whether the training prompts differ from `before` in more than their answers."""
        now = self.fingerprint()["train"]
        return any(before[key] != now[key] for key in ("ids", "tokens"))

    def fingerprint(self) -> dict[str, Any]:
        """Returns hashes of the data, so that a resumed run can detect changed data."""
        if not self._fingerprint:
            self._fingerprint = {
                "train": hash_prompts(self.train_prompts),
                "val": hash_prompts(self.val_prompts),
                "replay": [*map(hash_file, self.replay_files)] or None,
            }
        return self._fingerprint
