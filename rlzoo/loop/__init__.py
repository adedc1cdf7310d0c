"""The training loop: the order of generation, updates, validation and saving.

Begin with `step.py`. `wiring.py` builds what it uses, and `supervised/` has the loop of supervised
fine-tuning.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.loop.step import RolloutLoop as RolloutLoop
    from rlzoo.loop.step import prepare_updates as prepare_updates

import_lazily(__name__)
