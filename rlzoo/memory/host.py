"""Estimates the host memory that a machine needs during training, and checks it at startup.

The offloaded trainer and an FSDP save never hold host memory at the same time, because FSDP frees
the offload buffers before it saves. The estimate is then the larger of the two. Under DDP and ZeRO
the buffers stay, so it is their sum. The processes' own code and data are not counted. For loading,
see `loading.py`.
"""

import logging
from typing import NamedTuple

from rlzoo.errors import UserError
from rlzoo.memory import formulas
from rlzoo.memory.forecast import MIN_PART, Forecast, gb
from rlzoo.memory.inputs import MemoryInputs
from rlzoo.utils.cluster import is_first

log = logging.getLogger(__name__)

OFFLOADED = "the offloaded trainer"


class HostMemory(NamedTuple):
    """The bytes of host memory that all ranks of a machine use together."""

    offloaded: float  # the trainer, while the engine generates
    checkpoint: float  # the copies that a checkpoint is written from
    best_weights: float  # the unsharded weights that rank 0 collects
    resume: float  # the copies through which a checkpoint is restored
    weight_sync: float  # the weights that rank 0 collects for servers
    # An upper bound on what stays in host memory throughout: routes, sampling masks, queued
    # responses, an averaged teacher, the servers' weight file and the states that ZeRO offloads.
    persistent: float
    is_fsdp: bool

    @property
    def required(self) -> float:
        """The bytes that the run needs in any case.

        The best weights are left out, since they are saved only if the monitored metric is logged.
        So is a ZeRO checkpoint, since the ranks need not hold their copies at the same moment.
        Responses may be much shorter than their limit, and servers may get their weights by NCCL.
        """
        return max(self.offloaded, self.checkpoint) if self.is_fsdp else self.offloaded

    @property
    def peak(self) -> float:
        """The most bytes that the run may need."""
        copy = max(self.checkpoint, self.best_weights, self.resume, self.weight_sync)
        temporary = max(self.offloaded, copy) if self.is_fsdp else self.offloaded + copy
        return temporary + self.persistent


def host_memory(forecast: Forecast) -> HostMemory:
    """Estimates the host memory of the machine that needs the most."""
    inputs = forecast.inputs
    shape = inputs.shape
    setting = inputs.setting
    checkpoint = 0.0
    best_weights = 0.0
    resume = 0.0
    # On a CPU, the states are in host memory already and are written without a copy.
    if setting.device == "cuda":
        checkpoint = checkpoint_bytes(inputs)
        if inputs.saves.optimizer:
            resume = resume_bytes(inputs)
        if inputs.saves.best_weights:
            best_weights = formulas.saved_weights(shape, setting, copies_ties=False)
    devices = setting.ranks // setting.nodes
    responses = devices * (inputs.routes + inputs.masks + inputs.queued)
    return HostMemory(
        offloaded=devices * forecast.offloaded,
        checkpoint=checkpoint,
        best_weights=best_weights,
        resume=resume,
        weight_sync=inputs.server_sync.collected,
        persistent=responses
        + formulas.host_average(shape, setting)
        + inputs.server_sync.kept
        + zero_offload_bytes(inputs),
        is_fsdp=setting.sharding == "fsdp",
    )


