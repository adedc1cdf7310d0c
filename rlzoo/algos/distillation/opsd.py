import dataclasses
import logging
from collections.abc import Mapping, Sequence
from os.path import commonprefix
from typing import Any, Literal, Unpack

from torch import Tensor

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.learning.pieces import Entry, pieces_of
from rlzoo.learning.scoring import write_scores
from rlzoo.learning.traits import Traits
from rlzoo.models.loading import longest_sequence
from rlzoo.models.source import Policy
from rlzoo.models.tokenizer import response_text, without_special_tokens
from rlzoo.rewards.math.extraction import without_thoughts
from rlzoo.types import BatchRow, OptimizerFactory, Overridable, Prompt, Rollouts
from rlzoo.types.images import IMAGE
from rlzoo.types.kwargs import OPSDKwargs
from rlzoo.utils.values import LearningRate

log = logging.getLogger(__name__)

HINT = "\n\nThis is a correct solution:\n\n{}\n\nAnswer the question in your own words."
MAX_PROMPT_TOKENS = 2**20


class OPSD(PolicyAlgorithm):
    """On-policy self-distillation (arXiv:2601.18734).

    The teacher is the policy itself, with a worked solution as a hint in its prompt. The advantage
    of a token is its log-prob with the hint minus that without it. Responses without a hint do not
    train, nor do those that are too long for the model together with it. Rewards only measure
    accuracy. In an agent's episode, the first prompt of each sequence gets the hint.

    Departs from the paper in two ways: it compares the generated tokens, not whole distributions;
    and the teacher is the current policy, while the paper's code recommends the initial one.

    Args:
        policy: the directory or hub name of a model, or a function that builds it.
        lr: peak learning rate, or "auto"; None chooses by the model's size and LoRA.
        lora: trains low-rank adapters, such as `{"r": 16}`; None trains all weights.
        reference: the weights of the teacher: "current" or "initial".

    `PolicyAlgorithm.__init__` explains the arguments that all algorithms share.
    """

    credit_scores = ("old_logprobs",)
    traits = Traits(uses_rewards=False)

    def __init__(
        self,
        policy: Policy,
        optimizer: OptimizerFactory | None = None,
        *,
        lr: LearningRate | None = None,
        lora: Mapping[str, Any] | None = None,
        reference: Literal["current", "initial"] = "current",
        **shared: Unpack[OPSDKwargs],
    ) -> None:
        super().__init__(policy, optimizer, lr=lr, lora=lora, **shared)
        self.reference = reference
        self.traits = self.traits._replace(needs_reference_model=reference == "initial")

    def hints(self, rollouts: Rollouts) -> Sequence[str | Tensor | None]:
        """Returns the teacher's hint for each of the N responses: a text, token ids or None. The
        default is the worked solution of the response's prompt."""
        return [rollouts.prompts[i].solution for i in rollouts.group_ids.tolist()]

    def hinted_ids(self, prompt: Prompt, hint: str | Tensor) -> tuple[int, ...]:
        """The prompt with a hint, as tokens."""
        data = self.trainer.datamodule
        if isinstance(hint, Tensor):
            solution = without_thoughts(response_text(data.tokenizer, hint))
            hint = without_special_tokens(data.tokenizer, solution).strip()
        text = HINT.format(hint)
        if prompt.images is not None:  # the mark would stand for one of them
            text = text.replace(IMAGE, "[image]")
        turns = prompt.turns
        if turns is not None:
            turns = (*turns[:-1], {**turns[-1], "content": turns[-1]["content"] + text})
        hinted = dataclasses.replace(prompt, question=prompt.question + text, turns=turns)
        (encoded,) = data.source.template.encode([hinted], data.tokenizer, MAX_PROMPT_TOKENS)
        return tuple(encoded.token_ids)

    def add_scores(self, rollouts: Rollouts) -> None:
        """Computes `hinted_logprobs` of the responses that have a hint."""
        longest = longest_sequence(self.policy.config) or MAX_PROMPT_TOKENS
        encoded: dict[tuple[str, int], tuple[int, ...]] = {}  # responses to a prompt share hints
        hinted: dict[Entry, BatchRow] = {}  # each sequence of each response
        indices = []
        num_too_long = 0
        for i, (hint, row) in enumerate(zip(self.hints(rollouts), rollouts.rows(), strict=True)):
            if hint is None:
                continue
            prompt = rollouts.prompts[int(rollouts.group_ids[i])]
            key = prompt.id, id(hint)
            if key not in encoded:
                encoded[key] = self.hinted_ids(prompt, hint)
            rows = [
                x._replace(prompt_ids=insert_hint(x.prompt_ids, prompt.token_ids, encoded[key]))
                for x in row.sequences()
            ]
            if any(len(x.prompt_ids) + len(x.response_ids) > longest for x in rows):
                num_too_long += 1
                continue
            entries: Sequence[Entry] = pieces_of(rollouts, i) or [i]
            hinted.update(zip(entries, rows, strict=True))
            indices.append(i)
        if num_too_long and not self.ledger.counts["hints/too_long"]:
            log.warning(
                f"{num_too_long} of {num_too_long + len(indices)} responses have no teacher: with"
                f" the hint in their prompt they exceed the model's {longest} positions."
                " `hints/too_long` in ledger.csv counts them. Lower datamodule.max_response_tokens."
            )
        self.ledger.counts["hints/too_long"] += num_too_long
        rollouts.scores.pop("hinted_logprobs", None)
        logprobs = self.teacher_logprobs([*hinted.values()])
        write_scores(rollouts, "hinted_logprobs", zip(hinted, logprobs, strict=True))

    def teacher_logprobs(self, rows: Sequence[BatchRow]) -> list[Tensor]:
        """The log-probs [L] of each sequence after its hinted prompt; 0 on the replies of tools."""
        contexts = [
            Prompt("", "", "", token_ids=(*x.prompt_ids,), media_hash=x.media_hash, images=x.images)
            for x in rows
        ]
        model = "ref" if self.reference == "initial" else "policy"
        logprobs = self.logprobs(contexts, [x.response_ids for x in rows], model, phase="teacher")
        pairs = zip(logprobs, rows, strict=True)
        return [x if row.generated is None else x * row.generated for x, row in pairs]

    def compute_advantages(self, rollouts: Rollouts) -> Overridable[list[Tensor]]:
        """Returns N x [L] advantages: each token's log-prob with the hint minus without it."""
        return hint_advantages(rollouts)


def insert_hint(
    context: Sequence[int], plain: Sequence[int], hinted: Sequence[int]
) -> tuple[int, ...]:
    """The first prompt of a sequence with a hint at the end of its last message.

    Args:
        plain, hinted: the prompt of the data without and with the hint. They end in the same
            tokens of the chat template, before which the hint goes.
    """
    if tuple(context) == tuple(plain):
        return tuple(hinted)
    start = count_equal(plain, hinted)
    ending = plain[start:][::-1]
    hint = hinted[start : len(hinted) - count_equal(ending, hinted[start:][::-1])]
    end = len(context) - count_equal(context[::-1], hinted[start + len(hint) :][::-1])
    return (*context[:end], *hint, *context[end:])


def count_equal(first: Sequence[int], second: Sequence[int]) -> int:
    """The number of equal tokens at the start of both."""
    return len(commonprefix([tuple(first), tuple(second)]))


def hint_advantages(rollouts: Rollouts) -> list[Tensor]:
    """N x [L] log-prob of each token with the hint minus that without it; 0 without a hint."""
    pairs = zip(rollouts.scores["hinted_logprobs"], rollouts.scores["old_logprobs"], strict=True)
    return [hinted - old if len(hinted) else 0 * old for hinted, old in pairs]
