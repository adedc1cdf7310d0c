"""Rewards for programs: `CodeReward` runs them on tests in a sandbox.

Begin with `reward.py`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.rewards.code.programs import last_program as last_program
    from rlzoo.rewards.code.reward import CodeReward as CodeReward

import_lazily(__name__)
