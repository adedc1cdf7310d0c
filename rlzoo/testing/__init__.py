"""`check_algorithm` tests a subclass of an algorithm against the laws that training relies on.

`check.py` has the order. `runs.py` trains the class, `probes.py` repeats one rollout step with
other inputs, and the files `*_laws.py`, `devices.py` and `ranks.py` judge the results.

`explain_algorithm`, in `explanation/`, measures what the update of a class does to a token.
"""

from rlzoo.testing.check import check_algorithm
from rlzoo.testing.explanation.explain import Explanation, explain_algorithm
from rlzoo.testing.findings import LAWS, LawWarning, UncheckedWarning

__all__ = [
    "LAWS",
    "Explanation",
    "LawWarning",
    "UncheckedWarning",
    "check_algorithm",
    "explain_algorithm",
]
