"""The code that all algorithms share: hooks, models, the optimizer and forward passes.

Begin with `policy_algorithm.py`, which has the hooks that a new algorithm overrides. `module.py`
has its base class, a LightningModule.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm as PolicyAlgorithm

import_lazily(__name__)
