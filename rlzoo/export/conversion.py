"""Converts a checkpoint to a Hugging Face model directory."""

import logging
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers import (
    AutoModelForCausalLM,
    GenerationConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from rlzoo.errors import UserError, one_line
from rlzoo.export.card import summary_at, write_card
from rlzoo.export.settings import run_config, setting
from rlzoo.models.checkpoints import checkpoint_format, data_state, policy_weights, read_state
from rlzoo.models.loading import load_config, model_directory
from rlzoo.models.saving import (
    ORIGIN,
    generation_fault,
    recorded_tokenizer,
    save_policy,
    write_template,
)
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.trained_template import trained_template

log = logging.getLogger(__name__)


def export(checkpoint: Path, out: Path, model: str | None = None) -> None:
    """Writes the policy of a checkpoint and its tokenizer with `save_pretrained`.

    Sharded weights and adapters are merged on the CPU.

    Args:
        checkpoint: see `rlzoo.models.checkpoints`.
        out: a directory that does not exist yet, or is empty.
        model: directory or hub name of the model that was trained.

    Raises:
        UserError: no checkpoint, no such model, weights of another model or not finite, or a
            directory that is not empty.
    """
    try:
        checkpoint_format(checkpoint)
    except ValueError as error:
        raise UserError(f"{error}, so there is nothing to export.") from error
    if out.exists() and (out.is_file() or any(out.iterdir())):
        raise UserError(f"{out} is not empty. Name a new directory.")
    write(checkpoint, out, model)
    print(f"{out} holds the policy of {checkpoint} in Hugging Face format.")


def write(checkpoint: Path, out: Path, model: str | None = None) -> None:
    """`export` to a directory that may have files."""
    cfg = run_config(checkpoint)
    state = read_state(checkpoint)
    origin = state.get(ORIGIN, {})
    path = model or setting(cfg, "model.path") or model_of_trainer(state)
    if path is None:
        raise UserError(
            f"{checkpoint} names no model, and is in no run directory whose config.yaml does. Name"
            " the model that was trained: --model DIRECTORY."
        )
    trust = bool(setting(cfg, "model.trust_remote_code"))
    policy = load_trained(checkpoint, path, trust)
    tokenizer_path = setting(cfg, "tokenizer")
    if tokenizer_path is None and model is None:
        tokenizer_path = recorded_tokenizer(origin)
    save_policy(policy, load_tokenizer(path, trust, tokenizer_path), out, policy.state_dict())
    if not setting(cfg, "algo"):
        write_template(out, origin.get("template") or trained_template(path))
        return
    with suppress(UserError):  # of a Trainer without rlzoo's data
        step = data_state(state)["rollout_step"]
        write_card(out, cfg, summary_at(checkpoint.parent.parent, step))


def model_of_trainer(state: Mapping[str, Any]) -> str | None:
    """The model that the checkpoint of a plain Trainer names; None if it names none."""
    name = state.get(ORIGIN, {}).get("model") or state.get("hyper_parameters", {}).get("policy")
    return name if isinstance(name, str) else None


def load_trained(checkpoint: Path, path: str, trust: bool) -> PreTrainedModel:
    """The model at `path` with the merged weights of a checkpoint."""
    config = load_config(path, trust)
    weights = policy_weights(checkpoint)
    dtype = next(t.dtype for t in weights.values() if t.is_floating_point())
    policy: PreTrainedModel = AutoModelForCausalLM.from_config(
        config, dtype=dtype, trust_remote_code=trust
    )
    with suppress(OSError):  # the file is optional
        policy.generation_config = GenerationConfig.from_pretrained(model_directory(path))
    try:
        missing, unexpected = policy.load_state_dict(weights, strict=False)
    except RuntimeError as error:
        raise UserError(f"{checkpoint} is of another model than {path}: {error}") from error
    tied = set(getattr(policy, "all_tied_weights_keys", None) or ())
    if unexpected or set(missing) - tied:
        raise UserError(
            f"{checkpoint} is of another model than {path}: it lacks {sorted(missing)[:3]} and also"
            f" has {sorted(unexpected)[:3]}. Name the model that was trained with --model."
        )
    return policy


def check_export(
    policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, run_dir: Path
) -> str | None:
    """Exports everything except the weights to a temporary folder, before any compute is spent.

    Returns:
        The error and its fix; None if the export works.
    """
    try:
        with tempfile.TemporaryDirectory(dir=run_dir, prefix=".rehearsal-") as folder:
            save_policy(policy, tokenizer, Path(folder), {})
    except Exception as error:
        return (
            "The trained policy could not be exported, because its config or tokenizer cannot be"
            f" saved: {type(error).__name__}: {one_line(error)}. Correct the files of model.path,"
            " or train without an export: callbacks.export=null."
        )
    fault = generation_fault(getattr(policy, "generation_config", None))
    if fault:
        log.warning(
            f"The model's generation_config.json is inconsistent; policy/ gets a copy: {fault}"
        )
    return None
