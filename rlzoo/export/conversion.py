"""Converts a checkpoint to a Hugging Face model directory."""

import logging
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from transformers import (
    GenerationConfig,
    PreTrainedModel,
)

from rlzoo.config.import_guard import StoredRun
from rlzoo.config.repeated import TRUST
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.export.card import summary_at, write_card
from rlzoo.export.settings import run_of
from rlzoo.logs.status import record_export
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.checkpoints import checkpoint_format, data_state, policy_weights, read_state
from rlzoo.models.gather import stored_weights
from rlzoo.models.loading import disable_noise, load_config, short_list
from rlzoo.models.lora.adapters import PolicyWeights
from rlzoo.models.origin import ORIGIN, Origin, as_list, trained_tokenizer, unpacked
from rlzoo.models.paths import model_directory
from rlzoo.models.saving import save_policy
from rlzoo.models.staging import UNFINISHED
from rlzoo.models.stored_paths import RunLocation
from rlzoo.models.trained_template import trained_template
from rlzoo.utils.own_files import record
from rlzoo.utils.plain_values import unescape

log = logging.getLogger(__name__)


def export(
    checkpoint: Path,
    out: Path,
    model: str | None = None,
    untrusted: bool = False,
    trust_remote_code: bool | None = None,
) -> None:
    """Exports a checkpoint's policy in Hugging Face format.

    The files are those of `rlzoo.models.saving.save_policy`.

    Sharded weights and adapters are merged on the CPU.

    Args:
        checkpoint: a file or a sharded folder; see `rlzoo.models.checkpoints`.
        out: a directory that does not exist yet, or is empty.
        model: the directory or hub name of the base model; None uses the one that the run or the
            checkpoint names.
        untrusted: whether to refuse a model that needs custom code (`trust_remote_code`).
        trust_remote_code: whether to run that code. It is required if the run was trained with it.

    Raises:
        UserError: the checkpoint or the model is missing, the weights belong to another model or
            are not finite, or `out` is not empty.
    """
    try:
        checkpoint_format(checkpoint)
    except ValueError as error:
        raise UserError(f"{error}, so there is nothing to export.") from error
    # A killed export leaves only its folder of unfinished files behind. That folder is ignored when
    # checking that `out` is empty.
    if out.is_file() or any(path.name != UNFINISHED for path in out.glob("*")):
        raise UserError(f"{out} is not empty. Choose a new directory.")
    write(checkpoint, out, model, untrusted=untrusted, trust_remote_code=trust_remote_code)
    if is_policy_of_run(out, checkpoint):
        record_export(checkpoint.parent.parent, checkpoint)
    print(f"Exported the policy from {checkpoint} to {out} in Hugging Face format.")


def write(
    checkpoint: Path,
    out: Path,
    model: str | None = None,
    adapter_folder: Path | None = None,
    untrusted: bool = False,
    trust_remote_code: bool | None = None,
) -> None:
    """Does the work of `export`, but also accepts a directory that already has files.

    `adapter_folder` is passed on to `save_policy`.
    """
    run = run_of(checkpoint, untrusted)
    if trust_remote_code is not None:
        run = run.repeating({TRUST: trust_remote_code})
    state = read_state(checkpoint)
    origin = complete_origin(state.get(ORIGIN, {}), run, is_model_given=model is not None)
    name = model or run.text("model.path") or model_of_trainer(checkpoint, state)
    files = origin.get("model_files")
    trust = not files and run.trust_remote_code
    with unpacked(files) if files else nullcontext(name) as path:
        if path is None:
            raise UserError(
                f"{checkpoint} doesn't record which model was trained, and no run config.yaml with"
                " that information was found. Pass the model with --model DIRECTORY."
            )
        check_base_model(checkpoint, path, trust, is_given=model is not None)
        policy = described_model(path, trust, origin.get("images", False))
        if files:
            # LoRA adapters record `name_or_path` as their base model. Set it to the model's name,
            # since it now holds the path of a temporary folder.
            policy.name_or_path = name or ""
        weights = matching_weights(checkpoint, policy)
        tokenizer = trained_tokenizer(origin, path, trust)
        origin["template"] = origin.get("template") or trained_template(str(checkpoint), path)
        if is_policy_of_run(out, checkpoint):
            # Register `policy/` as written by rlzoo, so that the run may replace it when it
            # resumes.
            record(checkpoint.parent.parent, "policy")
        if adapter_folder is not None and weights.lora:
            record(adapter_folder.parent, adapter_folder.name)
        save_policy(policy, tokenizer, out, weights, origin, adapter_folder)
    if not run.value("algo"):
        return
    # The model card is skipped if the checkpoint has no rollout step. This happens if the Trainer
    # did not use rlzoo's data module.
    with suppress(UserError):
        step = data_state(state)["rollout_step"]
        write_card(out, run.settings, summary_at(checkpoint.parent.parent, step))


