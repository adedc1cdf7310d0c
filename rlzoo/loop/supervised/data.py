"""Supervised training data: worked solutions or correct rollouts."""

import copy
import hashlib
import json
import logging
import random
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Literal, Self, cast

import lightning
import numpy as np
import torch
from transformers import PreTrainedTokenizerBase

from rlzoo.data.chats import read_messages
from rlzoo.data.lazy import (
    Array,
    LazyPrompts,
    SourceIndex,
    as_lazy,
    check_changes,
    has_images,
    hash_prompts,
    index_prompts,
)
from rlzoo.data.length_limits import LONGEST, NUM_MEASURED, SPLITS, check_outliers, samples
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import apply_on_too_long, at_least, naming_row, row_prefix
from rlzoo.data.messages import LOSS_KEYS, LossKey, message_text
from rlzoo.data.mixed_order import describe_sources, source_shares
from rlzoo.data.overlap import OnOverlap, held_out_splits, keys_to_drop, log_overlap, without_keys
from rlzoo.data.question_keys import keys_of_prompts, keys_of_rollouts, keys_of_split
from rlzoo.data.rollout_files import answer_spans, read_rollouts, rollout_files
from rlzoo.data.tables import InvalidRow
from rlzoo.data.targets import AssistantTurns, EndOfTurn, TargetEncoder
from rlzoo.data.templates import PromptSource
from rlzoo.declarations import Effect
from rlzoo.errors import UserError
from rlzoo.learning.microbatching import group_size, pack
from rlzoo.logs.limits import Limits
from rlzoo.loop.supervised.mixed_corpus import MixedCorpusOrder
from rlzoo.migration.checkpoints import SCHEMA, SCHEMA_KEY, migrate_data_state
from rlzoo.migration.component_states import add_supervised_seed, dropped_keys
from rlzoo.models.defaults import model_defaults
from rlzoo.models.loading import TokenLimits, check_ids, check_prompts, limits_of
from rlzoo.models.resumed_run import CKPT_PATH, readable_state, resumed_data_state
from rlzoo.records.cross_version_prompts import unexplained_changes
from rlzoo.rollouts.loader import UpdateLoader, placeholder_loader
from rlzoo.types import BatchRow, Prompt, RolloutBatch, Update, collate
from rlzoo.types.prompts import text_hash, to_bytes
from rlzoo.utils.input_limits import ROW, find_excess
from rlzoo.utils.introspection import checked
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.ranks import share_seed, world
from rlzoo.utils.rng import default_seed, derive_seed, shuffled
from rlzoo.utils.values import AtLeast1, PathText, Seed

# A chat is a tuple of messages, each with a role and a content.
Chat = tuple[dict[str, Any], ...]
# An example is a (question, solution) pair. Each of the two is a text or a chat, or else both are
# lists of token ids.
Pair = tuple[str | Chat, str | Chat] | tuple[Sequence[int], Sequence[int]]

log = logging.getLogger(__name__)

# If a corpus is lazy (not a list), only about this many of its examples are checked and hashed.
NUM_SAMPLED = 1024
# A resume compares hashes of the data, and raises an error if one has changed. This maps each
# hash's key to its description in that error.
DIGESTS = {
    "corpus": "examples",
    "messages": "reasoning, tool calls or template arguments in the examples",
    "rendered": "tokens of the examples",
    "targets": "tokens of the solutions",
}
# Examples are loaded in pools, each enough for this many updates. With `group_by_length`, each pool
# is sorted by length to save padding.
POOL = 16
# Maps each length limit to the length of a sequence that it applies to.
LENGTH_OF: dict[str, Callable[[BatchRow], int]] = {
    "max_prompt_tokens": lambda row: len(row.prompt_ids),
    "max_response_tokens": lambda row: len(row.response_ids),
}


