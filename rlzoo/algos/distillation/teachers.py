"""Teachers of on-policy distillation: models in memory, or behind `vllm serve MODEL`."""

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel, PreTrainedTokenizerBase

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.data.rollout_files import TEACHER, column_names
from rlzoo.data.templates import PromptTemplate
from rlzoo.data.turn_ends import turn_end_ids
from rlzoo.errors import UserError
from rlzoo.learning.scoring import score_rollouts, scoring_batches
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.images import check_takes_images
from rlzoo.models.initial_weights import refuse_unmerged_adapter
from rlzoo.models.loading import has_merged_lora, load_config
from rlzoo.models.paths import is_address
from rlzoo.models.policy import load_frozen
from rlzoo.models.resumed_run import is_resuming
from rlzoo.models.tokenizer import end_ids_of, load_tokenizer
from rlzoo.rollouts.data import RolloutData
from rlzoo.types import Credit, PolicyFactory, Prompt, RolloutBatch, Rollouts
from rlzoo.types.prompts import get_cell
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import NonNegative, PathText, Temperature

if TYPE_CHECKING:
    from rlzoo.engines.servers.scoring import ScoringServer


# A teacher is a directory, a hub name, a server's address, or a function that builds the model.
Teacher = PathText | PolicyFactory
# Either a single teacher, or a mapping from a data column's values to teachers. Each prompt's value
# in that column then selects its teacher.
TeacherModels = Teacher | Mapping[str, PathText] | None


