"""Refuses initial weights that are ambiguous, or that a run's settings would ruin."""

from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import SEPARATOR, local_base, unmerged_adapters
from rlzoo.models.checkpoints import QUANTIZATION, is_checkpoint, read_state
from rlzoo.models.loading import saved_model_settings
from rlzoo.models.paths import local_folder

IGNORE_ADAPTER = "set model.ignore_adapter=true"


def refuse_unmerged_adapter(path: str, key: str = "model", without: str = IGNORE_ADAPTER) -> None:
    """Raises a UserError if a model's folder has an adapter in a subfolder, as verl writes it.

    Args:
        without: tells the user how to load the model without the adapter.
    """
    folder = None if local_base(path, Path()) else local_folder(path)
    if folder is not None and (adapters := unmerged_adapters(folder)):
        raise UserError(
            f"{key}={path} has an adapter in {adapters[-1]}, and rlzoo can't tell whether it is"
            f" already merged into the model. To apply it, set"
            f" {key}={path}{SEPARATOR}{adapters[-1]}. To use the model as it is, {without}."
        )


def refuse_second_quantization(path: str, quantization: str) -> None:
    """Raises a UserError if a model or a checkpoint comes from 4-bit training (QLoRA)."""
    local = Path(path).expanduser()
    if is_checkpoint(local):
        was_quantized = QUANTIZATION in read_state(local)
    else:
        was_quantized = bool(saved_model_settings(path).get("quantization"))
    if was_quantized:
        raise UserError(
            f"{path} was trained with 4-bit quantization, so model.quantization={quantization}"
            " would erase most of what it has learned. Keep training its adapter with"
            " model=ADAPTER_FOLDER and model.lora={continue: true}, or remove model.quantization."
        )
