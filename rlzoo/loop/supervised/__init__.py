"""Supervised training (`algo=sft`): on worked solutions, or on correct responses of a run.

Begin with `sft.py`, the algorithm, then `data.py`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.loop.supervised.data import SFTDataModule as SFTDataModule
    from rlzoo.loop.supervised.loop import SupervisedLoop as SupervisedLoop
    from rlzoo.loop.supervised.sft import SFT as SFT

import_lazily(__name__)
