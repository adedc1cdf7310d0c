"""Writes the config and the weights of a model in the format of transformers."""

import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import groupby
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor, nn
from transformers import GenerationConfig, PretrainedConfig, PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion
from transformers.utils.logging import EmptyTqdm, set_tqdm_hook

from rlzoo.errors import UserError, one_line
from rlzoo.models.base_files import WEIGHTS, BaseFiles
from rlzoo.models.defaults import DECLARED, defaults_of_config
from rlzoo.models.dequantization import was_dequantized
from rlzoo.models.draft_heads import remove_draft_head
from rlzoo.models.gather import collect_on_cpu
from rlzoo.models.images import takes_images
from rlzoo.models.loading import has_remote_code, model_file
from rlzoo.models.paths import model_directory
from rlzoo.models.quantization import plain_config
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.private_names import set_private

NamedWeights = Iterable[tuple[str, Tensor]]

# A new weight file is started after this many bytes. Host memory holds one file at a time.
SHARD_BYTES = 4 * 10**9
# The processor files of a vision-language model. Its chat template is saved with the tokenizer
# instead.
PROCESSOR_FILES = (
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)
# Matches the prefix that the weights of one decoder layer share.
LAYER = re.compile(r".*?\.\d+\.")


def plain_view(model: PreTrainedModel, dtype: torch.dtype) -> PreTrainedModel:
    """Returns a shallow copy of a model, for saving ordinary weights in `dtype`.

    Call its `save_pretrained(state_dict=...)`.
    """
    view = object.__new__(type(model))
    vars(view).update(vars(model), config=saved_config(model))
    vars(view).pop("save_pretrained", None)
    vars(view).pop("hf_device_map", None)
    if vars(view).pop("hf_quantizer", None) is not None or was_dequantized(model):
        # Undoing the conversions of loading would quantize the weights, or lose them.
        set_private(view, "_weight_conversions", None, "transformers")
    # transformers writes the first parameter's dtype to the config, so a dummy parameter goes
    # first.
    first = nn.Parameter(torch.empty(0, dtype=dtype))
    view._parameters = {"first": first, **model._parameters}
    return view


def saved_config(model: PreTrainedModel) -> PretrainedConfig:
    """Returns the config to save, updated to describe the model as it is in memory."""
    config = plain_config(model)
    declare_defaults(config)
    head = getattr(model.get_output_embeddings(), "weight", None)
    embedding = getattr(model.get_input_embeddings(), "weight", None)
    if hasattr(config, "tie_word_embeddings") and head is not None and embedding is not None:
        config.tie_word_embeddings = head is embedding
    return config


def declare_defaults(config: PretrainedConfig) -> None:
    """Stores a model's default rlzoo settings in its config, under `rlzoo_defaults`.

    The base model's defaults apply only if the model declares none.
    """
    if defaults := defaults_of_config(config):
        setattr(config, DECLARED, defaults)


def write_model(
    model: PreTrainedModel,
    weights: NamedWeights,
    dtype: torch.dtype,
    folder: Path,
    base: BaseFiles | None = None,
) -> PretrainedConfig:
    """Writes a model's config and the given weights to a new folder, one weight file at a time.

    Args:
        base: the model's base. The folder gets its class, nesting and names of weights, and the
            parts that the model lacks.

    Returns:
        The config that was written.
    """
    view = plain_view(model, dtype)
    config = write_config(view, folder, base)
    convert = partial(revert_weight_conversion, view) if base is None else base.layout.convert
    skipped = model._keys_to_ignore_on_save or ()
    saved = ((name, weight) for name, weight in weights if name not in skipped)
    # transformers joins or splits some weights of a layer, so whole layers are converted.
    layers = groupby(saved, key=lambda pair: layer_name(pair[0]))
    groups: Iterable[dict[str, Tensor]] = (
        convert(collect_on_cpu(layer, keep=True)) for _, layer in layers
    )
    if base is not None:
        groups = with_untrained_weights(groups, base)
    write_weights(groups, folder)
    return config


