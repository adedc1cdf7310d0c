"""What a saved policy needs besides its weights. Checkpoints record it, for an export."""

import copy
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypedDict

from transformers import GenerationConfig, PreTrainedModel, PreTrainedTokenizerBase

from rlzoo.errors import UserError
from rlzoo.models.paths import LOADED_MODEL
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.private_names import set_private

ORIGIN = "policy_origin"  # key of a checkpoint


class Origin(TypedDict, total=False):
    """A key is missing or None where its value is unknown."""

    model: str | None  # the directory or hub name that the model was loaded from
    model_files: dict[str, str] | None  # the description of a loaded model; see `read_files`
    tokenizer: str | None  # the directory or hub name of a tokenizer that is not the model's own
    tokenizer_files: dict[str, str] | None  # of that tokenizer
    template: dict[str, Any] | None  # arguments of the `PromptTemplate`
    end_ids: list[int]  # tokens that ended a response
    stop: list[str] | None  # texts that ended a response
    max_response_tokens: int | None  # the length limit of a response in training
    images: bool  # whether prompts could have images, so that the policy has its vision tower


def read_files(folder: Path) -> dict[str, str]:
    """The files of a folder by relative path, as texts with one character for each byte."""
    files = sorted(filter(Path.is_file, folder.rglob("*")))
    return {str(file.relative_to(folder)): file.read_bytes().decode("latin-1") for file in files}


@contextmanager
def unpacked(files: Mapping[str, str]) -> Iterator[str]:
    """A temporary directory with the result of `read_files`."""
    with tempfile.TemporaryDirectory(prefix=LOADED_MODEL) as directory:
        for name, content in files.items():
            if Path(name).is_absolute() or ".." in Path(name).parts:
                raise UserError(
                    f"The checkpoint is damaged: it has a file outside its model, {name}."
                )
            file = Path(directory, name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content.encode("latin-1"))
        yield directory


def tokenizer_files(tokenizer: PreTrainedTokenizerBase) -> dict[str, str] | None:
    """The files of a tokenizer; None if it brings code, which a checkpoint must not hold."""
    with tempfile.TemporaryDirectory() as directory:
        tokenizer.save_pretrained(directory)
        files = read_files(Path(directory))
    return None if any(name.endswith(".py") for name in files) else files


def trained_tokenizer(
    origin: Origin, path: str, trust_remote_code: bool
) -> PreTrainedTokenizerBase:
    """The tokenizer that a policy of the model at `path` was trained with.

    Raises:
        UserError: only its directory is recorded, and that is gone.
    """
    if files := origin.get("tokenizer_files"):
        with unpacked(files) as directory:
            return load_tokenizer(path, trust_remote_code, directory)
    name = origin.get("tokenizer")
    if name is not None and Path(name).is_absolute() and not Path(name).exists():
        raise UserError(
            f"The policy was trained with another tokenizer than the model's, and {name} no longer"
            " has it. Pass it: save_pretrained(DIRECTORY, tokenizer=...), or give rlzoo export a"
            " --model with that tokenizer."
        )
    return load_tokenizer(path, trust_remote_code, name)


def trained_generation_config(
    policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, origin: Origin
) -> GenerationConfig:
    """The model's generation config, with all that ended a response in training."""
    config = copy.deepcopy(getattr(policy, "generation_config", None)) or GenerationConfig()
    own_ids = as_list(config.eos_token_id)
    if added := {*as_list(tokenizer.eos_token_id), *origin.get("end_ids", ())} - {*own_ids}:
        config.eos_token_id = [*own_ids, *sorted(added)]
        # Otherwise transformers 4 takes those of config.json.
        set_private(config, "_from_model_config", False, "transformers")
    if (stop := origin.get("stop")) is not None:
        config.stop_strings = stop or None
    # `vllm serve` applies this limit to every request, so a model without one does not get one.
    if config.max_new_tokens is not None:
        config.max_new_tokens = max(config.max_new_tokens, origin.get("max_response_tokens") or 0)
    return config


def stop_conditions(config: GenerationConfig) -> set[int | str]:
    """The end tokens and stop strings."""
    return {*as_list(config.eos_token_id), *as_list(config.stop_strings)}


def as_list(value: Any) -> list[Any]:
    """A setting that is None, one token or text, or several."""
    return [value] if isinstance(value, int | str) else list(value or ())
