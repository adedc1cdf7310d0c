"""Algorithms that learn from the log-probs of a teacher.

Begin with `opd.py`. `teachers.py` computes the log-probs of the teachers, and `base.py` has the
loss that compares whole distributions.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.algos.distillation.base import Distillation as Distillation
    from rlzoo.algos.distillation.hdpo import HDPO as HDPO
    from rlzoo.algos.distillation.opd import OPD as OPD
    from rlzoo.algos.distillation.opsd import OPSD as OPSD
    from rlzoo.algos.distillation.sdpo import SDPO as SDPO

import_lazily(__name__)
