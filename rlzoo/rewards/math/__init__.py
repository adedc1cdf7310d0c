"""The math verifier, which compares the answers of responses with reference answers.

`grade` does this for one response. `MathReward` grades all responses of a rollout step, in worker
processes with limits of time and memory.

Begin with `verifier.py`, the reward, then `grading.py`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.rewards.math.grading import grade as grade
    from rlzoo.rewards.math.verdicts import verdict as verdict
    from rlzoo.rewards.math.verifier import MathReward as MathReward
    from rlzoo.rewards.math.verifier import VerifierPool as VerifierPool

import_lazily(__name__)