def zero_offload_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes of a machine's states that ZeRO keeps on the host instead of its GPUs."""
    setting = inputs.setting
    if not setting.offload or setting.device != "cuda":
        return 0
    total = formulas.all_states(inputs.shape, setting)
    remaining = formulas.module_states(inputs.shape, setting)
    return (sum(total.values()) - sum(remaining.values())) * (setting.ranks // setting.nodes)


def checkpoint_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes that a machine copies from its GPUs at once to save a checkpoint."""
    shape = inputs.shape
    setting = inputs.setting
    # Under DDP, rlzoo copies and writes one tensor at a time.
    if not inputs.saves.weights or setting.sharding == "ddp":
        return 0
    # DeepSpeed saves its optimizer even with `save_weights_only`.
    if setting.sharding != "fsdp":
        return formulas.zero_checkpoint(shape, setting)
    size = formulas.saved_weights(shape, setting, copies_ties=True)
    if inputs.saves.optimizer:
        size += formulas.saved_optimizer(shape, setting)
    return size / setting.nodes


def resume_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes that a machine's ranks copy at once to restore a checkpoint on their GPUs.

    The files are memory-mapped, so their pages don't count. The states that ZeRO offloads are
    counted as persistent.
    """
    shape = inputs.shape
    setting = inputs.setting
    devices = setting.ranks // setting.nodes
    if setting.sharding == "ddp":
        # Each rank compares its frozen weights with the checkpoint's checksums, one at a time.
        has_checksums = setting.adapters is not None
        return has_checksums * devices * setting.bytes_per_weight * shape.largest
    if setting.sharding == "fsdp":
        # Each rank reads its shard of one tensor into a buffer, and unpickles it.
        return 2 * 4 * shape.largest / setting.nodes
    if setting.sharding == "zero3":
        return 0
    # The last rank may pad its shard of the float32 weights.
    return 4 * setting.models * formulas.trained_parameters(shape, setting) / setting.ranks


def check_host_memory(forecast: Forecast, host_bytes: float, may_reject: bool = True) -> None:
    """Raises a UserError if a run cannot fit into host memory, and warns if it may not.

    Args:
        host_bytes: the memory of a machine, or the limit of its job or container.
        may_reject: False turns the error into a warning.
    """
    error = host_memory_error(forecast, host_bytes)
    if error and may_reject:
        raise UserError(error)
    if host_memory(forecast).peak > host_bytes and is_first():
        shortage = (
            f"{describe_peak(forecast)} This node has {gb(host_bytes)} GB. Raise the job's memory"
            " limit, or use a node with more memory."
        )
        log.warning(
            f"The run may be killed because there is not enough CPU memory. {error or shortage}"
        )


def host_memory_error(forecast: Forecast, host_bytes: float) -> str | None:
    """Returns why a run cannot fit into host memory, or None if it may fit.

    A run with an unknown optimizer may always fit, since the size of its states is only assumed.
    """
    memory = host_memory(forecast)
    setting = forecast.inputs.setting
    if memory.required <= host_bytes or forecast.inputs.is_estimate:
        return None
    if memory.required > memory.offloaded:
        return (
            f"strategy=fsdp copies {gb(memory.checkpoint)} GB to CPU memory when it saves a"
            f" checkpoint, but this node has {gb(host_bytes)} GB. Raise the job's memory limit, or"
            f" use more nodes than trainer.num_nodes={setting.nodes}."
        )
    spread = "strategy=fsdp on several GPUs" if setting.sharding == "ddp" else "more nodes"
    return (
        f"The engine needs the GPU's memory, so the trainer offloads {gb(memory.offloaded)} GB to"
        f" CPU memory (offload_trainer), but this node has {gb(host_bytes)} GB. Use a node with"
        f" more memory, a smaller model, or {spread}."
    )


def describe_peak(forecast: Forecast) -> str:
    """Returns a sentence on the peak of host memory, and on what it consists of."""
    memory = host_memory(forecast)
    temporary = {
        OFFLOADED: memory.offloaded,
        "saving a checkpoint": memory.checkpoint,
        "saving the best weights": memory.best_weights,
        "resuming": memory.resume,
        "a weight sync": memory.weight_sync,
    }
    # Only FSDP frees the offload buffers before it saves.
    parts = {} if memory.is_fsdp else {OFFLOADED: temporary.pop(OFFLOADED)}
    inputs = forecast.inputs
    persistent = {
        "routes (algo.routing_replay)": inputs.routes,
        "sampling masks (top_p, top_k)": inputs.masks,
        "queued responses (max_staleness)": inputs.queued,
        "the averaged teacher": formulas.host_average(inputs.shape, inputs.setting),
        "the servers' weight file (engine.folder)": inputs.server_sync.kept,
        "ZeRO's offloaded states (strategy.offload)": zero_offload_bytes(inputs),
    }
    largest = max(temporary, key=temporary.__getitem__)
    parts |= {
        largest: temporary[largest],
        " and ".join(name for name, size in persistent.items() if size): memory.persistent,
    }
    uses = ", plus ".join(f"{gb(size)} GB for {name}" for name, size in parts.items() if size)
    return f"During training, each node needs up to {gb(memory.peak)} GB of CPU memory: {uses}."


def host_note(forecast: Forecast) -> str:
    """Returns the plan's note on the peak of host memory, or "" if that is negligible."""
    return describe_peak(forecast) if host_memory(forecast).peak >= MIN_PART else ""