@checked
class Teachers:
    """One or several teacher models that score each token of the policy's responses.

    `coef` times (log p_teacher - log p_policy) is added to the advantage of each token, unless the
    loss compares whole distributions. The resulting policy gradient is that of -KL(policy ||
    teacher) at each position (arXiv:2306.13649).

    Args:
        teacher: a model with the policy's vocabulary: a directory, a hub name, a function that
            builds it, or the address of a vLLM server (`vllm serve MODEL`). With `column`, a
            mapping from each of its values to a model. None reads log-probs that were recorded with
            the rollouts.
        column: the data column that selects a prompt's teacher, such as subject; None if there is
            only one teacher.
        coef: the weight of the teacher's term in the advantages.
        temperature: the temperature at which the log-probs are computed.

    Attributes:
        models: the teachers by name: "teacher", or "teacher/VALUE" if there are several.
        servers: a client for each teacher that runs on a server, by name. `connect` creates them.
    """

    def __init__(
        self,
        teacher: TeacherModels,
        column: str | None = None,
        coef: NonNegative = 1.0,
        temperature: Temperature = 1.0,
    ) -> None:
        if isinstance(teacher, Mapping) != (column is not None):
            raise UserError(
                f"algo.teacher={teacher} doesn't match algo.teacher_column={column}. Use either a"
                " single teacher without a column, or a column with one teacher per value, such as"
                " {math: MODEL, code: MODEL}."
            )
        self.column = column
        self.coef = coef
        self.models: dict[str, Teacher] = {}
        if isinstance(teacher, Mapping):
            self.models = {f"teacher/{value}": as_teacher(x) for value, x in teacher.items()}
        elif teacher is not None:
            self.models = {"teacher": as_teacher(teacher)}
        self.servers: dict[str, ScoringServer] = {}
        self.check_temperature(temperature)

    def check_temperature(self, temperature: float) -> None:
        """Raises a UserError if a teacher cannot score at this temperature."""
        for model in self.models.values():
            if temperature != 1 and is_address(model):
                raise UserError(
                    f"algo.teacher={model}: a teacher server only returns log-probs at temperature"
                    f" 1, but datamodule.temperature={temperature}. Set the temperature to 1."
                )

    @property
    def are_in_memory(self) -> bool:
        """Whether there are teachers, and none is behind a server."""
        return bool(self.models) and not any(map(is_address, self.models.values()))

    def name_of(self, prompt: Prompt) -> str:
        """Returns the name of a prompt's teacher, or raises a UserError if it has none."""
        if self.column is None:
            return "teacher"
        value = get_cell(prompt.row, self.column)
        if (name := f"teacher/{value}") not in self.models:
            raise UserError(
                f"algo.teacher has no model for {self.column}={value} (prompt {prompt.id!r}). Add"
                " one, or change algo.teacher_column."
            )
        return name

    def check(self, data: RolloutData) -> None:
        """Raises a UserError if a training prompt has no teacher.

        Without any teacher model, every replayed file must contain a teacher's log-probs.
        """
        if self.column is not None:
            for prompt in data.source.load("train"):
                self.name_of(prompt)
        files = data.replay_files
        if not self.models and not (files and all(TEACHER in column_names(f) for f in files)):
            raise UserError(
                "algo.teacher is missing. Set algo.teacher=MODEL (a directory or hub name), or set"
                " replay= to the rollouts/ folder of a run that used a teacher."
            )

    def load(
        self, dtype: torch.dtype, images: bool = False, is_mixed: bool = False
    ) -> dict[str, PreTrainedModel]:
        """Loads the teachers that are not servers.

        Args:
            images: whether prompts may have images.
            is_mixed: whether the run computes in bfloat16.
        """
        addresses = [model for model in self.models.values() if is_address(model)]
        if images and addresses:
            raise UserError(
                f"algo.teacher={addresses[0]}: a teacher server can only score text, but the"
                " prompts contain images. Use the teacher's directory or hub name."
            )
        return {
            name: model() if callable(model) else load_teacher(model, dtype, images, is_mixed)
            for name, model in self.models.items()
            if not is_address(model)
        }

    def connect(self, tokenizer: PreTrainedTokenizerBase) -> None:
        """Connects to the servers, and checks that the teachers have the policy's vocabulary.

        A teacher that is given as a function is not checked.
        """
        for name, model in self.models.items():
            if is_address(model):
                # Imported lazily: the import takes a second.
                from rlzoo.engines.servers.scoring import ScoringServer

                self.servers[name] = ScoringServer(str(model), tokenizer)
            elif isinstance(model, str):
                check_tokenizers(tokenizer, model)

    def score(
        self, student: PolicyAlgorithm, rollouts: Rollouts, groups: Sequence[Sequence[int]]
    ) -> None:
        """Computes `teacher_logprobs` for all responses.

        Without a teacher model, the recorded log-probs are used instead. Nothing is computed if the
        teachers run in each training pass on `groups`, or if the loss uses no advantages.
        """
        if student.traits.compares_distributions or not student.uses_advantages:
            return
        if not self.models:
            check_recorded(rollouts)
            return
        names = [self.name_of(rollouts.prompts[i]) for i in rollouts.group_ids.tolist()]
        with student.ledger.phase("teacher"):
            for name in self.models:

                def score_batch(batch: RolloutBatch, name: str = name) -> dict[str, Tensor]:
                    if server := self.servers.get(name):
                        return {"teacher_logprobs": server.response_logprobs(batch)}
                    batch = batch.without_truncation()
                    scores = student.logprob_passes.named_scores(batch, [f"{name}_logprobs"])
                    (logprobs,) = scores.values()
                    return {"teacher_logprobs": logprobs}

                indices = [i for i, other in enumerate(names) if other == name]
                student.ledger.record_passes("teacher", sum(map(rollouts.num_tokens, indices)))
                score_rollouts(
                    rollouts,
                    scoring_batches(rollouts, indices, student.tokens_per_microbatch),
                    score_batch,
                    pad_token_id=student.pad_token_id,
                )

    def add_advantages(self, credit: Credit, rollouts: Rollouts) -> Credit:
        """Adds coef * (teacher log-prob - policy log-prob) to the per-token advantages.

        This applies to the responses that are selected for training.
        """
        assert rollouts.selected is not None, "set by training_groups"
        policy = rollouts.untruncated(rollouts.scores["old_logprobs"])
        teacher = rollouts.scores["teacher_logprobs"]
        terms = zip(credit.advantages, rollouts.selected, policy, teacher, strict=True)
        return credit._replace(
            advantages=[a + self.coef * train * (t - p) for a, train, p, t in terms]
        )


