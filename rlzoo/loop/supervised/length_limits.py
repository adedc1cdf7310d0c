"""Stops supervised training whose default length limits would drop more than a few outliers."""

from collections.abc import Iterator, Mapping

from rlzoo.data.length_limits import LONGEST, NUM_MEASURED, SPLITS, check_outliers, samples
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import naming_row
from rlzoo.loop.supervised.data import Pair, SFTDataModule, to_pair
from rlzoo.models.loading import limits_of


def check_example_lengths(data: SFTDataModule, limits: Mapping[str, int]) -> None:
    """Applies `check_outliers` to the prompts and the solutions of each data set.

    Args:
        data: a data module that is not used afterwards.
        limits: the values of the limits to check, by name.
    """
    context = limits_of(data.tokenizer).longest
    # An example that is far over the limits would be tokenized only in part.
    data.max_prompt_tokens = data.max_response_tokens = context or LONGEST
    with without_data_log(), naming_row(data.source):
        for split, label, pairs in sampled_examples(data):
            examples = [data.encode(pair) for pair in pairs]
            lengths = {
                "max_prompt_tokens": [max(len(x.prompt_ids) for x in rows) for rows in examples],
                "max_response_tokens": [
                    max(len(x.response_ids) for x in rows) for rows in examples
                ],
            }
            for key, limit in limits.items():
                check_outliers(lengths[key], key, limit, context, split, label)


def sampled_examples(data: SFTDataModule) -> Iterator[tuple[str, str, list[Pair]]]:
    """Yields a split, a description and a sample of the examples, for each data set and split."""
    for split, kind in SPLITS.items():
        if split == "train" and not data.uses_train_split:
            indices = range(0, len(data.corpus), max(1, len(data.corpus) // NUM_MEASURED))
            yield split, f"{kind} examples", [data.corpus[i] for i in indices]
            continue
        for name, prompts in samples(data.source.load(split)):
            pairs = [to_pair(prompt) for prompt in prompts if (prompt.solution or "").strip()]
            yield split, f"{kind} examples" if name is None else f"{kind} examples of {name}", pairs