def write_config(view: PreTrainedModel, folder: Path, base: BaseFiles | None) -> PretrainedConfig:
    """Writes the config of a `plain_view` and any code of its own, and returns the config."""
    # transformers may refuse to save the model's own generation config; see `generation_fault`.
    view.generation_config = GenerationConfig()
    # No weights are written here, so transformers would show an empty progress bar.
    previous_hook = set_tqdm_hook(lambda _, arguments, options: EmptyTqdm(*arguments, **options))
    try:
        view.save_pretrained(folder, state_dict={})
    finally:
        set_tqdm_hook(previous_hook)
    (folder / WEIGHTS).unlink(missing_ok=True)
    config = view.config
    if base is None or not base.untrained_names:
        remove_draft_head(config)
    if base is not None:
        config = base.saved_config(config)
    if not has_remote_code(view):
        # The base may bring code for a family that transformers has too. That code is not saved.
        vars(config).pop("auto_map", None)
    config.save_pretrained(folder)
    return config


def with_untrained_weights(
    groups: Iterable[dict[str, Tensor]], base: BaseFiles
) -> Iterator[dict[str, Tensor]]:
    """Yields a policy's weights, and then the base's other ones unless the policy has none."""
    has_weights = False
    for group in groups:
        has_weights = True
        yield group
    if has_weights:
        yield from ({name: weight} for name, weight in base.untrained_weights())


def write_weights(groups: Iterable[dict[str, Tensor]], folder: Path) -> None:
    """Writes groups of weights to safetensors files of about `SHARD_BYTES` each."""
    files: list[Path] = []
    total_size = 0
    for shard in shards(groups):
        files.append(folder / f"shard{len(files)}")
        save_file(shard, files[-1], metadata={"format": "pt"})
        total_size += sum(weight.nbytes for weight in shard.values())
        shard.clear()
    if len(files) == 1:
        files[0].rename(folder / WEIGHTS)
    elif files:
        write_index(folder, files, total_size)


def shards(groups: Iterable[dict[str, Tensor]]) -> Iterator[dict[str, Tensor]]:
    """Collects groups of weights into one state_dict for each weight file, and yields these."""
    shard: dict[str, Tensor] = {}
    size = 0
    for group in groups:
        shard |= {name: weight.contiguous() for name, weight in group.items()}
        size += sum(weight.nbytes for weight in group.values())
        if size >= SHARD_BYTES:
            yield shard
            shard = {}
            size = 0
    if shard:
        yield shard


def layer_name(name: str) -> str:
    layer = LAYER.match(name)
    return "" if layer is None else layer[0]


def write_index(folder: Path, files: list[Path], total_size: int) -> None:
    """Renames weight shards to transformers' naming scheme, and writes their index file."""
    weight_map: dict[str, str] = {}
    for number, file in enumerate(files, 1):
        name = f"model-{number:05d}-of-{len(files):05d}.safetensors"
        with safe_open(file.rename(folder / name), "pt") as shard:
            weight_map |= dict.fromkeys(shard.keys(), name)
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    write_json(folder / f"{WEIGHTS}.index.json", index)


def copy_processor(config: PretrainedConfig, folder: Path, *origins: str | None) -> None:
    """Copies a vision-language model's processor files, from the first origin that has any.

    Args:
        config: the config of the model in `folder`.
        origins: directories or hub names.
    """
    if not takes_images(config):
        return
    for path in filter(None, origins):
        files = []
        for name in PROCESSOR_FILES:
            # The model may no longer be at this path, or the hub may be unreachable.
            with suppress(UserError, OSError):
                files.append(model_file(model_directory(path), name))
        for file in filter(None, files):
            shutil.copyfile(file, folder / file.name)
        if any(files):
            return


def lacks_processor(config: PretrainedConfig, folder: Path) -> bool:
    """Returns whether a folder holds a vision-language model without any processor file."""
    return takes_images(config) and not any((folder / name).is_file() for name in PROCESSOR_FILES)


def generation_fault(config: GenerationConfig | None) -> str | None:
    """Returns why transformers refuses to save a generation config, or None if it does not.

    It loads some configs that it will not save, such as temperature=0.6 with do_sample=false.
    """
    try:
        if config is not None:
            config.validate(strict=True)
    except ValueError as error:
        return one_line(error)
    return None


def write_generation_config(config: GenerationConfig, folder: Path) -> None:
    """Writes a generation config, even one that transformers' `save_pretrained` would refuse."""
    # transformers cannot load a file that has a `compile_config`.
    file = folder / "generation_config.json"
    config.to_json_file(file, use_diff=True, keys_to_pop=["compile_config"])
