"""The zoo: each file is one algorithm, as a LightningModule.

Begin with `grpo.py`. `base/` has the class that all of them extend, and `distillation/` the
algorithms that learn from a teacher. Supervised fine-tuning has its own loop,
`rlzoo.loop.supervised`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm as PolicyAlgorithm
    from rlzoo.algos.cispo import CISPO as CISPO
    from rlzoo.algos.dppo import DPPO as DPPO
    from rlzoo.algos.gdpo import GDPO as GDPO
    from rlzoo.algos.gigpo import GiGPO as GiGPO
    from rlzoo.algos.grpo import GRPO as GRPO
    from rlzoo.algos.gspo import GSPO as GSPO
    from rlzoo.algos.iterative_dpo import IterativeDPO as IterativeDPO
    from rlzoo.algos.luffy import LUFFY as LUFFY
    from rlzoo.algos.maxrl import MaxRL as MaxRL
    from rlzoo.algos.ppo import PPO as PPO
    from rlzoo.algos.raft import RAFT as RAFT
    from rlzoo.algos.raft_pp import RAFTPlusPlus as RAFTPlusPlus
    from rlzoo.algos.reinforce import Reinforce as Reinforce
    from rlzoo.algos.reinforce_pp_baseline import ReinforcePPBaseline as ReinforcePPBaseline
    from rlzoo.algos.reinforce_rej import ReinforceRej as ReinforceRej
    from rlzoo.algos.rloo import RLOO as RLOO
    from rlzoo.algos.sapo import SAPO as SAPO
    from rlzoo.algos.treerl import TreeRL as TreeRL
    from rlzoo.algos.vineppo import VinePPO as VinePPO

import_lazily(__name__)
