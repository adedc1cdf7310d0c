import dataclasses
from collections.abc import Mapping, Sequence
from os.path import commonprefix
from typing import Annotated, Any, Literal, NamedTuple, Unpack

import numpy as np
import torch
from torch import Tensor

from rlzoo.algos.base.needs import Needs
from rlzoo.algos.base.protocols import NO_TEACHER
from rlzoo.algos.distillation.base import Distillation
from rlzoo.algos.distillation.teacher_passes import TeacherInput, sequences_by_teacher
from rlzoo.errors import UserError
from rlzoo.learning.episode_splitting import Entry, pieces_of
from rlzoo.learning.requirements import learns_from
from rlzoo.learning.scoring import write_scores
from rlzoo.learning.traits import Traits
from rlzoo.models.frozen import AVERAGE
from rlzoo.models.loading import longest_sequence
from rlzoo.models.lora.adapters import lora_of
from rlzoo.models.source import Policy
from rlzoo.models.tokenizer import response_text, without_special_tokens
from rlzoo.rewards.math.extraction import without_thoughts
from rlzoo.types import (
    BatchRow,
    EmptyStepBatch,
    OptimizerFactory,
    Overridable,
    Prompt,
    RolloutBatch,
    Rollouts,
)
from rlzoo.types.images import IMAGE
from rlzoo.types.kwargs import OPSDKwargs
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.values import LearningRate, Share

HINT = "\n\nThis is a correct solution:\n\n{}\n\nAnswer the question in your own words."
MAX_PROMPT_TOKENS = 2**20
# Maps each value of the argument `reference`, which chooses the teacher's weights, to the model
# name that `self.logprobs` takes.
TEACHER_NAMES = {"current": "policy", "initial": "ref", "average": AVERAGE}


class HintedPrompt(NamedTuple):
    """A prompt's tokens, without and with the hint that the teacher sees."""

    plain: Sequence[int]
    hinted: Sequence[int]

    def sequences(self, row: BatchRow) -> list[BatchRow]:
        """Returns a response's training sequences, with the hint inserted into their prompts."""
        return [x._replace(prompt_ids=insert_hint(x.prompt_ids, *self)) for x in row.sequences()]