def is_policy_of_run(folder: Path, checkpoint: Path) -> bool:
    return folder.resolve() == (checkpoint.parent.parent / "policy").resolve()


def check_base_model(checkpoint: Path, path: str, trust_remote_code: bool, is_given: bool) -> None:
    """Raises a UserError, with advice for `rlzoo export`, if the base model cannot be loaded."""
    try:
        load_config(path, trust_remote_code, key="--model")
    except UserError as error:
        if is_given:
            raise
        raise UserError(
            f"{checkpoint} needs the model that was trained, {path}. If it has moved, pass its new"
            f" location: rlzoo export {checkpoint} DIRECTORY --model MODEL. ({error})"
        ) from error


def complete_origin(recorded: Origin, run: StoredRun, is_model_given: bool) -> Origin:
    """Completes a checkpoint's model and tokenizer metadata from the run's settings."""
    origin = recorded.copy()
    if is_model_given:
        origin["model_files"] = None
    if is_model_given or run.text("tokenizer"):
        origin["tokenizer"] = run.text("tokenizer")
    if (stop := run.value("datamodule.stop")) is not None:
        origin.setdefault("stop", [unescape(text) for text in as_list(stop)])
    if isinstance(limit := run.value("datamodule.max_response_tokens"), int):
        origin.setdefault("max_response_tokens", limit)
    return origin


def model_of_trainer(checkpoint: Path, state: Mapping[str, Any]) -> str | None:
    """Reads the model's name from a plain Lightning checkpoint, or returns None."""
    name = state.get(ORIGIN, {}).get("model") or state.get("hyper_parameters", {}).get("policy")
    if not isinstance(name, str):
        return None
    return RunLocation.from_checkpoint(checkpoint, state).find_input(name)


def described_model(path: str, trust_remote_code: bool, images: bool = False) -> PreTrainedModel:
    """Builds the model at `path` on the meta device, configured as in training."""
    config = load_config(path, trust_remote_code)
    disable_noise(config)
    model = empty_model(config, trust_remote_code, images)
    # A nested language model is built from a part of the config, which has no name.
    model.name_or_path = model.config.name_or_path = config.name_or_path
    if find_adapter(path):
        model.name_or_path = path
    with suppress(OSError):  # generation_config.json is optional.
        model.generation_config = GenerationConfig.from_pretrained(model_directory(path))
    return model


def matching_weights(checkpoint: Path, model: PreTrainedModel) -> PolicyWeights:
    """Returns a checkpoint's weights, and raises a UserError if they do not fit `model`.

    Tied weights are included only once.
    """
    weights = policy_weights(checkpoint, model.name_or_path)
    expected = {name: weight.shape for name, weight in stored_weights(model).items()}
    for name in model.state_dict().keys() - expected.keys():
        weights.frozen.pop(name, None)
    if different := {name for name, _ in expected.items() ^ weights.shapes().items()}:
        raise UserError(
            f"{checkpoint} doesn't match the model {model.name_or_path}: they differ in"
            f" {short_list(different)}. Pass the model that was trained with --model."
        )
    return weights
