"""Lightning callbacks for the work around a step: weight sync, validation, logs and checkpoints.

Begin with `state.py`, whose `Run` holds the state that the callbacks share. GVM and the other
samplers are in `rlzoo.samplers`.

Most of these callbacks are called by the training loop of rlzoo's algorithms. They declare
`needs_algorithm`, so that a Trainer with a user's own LightningModule rejects them.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.callbacks.checkpoint import Checkpoint as Checkpoint
    from rlzoo.callbacks.export import Export as Export
    from rlzoo.callbacks.limits import StopAtLimits as StopAtLimits
    from rlzoo.callbacks.preemption import Preemption as Preemption
    from rlzoo.callbacks.rank_watch import RankWatch as RankWatch
    from rlzoo.callbacks.restore import Restore as Restore
    from rlzoo.callbacks.rollout_log import RolloutLog as RolloutLog
    from rlzoo.callbacks.rollout_log import SFTLog as SFTLog
    from rlzoo.callbacks.step_table import StepTable as StepTable
    from rlzoo.callbacks.validation import Validation as Validation
    from rlzoo.engines.diagnosis.mismatch import LogprobCheck as LogprobCheck
    from rlzoo.rollouts.weight_sync import WeightSync as WeightSync
    from rlzoo.samplers.gvm import GVM as GVM

import_lazily(__name__)
