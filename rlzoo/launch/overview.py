"""Builds the overview table printed at the start of a run. `rlzoo.loop.costs` adds rows."""

import logging
from collections.abc import Mapping
from typing import Any

from lightning import Trainer
from lightning.pytorch.strategies import SingleDeviceStrategy, Strategy

from rlzoo.algos.base.settings import recorded_lr
from rlzoo.config.assembly.run_config import class_name
from rlzoo.logs.details import details
from rlzoo.logs.progress import format_rows
from rlzoo.memory.forecast import Forecast
from rlzoo.utils.targets import ancestors

log = logging.getLogger(__name__)

# Memory counts as tight if the peak exceeds this fraction of the device's memory.
TIGHT_SHARE = 0.8
# Maps the class of each built-in engine to its name in the table.
ENGINES = {
    "TransformersEngine": "transformers",
    "EngineProcess": "transformers, in its own process",
    "VLLMEngine": "vLLM",
    "VLLMServerEngine": "vLLM servers",
}


def describe_run(config: Mapping[str, Any], trainer: Trainer) -> str:
    """Returns the table rows that name what trains, on which data, and where."""
    rows = {"algorithm": describe_algorithm(config)}
    if "responses_per_step" in config["datamodule"]:
        rows["sampler"] = class_name(config["sampler"])
    rows["model"] = str(config["model"]["path"])
    rows["data"] = describe_data(config["data"])
    rows["device"] = describe_devices(trainer)
    if (engine := getattr(vars(trainer)["datamodule"], "engine", None)) is not None:
        rows["engine"] = describe_engine(type(engine))
    rows["strategy"] = describe_strategy(trainer.strategy)
    return format_rows(rows)


def describe_engine(engine: type) -> str:
    """Returns a text such as "vLLM", or "MyEngine (vLLM)" for a subclass."""
    name = engine.__name__
    parent = next((ENGINES[x] for x in ancestors(engine) if x in ENGINES), None)
    return ENGINES.get(name, f"{name} ({parent})" if parent else name)


def describe_strategy(strategy: Strategy) -> str:
    """Returns a text such as "DDP" or "DeepSpeed ZeRO-3"."""
    if isinstance(strategy, SingleDeviceStrategy):
        return "single process"
    name = type(strategy).__name__.removesuffix("Strategy")
    stage = getattr(strategy, "stage", None)
    return f"{name} ZeRO-{stage}" if stage else name


def describe_algorithm(config: Mapping[str, Any]) -> str:
    lr = recorded_lr(config)
    rate = f"{lr:g}" if isinstance(lr, int | float) else str(lr or "of the optimizer")
    return f"{class_name(config['algo'])}, learning rate {rate}"


def describe_data(node: Mapping[str, Any]) -> str:
    """Returns the path of the data, or else the name of its class, such as "Arithmetic"."""
    path = node.get("path")
    return path if isinstance(path, str) else class_name(node).removesuffix("Prompts")


def describe_devices(trainer: Trainer) -> str:
    """Returns a text such as "GPU, 16 processes on 2 nodes, precision bf16-mixed"."""
    parts = ["GPU" if trainer.strategy.root_device.type == "cuda" else "CPU"]
    if trainer.world_size > 1:
        nodes = f" on {trainer.num_nodes} nodes" if trainer.num_nodes > 1 else ""
        parts.append(f"{trainer.world_size} processes{nodes}")
    return ", ".join([*parts, f"precision {trainer.precision}"])


def log_memory(line: str, forecast: Forecast, measured_bytes: float = 0) -> None:
    """Writes a line about memory to `log.txt`, and to the terminal too if memory is tight."""
    peak = max([measured_bytes, *forecast.phases.values()])
    is_tight = forecast.offloaded > 0 or peak > TIGHT_SHARE * forecast.inputs.total
    (log if is_tight else details).info(line)
