"""The mistakes in a subclass of an algorithm that a run can see without calling a hook again.

`rlzoo.testing.check_algorithm` fails on these warnings, and finds further mistakes.
"""

from typing import NamedTuple

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


class Mistake(NamedTuple):
    """The kind of such a warning in the algorithm's `warn_once`."""

    law: str  # of `check_algorithm`
    subject: str  # a hook or an attribute


def warn_of_mistake(algo: PolicyAlgorithm, mistake: Mistake, message: str) -> None:
    if algo.trainer.global_rank == 0:
        algo.warn_once(message, kind=mistake)


def logged_mistakes(algo: PolicyAlgorithm) -> dict[Mistake, str]:
    return {kind: text for kind, text in algo.warn_once.kinds.items() if isinstance(kind, Mistake)}
