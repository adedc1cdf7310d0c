"""Estimates the host memory that a machine needs while FSDP or ZeRO-3 loads a run's models."""

from rlzoo.memory.forecast import MIN_PART, gb
from rlzoo.memory.inputs import MemoryInputs


def loading_bytes(inputs: MemoryInputs) -> float:
    """Returns the bytes of the whole models that the ranks of a machine share until they shard.

    Pages that are mapped from a model's files do not count, since the system can drop them.
    """
    setting = inputs.setting
    if setting.sharding == "fsdp":
        # All models are loaded before any is sharded. Reference and critic share the policy's copy.
        shapes = [inputs.shape, *setting.teachers]
        return setting.bytes_per_weight * sum(shape.parameters for shape in shapes)
    if setting.sharding != "zero3":
        return 0
    # ZeRO-3 shards each model at once, and holds it whole only if its weights are converted.
    shapes = [shape for shape in (inputs.shape, *setting.teachers) if shape.experts]
    if inputs.dequantized_from is not None:
        shapes.append(inputs.shape)
    bytes_per_weight = 4 if setting.compute_dtype == "float32" else 2
    return bytes_per_weight * max((shape.parameters for shape in shapes), default=0)


def loading_note(inputs: MemoryInputs) -> str:
    """Returns a note on the host memory of loading, or "" if that is negligible."""
    size = loading_bytes(inputs)
    if size < MIN_PART:
        return ""
    return f"Loading takes up to {gb(size)} GB of host memory on each machine."
