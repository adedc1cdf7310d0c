"""Watches a user's algorithm class during normal training, and warns of mistakes in it.

These checks make no extra calls of the class's hooks.

`rlzoo.testing.check_algorithm` fails on these warnings, and finds further mistakes.
"""

from typing import NamedTuple

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.utils.placement import placement_of


class Mistake(NamedTuple):
    """Identifies a mistake in a user's algorithm, so that `warn_once` reports it only once.

    It is passed as the `kind` of the warning.
    """

    # The name of the broken rule, as `check_algorithm` calls it, such as "hooks".
    law: str
    # The name of the hook or attribute that has the mistake.
    subject: str


def warn_of_mistake(algo: PolicyAlgorithm, mistake: Mistake, message: str) -> None:
    if placement_of(algo).global_rank == 0:
        algo.warn_once(message, kind=mistake)


def logged_mistakes(algo: PolicyAlgorithm) -> dict[Mistake, str]:
    return {kind: text for kind, text in algo.warn_once.kinds.items() if isinstance(kind, Mistake)}