@checked
@default_hooks
class SFTDataModule(lightning.LightningDataModule):
    """Batches of (question, solution) pairs for `algo=sft`.

    Args:
        source: provides the template and the validation prompts. Without `corpus` and `rollouts`,
            the worked solutions of its train split are the training examples.
        corpus: a sequence of (question, solution) pairs to train on instead of the train split. A
            list is checked completely at startup; the examples of other sequences are checked
            when they are used.
        rollouts: a run's rollouts/ folder, or a file in it. Its correct responses are trained on
            instead of the train split.
        assistant_turns: "last" trains only on the solution. "all" also trains on the assistant's
            earlier turns, if the question is a chat.
        end_of_turn: the token that ends a solution: "template" is the chat template's end-of-turn
            token, and "eos_token" is the tokenizer's.
        loss_keys: a message is not trained on if one of these keys has the value 0 or false in it.
        batch_size: examples per update, over all ranks.
        updates_per_step: the number of updates after which the run logs, validates and may save a
            checkpoint.
        group_by_length: whether the examples of an update have similar lengths, which saves
            padding; else they are a random sample.
        max_prompt_tokens: the length limit of a prompt; None uses the default of the tokenizer's
            model.
        max_response_tokens: the most tokens of a solution, counted from the first trained token to
            the end token; None uses the default of the tokenizer's model.
        on_too_long: what to do with an example that exceeds a length limit: "error" or "drop".
            None uses the default of the tokenizer's model. A limit that is None then drops only a
            few outliers, or else stops the run.
        on_overlap: what to do with prompts of the train split that are also in the validation
            or test split: "drop", "warn" (keep them) or "error". "auto" drops them, but stops if
            they are the majority. It does not apply to `corpus` or `rollouts`.
        seed: seeds the order of the examples. None uses `seed_everything`'s seed on rank 0, or else
            0; a resumed run keeps the seed that it began with.

    Attributes:
        rollout_step: the number of blocks of `updates_per_step` updates that the run has begun.
        end_token_ids: the tokens that end the solutions, known after `setup`. The saved policy
            stops generating at these tokens.

    Raises:
        UserError: both `corpus` and `rollouts` are set, a training prompt has no solution, or an
            example exceeds the length limits.
    """

    # The algorithm adds this loop to the Trainer, instead of `rlzoo.loop.RolloutLoop`.
    loop_class = "rlzoo.loop.supervised.SupervisedLoop"
    # Whether any example or validation prompt has images. It is set by `setup`.
    has_images = False
    is_set_up = False

    def __init__(
        self,
        source: PromptSource,
        tokenizer: PreTrainedTokenizerBase,
        *,
        corpus: Annotated[Sequence[tuple[Any, Any]] | None, Effect.RUN] = None,
        rollouts: Annotated[PathText | None, Effect.CONTENT] = None,
        assistant_turns: Annotated[AssistantTurns, Effect.RUN] = "last",
        end_of_turn: Annotated[EndOfTurn, Effect.CONTENT] = "template",
        loss_keys: Annotated[Sequence[LossKey], Effect.CONTENT] = LOSS_KEYS,
        batch_size: Annotated[AtLeast1, Effect.RUN] = 128,
        updates_per_step: Annotated[AtLeast1, Effect.RUN] = 50,
        group_by_length: Annotated[bool, Effect.RUN] = True,
        max_prompt_tokens: Annotated[AtLeast1 | None, Effect.CONTENT] = None,
        max_response_tokens: Annotated[AtLeast1 | None, Effect.SCORES] = None,
        on_too_long: Annotated[Literal["error", "drop"] | None, Effect.CONTENT] = None,
        on_overlap: OnOverlap = "auto",
        seed: Annotated[Seed | None, Effect.RUN] = None,
    ) -> None:
        super().__init__()
        for name, value in {"source": source, "tokenizer": tokenizer}.items():
            if isinstance(value, str | int | float):
                raise UserError(
                    f"SFTDataModule: {name} must be a loaded object, but got {value!r}."
                )
        if corpus is not None and rollouts is not None:
            raise UserError("datamodule.corpus and datamodule.rollouts are both set. Choose one.")
        if rollouts is not None and (assistant_turns, end_of_turn) != ("last", "template"):
            raise UserError(
                "datamodule.rollouts trains on all generated tokens as they are. Remove"
                " datamodule.assistant_turns and datamodule.end_of_turn."
            )
        self.source = source
        self.tokenizer = tokenizer
        self.corpus: Sequence[Pair] = () if corpus is None else corpus
        if rollouts is not None:
            self.corpus = correct_responses(rollouts, "datamodule.rollouts", tokenizer)
        self._given_corpus = corpus
        self._rollouts = rollouts
        self._training_keys: Array | None = None
        # The row keys of the prompts that are left out of training because they are held out.
        self._dropped_keys = np.zeros(0, np.uint64)
        self.uses_train_split = corpus is None and rollouts is None
        # Only some sources, such as `FilePrompts`, have this method.
        if hasattr(source, "require"):
            source.require(solution=self.uses_train_split)
        self.assistant_turns = assistant_turns
        self.end_of_turn = end_of_turn
        self.loss_keys = tuple(loss_keys)
        self.end_token_ids = set[int]()
        # Each data source has its own encoder, since it may have its own template.
        self._encoders: dict[str | None, TargetEncoder] = {}
        self.batch_size = batch_size
        self.updates_per_step = updates_per_step
        self.group_by_length = group_by_length
        defaults = model_defaults(tokenizer.name_or_path)
        self.max_prompt_tokens = max_prompt_tokens or defaults.max_prompt_tokens
        self.max_response_tokens = max_response_tokens or defaults.max_solution_tokens
        limits = {
            "max_prompt_tokens": max_prompt_tokens,
            "max_response_tokens": max_response_tokens,
        }
        self._default_limits = [name for name, limit in limits.items() if limit is None]
        self.on_too_long = on_too_long or defaults.on_too_long
        self._drops_by_default = on_too_long is None and self.on_too_long == "drop"
        self.on_overlap = on_overlap
        self.seed = default_seed() if seed is None else seed
        self._is_seed_given = seed is not None
        # Examples are loaded in chunks, each for several updates. This caches the current chunk as
        # (its index, its examples).
        self._pool: tuple[int, list[Pair]] = (-1, [])
        # Maps the index of a pass over the corpus to the shuffled order of examples in that pass.
        self._orders: dict[int, Array] = {}
        # The order of examples in a weighted mixture of data sets. If set, it is used instead of
        # `_orders`.
        self._mixed_order: MixedCorpusOrder | None = None
        self.val_pairs: Sequence[Pair] = ()
        self._validation: list[RolloutBatch] = []
        self._validation_budget = 0
        self.rollout_step = 0
        self._fingerprint: dict[str, Any] = {}

    def check_limits(self, limits: Limits, max_epochs: int | None = None) -> None:
        """Raises a UserError if no limit can end the run."""
        limit = limits.max_updates
        step = self.updates_per_step
        if limit is None and limits.max_seconds is None and max_epochs in (None, -1):
            raise UserError(
                "algo=sft does not generate responses, so limits.max_responses and"
                " limits.max_tokens are never reached. Set limits.max_updates or"
                " limits.max_seconds."
            )
        if limit is not None and limit % step:
            log.warning(
                f"limits.max_updates={limit} is not a multiple of"
                f" datamodule.updates_per_step={step}, so the run will make"
                f" {-(-limit // step) * step} updates."
            )

    # --- examples ---------------------------------------------------------------------------

    def _keep_recorded_limits(self) -> None:
        """Gives a resumed run its recorded value of each length limit that the user has not set."""
        if self.trainer is None or not self._default_limits:
            return
        state = readable_state(vars(self.trainer).get(CKPT_PATH))
        for name in self._default_limits:
            if limit := value_at(state, f"callbacks.Loop.record.settings.datamodule.{name}"):
                setattr(self, name, limit)

    def setup(self, stage: str) -> None:
        self.is_set_up = True
        if stage == "fit":
            self._keep_recorded_limits()
        # All ranks need the same seed, since they split the same examples of each update among
        # themselves.
        share_seed(self)
        self._set_seed(self.seed)
        apply_on_too_long(self.source, self.on_too_long)
        # A `RolloutDataModule` may have used the same source in the meantime.
        if hasattr(self.source, "require"):
            self.source.require(solution=self.uses_train_split)
        if stage == "fit" and self._drops_by_default and not resumed_data_state(self.trainer):
            self.check_limits_fit(self._default_limits)
        train = self.source.load("train") if self.uses_train_split else None
        # Load the validation split after the training split, since the file that is opened first
        # must have all the columns that the settings name.
        val = self.source.load("val")
        self.has_images = has_images(val) or has_images(train or ())
        if train is not None:
            remaining = self.without_held_out(as_lazy(train), as_lazy(val), stage)
            self._training_keys = keys_of_split(remaining)
            pairs = WorkedSolutions(remaining)
            self.corpus = pairs if isinstance(train, LazyPrompts) else [*pairs]
        self.corpus, train_hashes = self.check_lengths(self.corpus, "the corpus")
        self.mix_sources(val)
        if len(self.corpus) < self.batch_size:
            log.warning(
                f"The corpus has {len(self.corpus)} examples, fewer than"
                f" datamodule.batch_size={self.batch_size}, so batches will contain duplicates."
            )
        solved = [to_pair(prompt) for prompt in val if (prompt.solution or "").strip()]
        if len(solved) < len(val):
            log.warning(
                f"{len(val) - len(solved)} of {len(val)} validation prompts have no worked"
                " solution, so val/loss covers only the remaining prompts."
            )
        if not solved:
            return
        self.val_pairs, val_hashes = self.check_lengths(solved, "the validation split")
        shared = train_hashes & val_hashes
        if shared and not self.uses_train_split:
            log.warning(
                f"{len(shared)} of {len(val_hashes)} validation prompts also appear in the training"
                " data, so val/loss will be too optimistic. Remove them from one of the files."
            )

    def without_held_out(self, train: LazyPrompts, val: LazyPrompts, stage: str) -> LazyPrompts:
        """Applies `on_overlap`. A resumed run leaves out the same prompts as before."""
        held_out = held_out_splits(self.source, val)
        if state := resumed_data_state(self.trainer):
            keys = dropped_keys(state, self.on_overlap, val.hashes.questions.tolist())
            self._dropped_keys = np.array(keys, np.uint64)
        elif stage == "fit":
            self._dropped_keys = keys_to_drop(train, held_out, self.on_overlap)
        remaining = without_keys(train, self._dropped_keys)
        if world()[0] == 0:
            log_overlap(train, remaining, held_out)
        return remaining

    def training_keys(self) -> Array | None:
        """Returns hashes of the training questions, to detect test questions among them.

        Returns None if the corpus does not reveal its questions.
        """
        if self._rollouts is not None:
            return keys_of_rollouts(rollout_files(self._rollouts, "datamodule.rollouts"))
        if self._given_corpus is not None:
            return keys_of_corpus(self._given_corpus)
        return self._training_keys

    def sample_prompts(self) -> list[Prompt]:
        """Returns the corpus as prompts; see `sampling_step` for one that is not a list."""
        indices = range(0, len(self.corpus), sampling_step(self.corpus))
        return [to_prompt(self.corpus[i]) for i in indices]

    def mix_sources(self, val: Sequence[Prompt]) -> None:
        """Logs each data set's share of the corpus, and applies the mixture weights, if any."""
        if isinstance(self.corpus, WorkedSolutions):
            sources = self.corpus.prompts.sources
        elif self.uses_train_split:
            sources = SourceIndex.from_names([to_prompt(pair).source for pair in self.corpus])
        else:
            return
        weights = getattr(self.source, "source_weights", None)
        if sources and weights:
            self._mixed_order = MixedCorpusOrder(sources, weights, self.seed)
        if sources and world()[0] == 0:
            log.info(describe_sources(sources, source_shares(sources, weights), val))

    def check_limits_fit(self, names: Sequence[str]) -> None:
        """Raises a UserError if one of these length limits drops more than a few outliers."""
        if not names:
            return
        context = limits_of(self.tokenizer).longest
        # An example that is far over the limits would be tokenized only in part.
        unlimited = copy.copy(self)
        unlimited.max_prompt_tokens = unlimited.max_response_tokens = context or LONGEST
        unlimited._encoders = {}
        with without_data_log(), naming_row(self.source):
            for split, label, pairs in self.sampled_examples():
                examples = [unlimited.encode(pair, name) for name, pair in pairs.items()]
                for key in names:
                    lengths = [max(map(LENGTH_OF[key], rows)) for rows in examples]
                    check_outliers(lengths, key, getattr(self, key), context, split, label)

    def sampled_examples(self) -> Iterator[tuple[str, str, dict[str, Pair]]]:
        """Yields a split, a description and a sample of named examples, for each data set."""
        for split, kind in SPLITS.items():
            label = f"{kind} examples"
            if split == "train" and not self.uses_train_split:
                indices = range(0, len(self.corpus), max(1, len(self.corpus) // NUM_MEASURED))
                yield split, label, {str(i): self.corpus[i] for i in indices}
                continue
            for name, prompts in samples(self.source.load(split)):
                pairs = {x.id: to_pair(x) for x in prompts if (x.solution or "").strip()}
                yield split, label if name is None else f"{label} of {name}", pairs

    def check_lengths(self, corpus: Sequence[Pair], name: str) -> tuple[Sequence[Pair], set[int]]:
        """Returns the examples within the length limits, and hashes of their tokenized prompts.

        If the corpus is not a list, only a sample is checked. Its examples that are too long are
        dropped, or raise an error, when they are used.

        Raises:
            UserError: a solution is empty, an example is too long, or none is left.
        """
        valid = []
        num_dropped = 0
        hashes = set()
        checked = range(0, len(corpus), sampling_step(corpus))
        for i in checked:
            pair = corpus[i]
            if not len(pair[1].strip() if isinstance(pair[1], str) else pair[1]):
                raise UserError(f"Example {i} of {name} has an empty solution. Remove it.")
            rows = self.encode(pair, str(i))
            problem = self.length_problem(rows)
            if problem is None:
                for row in rows:
                    check_example(limits_of(self.tokenizer), str(i), row)
                    self.end_token_ids.update(() if has_token_ids(pair) else end_tokens(row))
                valid.append(i)
                hashes.add(hash(rows[-1].input_key))
            elif self.on_too_long == "error":
                raise UserError(
                    f"{self.row_prefix(pair)}Example {i} of {name} has {problem}. Raise the limit,"
                    " or drop such examples with datamodule.on_too_long=drop."
                )
            else:
                num_dropped += 1
        if num_dropped:
            log.warning(
                f"Dropped {num_dropped} of {len(checked)} examples from {name} because they are too"
                " long."
            )
        if not valid:
            raise UserError(
                f"No examples are left in {name}: {num_dropped} of {len(corpus)} exceed"
                f" datamodule.max_prompt_tokens={self.max_prompt_tokens} or"
                f" max_response_tokens={self.max_response_tokens}. Raise these limits, or use a"
                " different dataset."
            )
        return [corpus[i] for i in valid] if isinstance(corpus, list) else corpus, hashes

    def row_prefix(self, pair: Pair) -> str:
        """Returns an example's file and line, if known, as a prefix for a message."""
        return row_prefix(self.source, pair.prompt if isinstance(pair, Example) else None)

    def length_problem(self, rows: Sequence[BatchRow]) -> str | None:
        """Returns a message if any of these sequences exceeds a length limit, or else None."""
        prompt_tokens = max(len(row.prompt_ids) for row in rows)
        response_tokens = max(len(row.response_ids) for row in rows)
        bound = max(at_least(row.prompt_ids) for row in rows)
        if prompt_tokens > self.max_prompt_tokens:
            limit = f"datamodule.max_prompt_tokens={self.max_prompt_tokens}"
            return f"{bound}{prompt_tokens} prompt tokens, over {limit}"
        if response_tokens > self.max_response_tokens:
            limit = f"datamodule.max_response_tokens={self.max_response_tokens}"
            return f"a solution of {bound}{response_tokens} tokens, over {limit}"
        return None

    def encode(self, pair: Pair, name: str = "of the corpus") -> list[BatchRow]:
        """Tokenizes an example into its training sequences.

        Error messages use `name` for an example that has no id.
        """
        prompt = to_prompt(pair, name)
        if has_token_ids(pair):
            token_ids: Any = pair[1]
            return [BatchRow(prompt.token_ids, torch.tensor([*map(int, token_ids)]))]
        if prompt.source not in self._encoders:
            template = self.source.template.of_source(prompt.source)
            # The result is unused: encoding one prompt checks the chat template.
            template.encode([prompt], self.tokenizer, self.max_prompt_tokens, "keep")
            self._encoders[prompt.source] = TargetEncoder(
                template,
                self.tokenizer,
                self.assistant_turns,
                self.end_of_turn,
                self.loss_keys,
                self.max_prompt_tokens,
                self.max_response_tokens,
            )
        encoder = self._encoders[prompt.source]
        image_prompt = encoder.template.image_prompt(prompt, self.tokenizer, encoder.options)
        media = {"media_hash": prompt.media_hash, "images": image_prompt and image_prompt.images}
        return [row._replace(**media) for row in encoder.encode(prompt)]

    # --- updates ----------------------------------------------------------------------------

    def update(
        self,
        pairs: Sequence[Pair],
        budget: int,
        padded: bool = False,
        rank: int = 0,
        world_size: int = 1,
    ) -> Update:
        """Builds one rank's microbatches for an optimizer step on these examples.

        The loss is divided by the number of target tokens on all ranks, so that the gradient is a
        single mean over them.

        Args:
            budget, padded: the tokens per microbatch, and whether rows are padded; see
                `rlzoo.learning.microbatching.pack`.
        """
        rows = [row for pair in pairs for row in self.encode(pair)]
        # Lengths are checked again, since `setup` may have checked only a sample of the corpus.
        if problem := self.length_problem(rows):
            raise UserError(f"An example in the corpus has {problem}. Raise the limit.")
        divisor = float(sum(map(count_targets, rows)))
        sizes = [group_size([len(row.prompt_ids) + len(row.response_ids)]) for row in rows]
        microbatches = pack(sizes, world_size, budget, padded)[rank]
        pad = self.tokenizer.pad_token_id
        return Update([collate([rows[i] for i in part], pad, divisor) for part in microbatches])

    def updates(self, budget: int, padded: bool) -> Iterator[Update]:
        """Yields this rank's part of each of the next `updates_per_step` updates.

        The corpus repeats when it is used up.
        """
        first = self.rollout_step * self.updates_per_step
        self.rollout_step += 1
        for i in range(self.updates_per_step):
            update = self.update(self.examples(first + i), budget, padded, *world())
            update.index = i
            update.last = i == self.updates_per_step - 1
            yield update

    def validation(self, budget: int, padded: bool) -> list[RolloutBatch]:
        """Returns this rank's microbatches of the validation examples, which are cached."""
        if not self._validation or budget != self._validation_budget:
            self._validation = []
            self._validation_budget = budget
            for start in range(0, len(self.val_pairs), self.batch_size):
                pairs = self.val_pairs[start : start + self.batch_size]
                self._validation += self.update(pairs, budget, padded, *world()).microbatches
        return self._validation

    def examples(self, index: int) -> list[Pair]:
        """Returns the examples of the run's update number `index`.

        The examples of several updates are loaded together and cut into batches, which are used in
        a seeded random order.
        """
        num_updates = self._updates_per_pool()
        pool, position = divmod(index, num_updates)
        if self._pool[0] != pool:
            size = self.batch_size * num_updates
            pairs = [self.corpus[i] for i in self.corpus_indices(pool * size, (pool + 1) * size)]
            if self.on_too_long == "drop" and not isinstance(self.corpus, list):
                pairs = self.replace_too_long(pairs)
            if self.group_by_length:
                pairs.sort(key=example_size)
            self._pool = pool, pairs
        order = list(range(num_updates))
        random.Random(derive_seed(self.seed, "sft", pool)).shuffle(order)
        start = order[position] * self.batch_size
        return self._pool[1][start : start + self.batch_size]

    def _updates_per_pool(self) -> int:
        if not self.group_by_length:
            return POOL
        # Sorting a pool that is larger than the corpus would fill each batch with copies of a few
        # examples.
        return min(POOL, max(1, len(self.corpus) // self.batch_size))

    def replace_too_long(self, pairs: list[Pair]) -> list[Pair]:
        """Replaces examples that are too long by repeats of the other examples.

        If all are too long, they are returned unchanged.
        """
        valid = [pair for pair in pairs if self.length_problem(self.encode(pair)) is None]
        return (valid * len(pairs))[: len(pairs)] or pairs

    def corpus_indices(self, start: int, stop: int) -> list[int]:
        """Maps positions `start` to `stop` of the training order to indices into the corpus.

        Each pass over the corpus has its own order.
        """
        if self._mixed_order is not None:
            return [*map(self._mixed_order.index, range(start, stop))]
        size = len(self.corpus)
        passes = range(start // size, (stop - 1) // size + 1)
        for number in {*passes} - self._orders.keys():
            self._orders[number] = shuffled(size, self.seed, "sft", "order", number)
        self._orders = {number: self._orders[number] for number in passes}
        return [int(self._orders[i // size][i % size]) for i in range(start, stop)]

    def _set_seed(self, seed: int) -> None:
        """Sets the seed, and clears the cached orders of examples that depend on it."""
        self.seed = seed
        self._pool = (-1, [])
        self._orders = {}
        if self._mixed_order is not None:
            self._mixed_order.set_seed(seed)

    def exhausted(self) -> str | None:
        # The corpus repeats, so the data never runs out.
        return None

    def train_dataloader(self) -> Iterable[Update]:
        loop: Any = cast(lightning.Trainer, self.trainer).lightning_module.loop
        return UpdateLoader(loop.updates, loop.updates_per_epoch)

    def val_dataloader(self) -> Iterable[str]:
        return placeholder_loader()

    # --- resuming ---------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        return {
            SCHEMA_KEY: SCHEMA,
            "rollout_step": self.rollout_step,
            "fingerprint": self.fingerprint(),
            "dropped_keys": self._dropped_keys.tolist(),
            "seed": self.seed,
        }

    def load_state_dict(self, state: dict[str, Any], exact: bool = True) -> None:
        migrate_data_state(state)
        add_supervised_seed(state, self.seed if self._is_seed_given else None)
        now = self.fingerprint()
        before = state["fingerprint"] or {}
        changed = [key for key in before if key in DIGESTS and before[key] != now[key]]
        changes = [f"the {DIGESTS[key]} differ" for key in changed]
        try:
            check_changes(unexplained_changes(changes, state))
            self._restore_seed(state["seed"])
        except UserError:
            # A validation continues nothing, so it accepts a checkpoint from other data.
            if self.trainer is None or self.trainer.state.fn != "validate":
                raise
            return
        self.rollout_step = state["rollout_step"]

    def _restore_seed(self, saved: int) -> None:
        """Restores the seed of a resumed run, so that the order of examples stays the same.

        Raises:
            UserError: the user has given a seed that differs from the saved one.
        """
        if not self._is_seed_given:
            self._set_seed(saved)
        elif saved != self.seed:
            raise UserError(
                f"SFTDataModule: seed={self.seed} would change the order of the examples in the"
                f" resumed run. Pass seed={saved}, the seed that the run started with."
            )

    def fingerprint(self) -> dict[str, Any]:
        """Returns digests of the data, with which a resumed run detects that it has changed."""
        if not self._fingerprint:
            pairs = [self.corpus[i] for i in range(min(8, len(self.corpus)))]
            prompts = [replace(to_prompt(pair), id=str(i)) for i, pair in enumerate(pairs)]
            if not has_token_ids(pairs[0]):
                template = self.source.template
                limit = self.max_prompt_tokens
                prompts = template.encode(prompts, self.tokenizer, limit, "keep")
            targets = [row.response_ids.tolist() for pair in pairs for row in self.encode(pair)]
            sampled = range(0, len(self.corpus), sampling_step(self.corpus))
            hashes = [text_hash(further_parts(self.corpus[i])) for i in sampled]
            self._fingerprint = {
                "corpus": hash_corpus(self.corpus),
                "messages": text_hash(str(hashes)),
                "rendered": hash_prompts(prompts)["tokens"],
                "targets": text_hash(str(targets)),
                # A resume may change these examples. The best weights are then chosen anew.
                "val": hash_corpus(self.val_pairs),
            }
        return self._fingerprint


class Example(tuple[Any, Any]):
    """A (question or chat, solution) pair that also keeps the `Prompt` it was made from.

    The prompt provides the messages and the data source.
    """

    prompt: Prompt

    @classmethod
    def from_prompt(cls, prompt: Prompt) -> Self:
        example = cls((prompt.turns or prompt.question, prompt.solution))
        # Clear the environment's observation, since the text of a supervised example already
        # contains it.
        example.prompt = replace(prompt, observation="")
        return example


class WorkedSolutions(Sequence[Pair]):
    """A lazy sequence of the (question, solution) pairs of prompts."""

    def __init__(self, prompts: LazyPrompts) -> None:
        self.prompts = prompts

    def __len__(self) -> int:
        return len(self.prompts)

    def __getitem__(self, index: Any) -> Any:
        return to_pair(self.prompts[index])


def to_pair(prompt: Prompt) -> Pair:
    """Converts a prompt to a (question or chat, solution) pair."""
    if not (prompt.solution or "").strip():
        raise UserError(
            f"algo=sft needs worked solutions, but prompt {prompt.id} has none. Set"
            " data.solution_column or datamodule.corpus."
        )
    return Example.from_prompt(prompt)


def to_prompt(pair: Any, name: str = "") -> Prompt:
    """Converts a (question, solution) pair to a `Prompt`.

    The prompt includes the solution, unless the pair consists of token ids.
    """
    if isinstance(pair, Example):
        return pair.prompt
    question, solution = pair
    if has_token_ids(pair):
        return Prompt(name, "", "", token_ids=tuple(map(int, question)))
    if excess := find_excess(pair, ROW):
        raise UserError(f"datamodule.corpus: example {name} {excess.description}. Remove it.")
    try:
        turns, completion = (read_messages(x) if is_chat(x) else None for x in pair)
    except InvalidRow as problem:
        raise UserError(f"datamodule.corpus: a chat in example {name} {problem}.") from None
    question = message_text(turns[-1]) if turns else question
    solution = message_text(completion[-1]) if completion else solution
    return Prompt(name, question, "", solution, turns=turns, observation="", completion=completion)


def is_chat(part: str | Chat | Sequence[int]) -> bool:
    return len(part) > 0 and isinstance(part[0], Mapping)


def has_token_ids(pair: Pair) -> bool:
    return not isinstance(pair[1], str) and not is_chat(pair[1])


def flat(part: str | Chat | Sequence[int]) -> str | Sequence[int]:
    """Returns a question or solution as it is, or as one JSON string if it is a chat."""
    return json.dumps(part, default=str) if is_chat(part) else part  # type: ignore[return-value]


def further_parts(pair: Pair) -> str:
    """Returns the extra content of an example as one string, or "" if there is none.

    Extra content is whatever the question and solution do not cover: further messages, further
    fields of the last message, template arguments and images.
    """
    if not isinstance(pair, Example):
        return ""
    messages = pair.prompt.completion or ()
    # The last message's content is left out, since it is the pair's solution.
    last = [x for m in messages[-1:] for key, x in m.items() if key not in ("role", "content")]
    parts = [*messages[:-1], *last, *pair.prompt.template_arguments.items()]
    return "".join(map(str, parts)) + pair.prompt.media_hash


def example_size(pair: Pair) -> int:
    """Returns an example's length in characters or tokens, which is the key for sorting."""
    return sum(len(flat(part)) for part in pair) + len(further_parts(pair))


def count_targets(row: BatchRow) -> int:
    return len(row.response_ids) if row.generated is None else int(row.generated.sum())


def end_tokens(row: BatchRow) -> list[int]:
    """Returns the id of the last token in each span of target tokens of a sequence."""
    spans = target_spans(row)
    return [int(row.response_ids[stop - 1]) for _, stop in spans]


def keys_of_corpus(corpus: Sequence[Pair]) -> Array | None:
    """Returns hashes of a corpus's questions, or None if they are not available.

    That is the case for token ids, and for a corpus that is neither a list nor a tuple, since
    making its examples may be slow or random.
    """
    if not isinstance(corpus, list | tuple) or any(map(has_token_ids, corpus)):
        return None
    return keys_of_prompts(index_prompts([to_prompt(pair) for pair in corpus]))


def sampling_step(corpus: Sequence[Pair]) -> int:
    """Returns the stride with which a corpus is sampled for checks and digests.

    It is 1 for a list. For other sequences it selects `NUM_SAMPLED` examples or somewhat more.
    """
    return 1 if isinstance(corpus, list) else max(1, len(corpus) // NUM_SAMPLED)


def hash_corpus(corpus: Sequence[Pair]) -> dict[str, Any]:
    """Returns the number of examples, and a digest of questions and solutions in order.

    If the corpus is not a list, the digest covers only a sample.
    """
    hasher = hashlib.blake2b(digest_size=16)
    for i in range(0, len(corpus), sampling_step(corpus)):
        for part in (flat(half) for half in corpus[i]):
            if isinstance(part, str):
                hasher.update(to_bytes(part) + b"\1\0\0")
            else:
                hasher.update(array("q", part).tobytes())
    return {"count": len(corpus), "texts": hasher.hexdigest()}


def check_example(limits: TokenLimits, name: str, row: BatchRow) -> None:
    """Raises a UserError unless the model supports the tokens and length of a sequence."""
    check_prompts(limits, [Prompt(name, "", "", token_ids=tuple(row.prompt_ids))])
    check_ids(limits, f"The solution of {name!r}", int(row.response_ids.max()))
    length = len(row.prompt_ids) + len(row.response_ids)
    if limits.longest is not None and length > limits.longest:
        raise UserError(
            f"Example {name!r} has {length} tokens with its solution, but {limits.path} supports"
            f" sequences of at most {limits.longest} tokens. Remove longer examples from the data."
        )


def target_spans(row: BatchRow) -> Sequence[tuple[int, int]]:
    """Returns the (start, stop) spans of the tokens to train on in a sequence's response."""
    return [(0, len(row.response_ids))] if row.generated is None else answer_spans(row.generated)


def correct_responses(
    path: str, key: str, tokenizer: PreTrainedTokenizerBase | None = None
) -> list[tuple[Sequence[int], Sequence[int]]]:
    """Returns the (prompt, response) token ids of the correct rollouts in a run's files."""
    pairs: list[tuple[Sequence[int], Sequence[int]]] = []
    for file in rollout_files(path, key):
        rollouts = read_rollouts(file, 0, tokenizer)
        if has_images(rollouts.prompts):
            raise UserError(
                f"{key}={path} contains prompts with images, which this setting does not support."
                f" Train on them with replay={path} and algo=raft."
            )
        for i in rollouts.correct.nonzero()[:, 0].tolist():
            for row in rollouts.rows([i])[0].sequences():
                response = tuple(row.response_ids.tolist())
                for start, stop in target_spans(row):
                    pairs.append(((*row.prompt_ids, *response[:start]), response[start:stop]))
    if not pairs:
        raise UserError(f"{key}={path} has no correct response to train on.")
    return pairs