@checks_arguments
class OPSD(Distillation):
    """On-policy self-distillation (arXiv:2601.18734).

    The teacher is the policy itself, with a worked solution as a hint in its prompt. The advantage
    of a token is its log-prob with the hint minus its log-prob without it. A response does not
    train if it has no hint, or if it no longer fits the model's context with the hint. Rewards do
    not enter the loss. In an agent's episode, the first prompt of each sequence gets the hint.

    The defaults depart from the paper in two ways: they compare the generated tokens, not whole
    distributions; and the teacher is the current policy, not the initial one. opsd_paper.yaml has
    the choices of the authors' first release. experiments/distillation/README.md lists what still
    differs, and has the settings of their current release.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto". The default depends on the model's size and on LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None means full fine-tuning.
        reference: the weights of the teacher: "current", "initial", or "average", an exponential
            moving average of the policy's. The reference of `kl_coef` stays the initial policy.
        teacher_rate: with `reference="average"`, the fraction of the way that the average moves
            towards the policy in each rollout step.

    `Distillation` explains `divergence`, `top_k` and `top_k_of`.

    `PolicyAlgorithm.__init__` explains the arguments that all algorithms share.
    """

    traits = Traits(uses_rewards=False)

    def __init__(
        self,
        policy: Policy,
        optimizer: OptimizerFactory | None = None,
        *,
        lr: LearningRate | None = None,
        lora: Mapping[str, Any] | None = None,
        reference: Literal["current", "initial", "average"] = "current",
        teacher_rate: Annotated[Share, Needs("reference", ("average",))] = 0.05,
        **shared: Unpack[OPSDKwargs],
    ) -> None:
        super().__init__(policy, optimizer, lr=lr, lora=lora, **shared)
        self.reference = reference
        self.traits = self.traits._replace(
            is_own_teacher=True,
            needs_reference_model=reference == "initial",
            average_rate=teacher_rate if reference == "average" else None,
        )
        # The current step's prompts with the teacher's hint added, keyed by the values in
        # `batch.teacher_index`.
        self._hinted_prompts: dict[int, HintedPrompt] = {}
        if reference == "average":
            refuse_average_with(self.policy_source.options.get("lora", lora))

    @default_hooks
    def build_models(self) -> None:
        super().build_models()
        if self.traits.average_rate is not None:
            # Check again that the moving-average teacher is not combined with LoRA, since the
            # loaded model may come with its own adapters.
            refuse_average_with(lora_of(self.policy))
            self.frozen[AVERAGE] = self.policy_source.build()

    @learns_from("solutions")
    def hints(self, rollouts: Rollouts) -> Sequence[str | Tensor | None]:
        """Returns the teacher's hint for each of the N responses: a text, token ids or None.

        The default is the worked solution of the response's prompt.
        """
        return [rollouts.prompts[i].solution for i in rollouts.group_ids.tolist()]

    def hinted_ids(self, prompt: Prompt, hint: str | Tensor) -> tuple[int, ...]:
        """Appends a hint to a prompt, and returns the token ids of the result."""
        data = self.trainer.datamodule
        if isinstance(hint, Tensor | np.ndarray | list | tuple):
            solution = without_thoughts(response_text(data.tokenizer, torch.as_tensor(hint)))
            hint = without_special_tokens(data.tokenizer, solution).strip()
        text = HINT.format(hint)
        # Replace image placeholders in the hint, which would be mistaken for the prompt's images.
        if prompt.images is not None:
            text = text.replace(IMAGE, "[image]")
        turns = prompt.turns
        if turns is not None:
            turns = (*turns[:-1], {**turns[-1], "content": turns[-1]["content"] + text})
        hinted = dataclasses.replace(prompt, question=prompt.question + text, turns=turns)
        # Without an observation, encoding would reset the environment with the hinted question.
        hinted = dataclasses.replace(hinted, observation=prompt.observation or "")
        (encoded,) = data.source.template.encode([hinted], data.tokenizer, MAX_PROMPT_TOKENS)
        return tuple(encoded.token_ids)

    def _encode_hints(self, rollouts: Rollouts) -> dict[int, HintedPrompt]:
        """Returns the hinted prompt of each response, keyed by the response's index.

        Responses that have no hint, or exceed the model's context with it, are left out.
        """
        longest = longest_sequence(self.policy.config) or MAX_PROMPT_TOKENS
        # Caches the encoded prompts, since the responses to a prompt often share a hint.
        encoded: dict[tuple[str, int], tuple[int, ...]] = {}
        prompts = {}
        num_too_long = 0
        # The list keeps all hints alive, so that no two of them have the same `id`.
        hints = [*self.hints(rollouts)]
        for i, (hint, row) in enumerate(zip(hints, rollouts.rows(), strict=True)):
            if hint is None or (isinstance(hint, str) and not hint.strip()):
                continue
            prompt = rollouts.prompts[int(rollouts.group_ids[i])]
            key = prompt.id, id(hint)
            if key not in encoded:
                encoded[key] = self.hinted_ids(prompt, hint)
            hinted = HintedPrompt(prompt.token_ids, encoded[key])
            rows = hinted.sequences(row)
            if any(len(x.prompt_ids) + len(x.response_ids) > longest for x in rows):
                num_too_long += 1
                continue
            prompts[i] = hinted
        if num_too_long and not self.ledger.counts["hints/too_long"]:
            self.warn_once(
                f"{num_too_long} of {num_too_long + len(prompts)} responses were not scored by the"
                " teacher, because with the hint added they exceed the model's context length of"
                f" {longest}. They are counted as `hints/too_long` in ledger.csv. Lower"
                " datamodule.max_response_tokens."
            )
        self.ledger.counts["hints/too_long"] += num_too_long
        return prompts

    def assign_teachers(self, rollouts: Rollouts) -> Tensor:
        assert rollouts.selected is not None, "set by training_groups"
        prompts = {i: x for i, x in self._encode_hints(rollouts).items() if rollouts.selected[i]}
        self._hinted_prompts = prompts
        indices = torch.full((len(rollouts),), NO_TEACHER)
        tokens = 0
        for i, row in zip(prompts, rollouts.rows(prompts), strict=True):
            indices[i] = i
            tokens += sum(
                len(x.prompt_ids) + len(x.response_ids) for x in prompts[i].sequences(row)
            )
        self.ledger.record_passes("teacher", self.passes * tokens)
        return indices

    def teacher_inputs(self, batch: RolloutBatch) -> dict[str, TeacherInput]:
        name = TEACHER_NAMES[self.reference]
        # A dummy microbatch, as in the trial update before training, has no hints.
        if isinstance(batch, EmptyStepBatch):
            return {name: TeacherInput.of(batch, batch.response_mask)}
        rows = []
        for index, row in sequences_by_teacher(batch):
            if index != NO_TEACHER:
                rows += self._hinted_prompts[index].sequences(row)
        return {name: TeacherInput.of(batch, batch.teacher_index != NO_TEACHER, rows)}

    def add_scores(self, rollouts: Rollouts) -> None:
        """Computes `hinted_logprobs`, the teacher's log-probs of the responses with a hint.

        The advantages are computed from them.
        """
        if self.traits.compares_distributions:
            return
        prompts = self._encode_hints(rollouts)
        # Maps each training sequence to a copy with the hint inserted into its prompt. A response
        # is one sequence, but an agent's episode may have several.
        hinted: dict[Entry, BatchRow] = {}
        for i, row in zip(prompts, rollouts.rows(prompts), strict=True):
            entries: Sequence[Entry] = pieces_of(rollouts, i) or [i]
            hinted.update(zip(entries, prompts[i].sequences(row), strict=True))
        rollouts.scores.pop("hinted_logprobs", None)
        logprobs = self.teacher_logprobs([*hinted.values()])
        write_scores(rollouts, "hinted_logprobs", zip(hinted, logprobs, strict=True))

    def teacher_logprobs(self, rows: Sequence[BatchRow]) -> list[Tensor]:
        """Returns the teacher's per-token log-probs, [L], for each sequence with a hint.

        Tokens of tool outputs get 0.
        """
        contexts = [
            Prompt("", "", "", token_ids=(*x.prompt_ids,), media_hash=x.media_hash, images=x.images)
            for x in rows
        ]
        model = TEACHER_NAMES[self.reference]
        logprobs = self.logprobs(contexts, [x.response_ids for x in rows], model, phase="teacher")
        pairs = zip(logprobs, rows, strict=True)
        return [x if row.generated is None else x * row.generated for x, row in pairs]

    def compute_advantages(self, rollouts: Rollouts) -> Overridable[list[Tensor]]:
        """Returns per-token advantages, N x [L]: log p(token | hint) - log p(token | no hint).

        The advantages are 0 if the loss is a divergence of distributions.
        """
        if self.traits.compares_distributions:
            return [torch.zeros(size) for size in rollouts.sizes]
        return hint_advantages(rollouts)


