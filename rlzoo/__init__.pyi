"""The Python interface, which `rlzoo/__init__.py` imports on first use."""

from rlzoo.algos import CISPO as CISPO
from rlzoo.algos import DPPO as DPPO
from rlzoo.algos import GDPO as GDPO
from rlzoo.algos import GRPO as GRPO
from rlzoo.algos import GSPO as GSPO
from rlzoo.algos import LUFFY as LUFFY
from rlzoo.algos import PPO as PPO
from rlzoo.algos import RAFT as RAFT
from rlzoo.algos import RLOO as RLOO
from rlzoo.algos import SAPO as SAPO
from rlzoo.algos import GiGPO as GiGPO
from rlzoo.algos import IterativeDPO as IterativeDPO
from rlzoo.algos import MaxRL as MaxRL
from rlzoo.algos import PolicyAlgorithm as PolicyAlgorithm
from rlzoo.algos import RAFTPlusPlus as RAFTPlusPlus
from rlzoo.algos import Reinforce as Reinforce
from rlzoo.algos import ReinforcePPBaseline as ReinforcePPBaseline
from rlzoo.algos import ReinforceRej as ReinforceRej
from rlzoo.algos import TreeRL as TreeRL
from rlzoo.algos import VinePPO as VinePPO
from rlzoo.api.compare import compare as compare
from rlzoo.api.train import load as load
from rlzoo.api.train import train as train
from rlzoo.api.trained_run import TrainedRun as TrainedRun
from rlzoo.config.assembly.rewards import as_reward as as_reward
from rlzoo.datamodule import RolloutDataModule as RolloutDataModule
from rlzoo.learning.accuracy import AvgAtK as AvgAtK
from rlzoo.learning.accuracy import PassAtK as PassAtK
from rlzoo.loop.plain.microbatches import microbatched_loss as microbatched_loss
from rlzoo.rewards.incentives.runs import why as why
from rlzoo.rewards.single_response import per_response as per_response
from rlzoo.samplers import GRESO as GRESO
from rlzoo.samplers import GVM as GVM
from rlzoo.samplers import PODS as PODS
from rlzoo.samplers import VIP as VIP
from rlzoo.samplers import Auto as Auto
from rlzoo.samplers import Dynamic as Dynamic
from rlzoo.samplers import Knapsack as Knapsack
from rlzoo.samplers import Neyman as Neyman
from rlzoo.samplers import Sampler as Sampler
from rlzoo.samplers import Uniform as Uniform
from rlzoo.strategies import FSDP as FSDP
from rlzoo.strategies.deepspeed import DeepSpeed as DeepSpeed
from rlzoo.types.sources import Source as Source

INTERFACE: dict[str, str]
SPIN_VARIABLES: tuple[str, ...]
__version__: str
