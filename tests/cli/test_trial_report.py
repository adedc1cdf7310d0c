"""The figures that a trial prints are those of metrics.csv."""

import torch

from rlzoo.cli.trial_report import describe_grades
from rlzoo.types import UNVERIFIABLE
from tests.algos.scored_steps import step


def test_mean_reward_leaves_out_unscored_responses():
    rollouts = step([5.0, 0.0, 7.0, 0.0])
    rollouts.verdicts = torch.tensor([0, UNVERIFIABLE] * 2, dtype=torch.int8)
    rollouts.has_verdicts = False
    assert describe_grades(rollouts) == "mean reward 6"