def refuse_average_with(lora: object) -> None:
    if lora is not None:
        raise UserError(
            "algo.reference=average does not work with LoRA, since it averages a copy of all"
            " weights. Set algo.reference=initial or current, or train without lora."
        )


def insert_hint(
    context: Sequence[int], plain: Sequence[int], hinted: Sequence[int]
) -> tuple[int, ...]:
    """Inserts the hint's tokens at the end of the last message of the prompt `context`.

    `context` is the first prompt of a training sequence.

    Args:
        plain, hinted: the data set's prompt without and with the hint. Both end in the same tokens
            of the chat template, and the hint goes before those.
    """
    if tuple(context) == tuple(plain):
        return tuple(hinted)
    start = count_equal(plain, hinted)
    ending = plain[start:][::-1]
    hint = hinted[start : len(hinted) - count_equal(ending, hinted[start:][::-1])]
    end = len(context) - count_equal(context[::-1], hinted[start + len(hint) :][::-1])
    return (*context[:end], *hint, *context[end:])


def count_equal(first: Sequence[int], second: Sequence[int]) -> int:
    """Returns the length of the common prefix of two token sequences."""
    return len(commonprefix([tuple(first), tuple(second)]))


def hint_advantages(rollouts: Rollouts) -> list[Tensor]:
    """Returns log p(token | hint) - log p(token | no hint) for each token, N x [L].

    A response without a hint gets zeros.
    """
    plain = rollouts.untruncated(rollouts.scores["old_logprobs"])
    pairs = zip(rollouts.scores["hinted_logprobs"], plain, strict=True)
    return [hinted - old if len(hinted) else 0 * old for hinted, old in pairs]