def as_teacher(given: Teacher | os.PathLike[str]) -> Teacher:
    """Returns a teacher as a string or a function.

    Raises a UserError for a loaded model, which is callable and would be mistaken for a function.
    """
    if isinstance(given, nn.Module):
        raise UserError(
            f"algo.teacher is a loaded {type(given).__name__}. Pass its name or directory, or for a"
            " single teacher a function that returns it: teacher=lambda: model."
        )
    return os.fspath(given) if isinstance(given, os.PathLike) else given


def check_recorded(rollouts: Rollouts) -> None:
    """Raises a UserError if a response replayed from a file lacks the teacher's log-probs."""
    pairs = zip(rollouts.scores["teacher_logprobs"], rollouts.responses, strict=True)
    if missing := sum(len(logprobs) < len(response) for logprobs, response in pairs):
        raise UserError(
            f"{missing} responses in replay= file {rollouts.rollout_step} (counting from 0) have no"
            " teacher log-probs, because the original run didn't record them. Set"
            " algo.teacher=MODEL."
        )


def teacher_config(path: str) -> PretrainedConfig:
    """Loads a teacher's config. Call it first, so that an error names `algo.teacher`."""
    try:
        return load_config(path, key="algo.teacher")
    except UserError as error:
        if "trust_remote_code" not in str(error.__cause__):
            raise
        raise UserError(
            f"algo.teacher={path} requires custom code, which rlzoo doesn't run for teachers. If"
            " you trust it, pass a function that loads it, or the address of `vllm serve MODEL"
            " --trust-remote-code`."
        ) from error


def load_teacher(
    path: str, dtype: torch.dtype, images: bool = False, is_mixed: bool = False
) -> PreTrainedModel:
    config = teacher_config(path)
    # Loading rounds a merged adapter stochastically, whereas each forward pass could round it away.
    if is_mixed and (find_adapter(path) or has_merged_lora(path)):
        dtype = torch.bfloat16
    if images:
        check_takes_images(config, f"algo.teacher={path}")
    return load_frozen(path, str(dtype).removeprefix("torch."), images=images)


def check_tokenizers(tokenizer: Any, teacher: str) -> None:
    """Raises a UserError unless the teacher has all of the policy's tokens, with the same ids.

    In a new run, the teacher must also end its responses with a token that the policy stops at.
    """
    teacher_config(teacher)
    if not is_resuming.get():
        refuse_unmerged_adapter(teacher, "algo.teacher", "move the adapter out of its folder")
    other = load_tokenizer(teacher)
    vocabulary = tokenizer.get_vocab()
    others = other.get_vocab()
    different = [token for token, index in vocabulary.items() if others.get(token) != index]
    if different:
        raise UserError(
            f"algo.teacher={teacher} has a different vocabulary from the policy: {len(different):,}"
            f" of {len(vocabulary):,} tokens differ, such as {different[0]!r}. Choose a teacher"
            " from the same model family."
        )
    ends = teacher_end_ids(other)
    if not is_resuming.get() and {*ends}.isdisjoint(end_ids_of(tokenizer)):
        raise UserError(
            f"algo.teacher={teacher} ends responses with {other.decode(ends[:1])!r}, but the policy"
            f" stops at {tokenizer.eos_token!r}, so it would learn to never stop. Choose an"
            " instruction-tuned policy, or set eos_token in its tokenizer_config.json to the"
            " teacher's token and train it first with algo=sft."
        )


def teacher_end_ids(tokenizer: PreTrainedTokenizerBase) -> list[int]:
    """Returns the tokens with which a teacher may end a response.

    A chat model also lists EOS tokens that it never generates, so its chat template decides.
    """
    if turn_ends := turn_end_ids([PromptTemplate()], tokenizer, []):
        return [*turn_ends, tokenizer.eos_token_id]
    return end_ids_of(tokenizer)
