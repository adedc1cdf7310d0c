"""Estimates the host memory that a machine needs to load models or weights for a sharded run."""

from rlzoo.memory import formulas
from rlzoo.memory.forecast import MIN_PART, gb
from rlzoo.memory.inputs import MemoryInputs


def loading_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes of the whole models that the ranks of a machine share until they shard.

    They need less if the model's files already have the dtype and the layout in which it is loaded,
    since those files are then mapped.
    """
    setting = inputs.setting
    sizes = [shape.parameters for shape in (inputs.shape, *setting.teachers)]
    if setting.sharding == "fsdp":
        # All models are loaded before any is sharded. Reference and critic share the policy's copy.
        return setting.bytes_per_weight * sum(sizes)
    if setting.sharding == "zero3":
        # Each model is loaded in the dtype of the passes, and sharded before the next one.
        return (4 if setting.compute_dtype == "float32" else 2) * max(sizes)
    return 0


def joining_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes that a machine needs to join the shards of the run's own checkpoint.

    `resume=weights` does that once per machine. A single file is memory-mapped instead.
    """
    shape = inputs.shape
    setting = inputs.setting
    if setting.sharding == "ddp":
        return 0
    # The tensor that is being joined exists twice.
    joined = 4 * shape.largest
    if setting.sharding == "fsdp":
        return formulas.saved_weights(shape, setting, copies_ties=True) + joined
    trained = 4 * setting.models * formulas.trained_parameters(shape, setting)
    weights = trained + formulas.zero_frozen_weights(shape, setting)
    if setting.sharding == "zero3":
        # Each rank converts one tensor at a time to the model's dtype.
        converted = setting.ranks // setting.nodes * setting.linear_bytes * shape.largest
        return weights + joined + converted
    # ZeRO-1 and ZeRO-2 join the trained weights in a flat buffer, from which each one is copied.
    return weights + trained


def loading_note(inputs: MemoryInputs) -> str:
    """Returns a note on the host memory of loading, or "" if that is negligible."""
    size = loading_bytes(inputs)
    if size < MIN_PART:
        return ""
    return f"Loading the model uses up to {gb(size)} GB of CPU memory per node."


def joining_note(inputs: MemoryInputs) -> str:
    """Returns a note on the host memory of `resume=weights`, or "" if that is negligible."""
    size = joining_bytes(inputs)
    if size < MIN_PART or not inputs.saves.weights:
        return ""
    return (
        f"With resume=weights, joining a checkpoint's shards uses up to {gb(size)} GB of CPU memory"
        " per node."
    )
