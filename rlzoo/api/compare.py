"""`rlzoo.compare`, which compares runs in a DataFrame.

The table is the same as in `rlzoo study` and `rlzoo report`.
"""

import os
from collections.abc import Iterable, Mapping

import pandas as pd

from rlzoo.api.trained_run import TrainedRun
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.folders import compare_folders, named_folders
from rlzoo.evaluation.report.comparison.formats import data_frame
from rlzoo.evaluation.report.comparison.results import Cost

Location = str | os.PathLike[str] | TrainedRun


def compare(
    *runs: Location | Iterable[Location] | Mapping[str, Location | Iterable[Location]],
    reference: str | None = None,
    against: Cost | None = None,
    final_validations: int | None = None,
) -> pd.DataFrame:
    """Compares runs and evaluations in a table.

    A study supplies its own variant names and options.

        rlzoo.compare("outputs/study")
        rlzoo.compare({"GRPO": [a0, a1, a2], "Ours": [b0, b1, b2]}, reference="GRPO")

    Args:
        runs: runs, evaluations, folders that contain them, or a study. A dict maps the name of each
            variant to its runs.
        reference: the variant with which the others are compared; default: the first.
        against: the unit in which cost is measured; default: responses, or updates if no responses
            were generated.
        final_validations: the final score is the mean of this many last validations; default: 1.

    Returns:
        A row for each variant, with accuracies in percent (docs/report.md). A number that cannot
        be computed is NaN, and the column `notes` has the reason. Columns that end in `_low` and
        `_high` are the ends of a 95% interval. A study's `table.csv` has the same columns:

        - `variant` (in a grid, a column for each axis), `reference`, `seeds`.
        - The scores: `final` is the final validation score, and `final_metric` names its metric.
          Each benchmark has `SUITE/avg_at_K`, `SUITE/pass_at_K` or `SUITE/reward`.
        - For each score, columns with these suffixes: `_min` and `_max` over seeds, `_difference`
          to the reference, the number of `_pairs`, and the p-value without (`_p`) and with Holm's
          correction (`_p_holm`). In a study, `_initial` is a benchmark's score before training.
        - `against`, the kind of cost, and `cost`, its mean at the last validation.
        - `target` (the reference's final score), `reached` (the number of runs that reach it),
          `cost_to_target`, `cost_ratio` (the reference's cost to the target divided by this
          variant's) and `equal_cost_difference`.
        - `first` and `best` validation score, and `final_pass`, the last pass@k.
        - `entropy` and `kl_to_start` of the final policy, in nats per token, on responses to
          validation prompts that are sampled without tools or an agent. Only `rlzoo study` measures
          these two.
        - `responses`, `tokens`, `updates` and `seconds`: the mean totals of a run.
    """
    folders = []
    for item in runs:
        if isinstance(item, Mapping):
            folders += named_folders({name: list_paths(value) for name, value in item.items()})
        else:
            folders += named_folders(list_paths(item))
    choices = {"reference": reference, "against": against, "final_validations": final_validations}
    return data_frame(compare_folders(folders, **choices))


def list_paths(runs: object) -> list[str | os.PathLike[str]]:
    if isinstance(runs, TrainedRun):
        return [runs.path]
    if isinstance(runs, str | os.PathLike):
        return [runs]
    if isinstance(runs, Iterable) and (paths := [x for run in runs for x in list_paths(run)]):
        return paths
    raise UserError(f"compare() expects runs, run directories or lists of these, but got {runs!r}.")
