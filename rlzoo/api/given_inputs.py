"""Saves the in-memory model, tokenizer and data of `rlzoo.train` in the run directory."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from omegaconf import DictConfig

from rlzoo.config.sources import add_data
from rlzoo.errors import UserError
from rlzoo.logs.run_folder import INPUTS, Content, folder_content
from rlzoo.utils.cluster import srun_ranks, under_torchrun
from rlzoo.utils.own_files import reserve

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

log = logging.getLogger(__name__)


def add_inputs(
    cfg: DictConfig, model: Any, tokenizer: Any, data: Any, split_rows: Mapping[str, Any]
) -> None:
    """Saves an in-memory model, tokenizer and data in the run directory.

    Their paths are written to `cfg`.

    Args:
        split_rows: the validation and test rows, by the name of their setting.
    """
    folder = Path(str(cfg.run_dir)) / INPUTS
    if not isinstance(model, str | os.PathLike | None):
        add_model(cfg, model, tokenizer, folder)
    elif isinstance(tokenizer, str | os.PathLike):
        cfg.tokenizer = os.fspath(tokenizer)
    elif tokenizer is not None:
        if not hasattr(tokenizer, "save_pretrained"):
            raise UserError(
                f"tokenizer={tokenizer!r:.80} is not a tokenizer. Pass a loaded tokenizer or its"
                " directory."
            )
        cfg.tokenizer = str(save_tokenizer(tokenizer, folder))
    add_data(cfg, data, split_rows, folder)


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path) -> Path:
    """Saves a loaded tokenizer in `folder`, and returns its directory.

    A resumed run keeps the tokenizer that it began with, and refuses another one.
    """
    path = folder / "tokenizer"
    if not path.exists() or folder_content(folder.parent) is not Content.RESUMABLE_RUN:
        tokenizer.save_pretrained(reserve(folder.parent, f"{folder.name}/{path.name}"))
        return path
    if differs_from_saved(tokenizer, path):
        raise UserError(
            f"tokenizer= has a different vocabulary or chat template from {path}, which the run in"
            " this run_dir started with. Pass that directory, or choose a new run_dir."
        )
    return path


def differs_from_saved(tokenizer: PreTrainedTokenizerBase, path: Path) -> bool:
    pair = type(tokenizer).from_pretrained(path), tokenizer
    # A processor, which TRL takes in place of a tokenizer, contains one.
    tokenizers = (getattr(x, "tokenizer", x) for x in pair)
    before, now = ((x.get_vocab(), x.chat_template, x.eos_token) for x in tokenizers)
    return before != now


def add_model(cfg: DictConfig, given: PreTrainedModel, tokenizer: Any, folder: Path) -> None:
    """Saves a loaded model, and sets the path, quantization and LoRA settings in `cfg.model`."""
    from rlzoo.models.loaded import check_all_quantized, check_merge, check_trainable
    from rlzoo.models.lora.from_peft import has_adapters, settings_without_towers, unwrap
    from rlzoo.models.lora.notices import check_adapter_was_loaded, warn_of_missing_tokenizer
    from rlzoo.models.quantization import quantization_of

    model = cast("PreTrainedModel", unwrap(given))
    # Saving merges the LoRA adapters into the weights. So the run gets new adapters with the same
    # settings, unless `model.lora` is already set.
    if has_adapters(model):
        check_merge(model)
        check_adapter_was_loaded(model)
        if tokenizer is None:
            warn_of_missing_tokenizer(model, "rlzoo.train")
        if cfg.model.get("lora") is None:
            cfg.model.lora = settings_without_towers(model)
    # The saved copy is dequantized, so the run must be told to quantize it again.
    if quantization := quantization_of(model):
        check_all_quantized(model)
        cfg.model.quantization = cfg.model.get("quantization") or quantization
    elif cfg.model.get("lora") is None:
        check_trainable(model)
    trust = bool(cfg.model.get("trust_remote_code"))
    cfg.model.path = str(save_model(model, tokenizer, folder, trust, cfg.model.get("dtype")))


def save_model(
    model: PreTrainedModel,
    tokenizer: Any,
    folder: Path,
    trust_remote_code: bool = False,
    dtype: str | None = None,
) -> Path:
    """Saves a loaded model in `folder`, and returns the model's directory.

    Its tokenizer is saved too, and its prompt template if known. So are the names of its frozen
    weights, unless the model is quantized or has adapters.

    Args:
        dtype: the setting `model.dtype`.
    """
    import torch

    from rlzoo.models.loaded import tokenizer_source, write_copy, write_merged
    from rlzoo.models.lora.from_peft import has_adapters
    from rlzoo.models.quantization import prepare_quantized, quantization_of
    from rlzoo.models.saving import save_policy, write_frozen, write_template
    from rlzoo.models.staging import staged
    from rlzoo.models.tokenizer import adopt_processor_template, read_tokenizer
    from rlzoo.models.trained_template import trained_template
    from rlzoo.models.weight_digests import differs_from_files

    if under_torchrun() or srun_ranks():
        raise UserError(
            "model= is a loaded model, which isn't supported with multiple processes. Save it once"
            " with model.save_pretrained(FOLDER) and tokenizer.save_pretrained(FOLDER), and pass"
            " FOLDER."
        )
    if isinstance(tokenizer, str | os.PathLike | None):
        name = os.path.expanduser(tokenizer or tokenizer_source(model))
        if not name:
            raise UserError(
                "model= was built from a config, so it has no tokenizer. Pass tokenizer=."
            )
        tokenizer = read_tokenizer(name, trust_remote_code)
        adopt_processor_template(tokenizer, name, model.config)
    path = folder / "model"
    if path.exists() and folder_content(folder.parent) is Content.RESUMABLE_RUN:
        if differs_from_files(model.state_dict(), path):
            log.warning(
                f"model= has different weights from {path}, which the run in this run_dir started"
                " with and will keep using. To train the model you passed, choose a new run_dir."
            )
        if differs_from_saved(tokenizer, path):
            log.warning(
                f"The tokenizer has a different vocabulary or chat template from {path}, which the"
                " run in this run_dir will keep using. To use the tokenizer you passed, choose a"
                " new run_dir."
            )
        # The run already has checkpoints, so keep its previously saved model. The current `train`
        # call will either resume that run or be refused.
        return path
    reserve(folder.parent, f"{folder.name}/{path.name}")
    with staged(path, [path]) as (new,):
        if has_adapters(model):
            write_merged(model, tokenizer, new, getattr(torch, str(dtype), torch.float32))
        elif quantization_of(model):
            prepare_quantized(model)
            save_policy(model, tokenizer, new)
        else:
            write_copy(model, tokenizer, new)
            write_frozen(new, model)
        write_template(new, trained_template(model.name_or_path))
    return path
