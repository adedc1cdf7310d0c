"""Lightning's names for DDP."""

from lightning.pytorch.strategies import StrategyRegistry

DDP_NAMES = [name for name in StrategyRegistry.available_strategies() if name.startswith("ddp")]
