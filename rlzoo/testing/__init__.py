"""`check_algorithm` tests that a user's algorithm has the properties that training relies on.

A law is a property that training relies on, such as "the update does not depend on padding".

`check.py` runs the checks in order. `runs.py` trains the class, `probes.py` repeats one rollout
step with modified inputs, and the files `*_laws.py`, `devices.py` and `ranks.py` judge the results.

`explain_algorithm`, in `explanation/`, measures the gradient of a class's loss with respect to a
token's log-prob. `check_sampler`, in `samplers/`, tests a sampler on simulated responses.
"""

from rlzoo.testing.check import check_algorithm
from rlzoo.testing.explanation.explain import Explanation, explain_algorithm
from rlzoo.testing.findings import LAWS, LawWarning, UncheckedWarning
from rlzoo.testing.samplers.check import check_sampler

__all__ = [
    "LAWS",
    "Explanation",
    "LawWarning",
    "UncheckedWarning",
    "check_algorithm",
    "check_sampler",
    "explain_algorithm",
]
