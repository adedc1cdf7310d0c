"""Grades the responses to a benchmark once more, with math-verify alone (`math_verify=true`)."""

from collections import defaultdict
from itertools import compress
from pathlib import Path

import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from rlzoo.callbacks.source_metrics import grades
from rlzoo.data.rollout_files import answer_spans, read_rollouts
from rlzoo.evaluation.responses import SuiteResponses, on_first_rank
from rlzoo.evaluation.scores import response_files
from rlzoo.rewards.math.plain import MathVerifyPool
from rlzoo.rewards.math.scientific_notation import as_written
from rlzoo.rewards.pool import workers_for
from rlzoo.types import Rollouts


def grade_rollouts(
    rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase, pool: MathVerifyPool
) -> list[bool]:
    """Returns whether math-verify accepts each response, or the last turn of each episode.

    It gets reference answers as the data set spells them. It cannot read `3.83e35`, and the number
    that the loader makes of that would raise its score above the published ones.
    """
    indices = []
    references = []
    texts = []
    responses = zip(rollouts.group_ids.tolist(), rollouts.responses, rollouts.masks, strict=True)
    for i, (group, token_ids, mask) in enumerate(responses):
        prompt = rollouts.prompts[group]
        start, end = (answer_spans(mask) or [(0, 0)])[-1]
        text = str(tokenizer.decode(token_ids[start:end], skip_special_tokens=True))
        for answer in prompt.accepted_answers:
            indices.append(i)
            references.append(as_written(answer, prompt.row))
            texts.append(text)
    accepted = {*compress(indices, pool.accepts(references, texts))}
    return [i in accepted for i in range(len(rollouts))]


def stored_scores(
    folder: Path, responses: SuiteResponses, tokenizer: PreTrainedTokenizerBase
) -> Tensor:
    """Returns each question's accuracy on the same graded responses as `responses.scores`, [Q]."""
    by_question = defaultdict[str, list[bool]](list)
    with MathVerifyPool(workers_for(1)) as pool:
        for path in response_files(folder):
            rollouts = read_rollouts(path, 0)
            accepted = grade_rollouts(rollouts, tokenizer, pool)
            for group, is_correct in zip(rollouts.group_ids.tolist(), accepted, strict=True):
                by_question[rollouts.prompts[group].id].append(is_correct)
    k = responses.verdicts.shape[1]
    correct = torch.tensor([by_question[id_][:k] for id_ in responses.ids], dtype=torch.float64)
    return correct.masked_fill(responses.grades.isnan(), torch.nan).nanmean(1)


def validation_score(rollouts: Rollouts, k: int, tokenizer: PreTrainedTokenizerBase) -> float:
    """Returns avg@k of a validation during training. All ranks must call it."""

    def grade() -> list[bool]:
        with MathVerifyPool(workers_for(1)) as pool:
            return grade_rollouts(rollouts, tokenizer, pool)

    correct = torch.tensor(on_first_rank(grade), dtype=torch.float64)
    correct = correct.masked_fill(grades(rollouts).isnan(), torch.nan)
    return float(correct.view(-1, k).nanmean(1).nanmean())
