"""Loads the configuration, weights and token limits of model directories and hub models."""

import copy
import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from huggingface_hub import constants, hf_hub_download, try_to_load_from_cache
from huggingface_hub.errors import LocalEntryNotFoundError, RemoteEntryNotFoundError
from safetensors import SafetensorError
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    PretrainedConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)
from transformers.integrations.deepspeed import is_deepspeed_zero3_enabled

from rlzoo.errors import UnreadableCheckpoint, UserError, one_line
from rlzoo.logs.run_settings import read_settings
from rlzoo.models.adapter_paths import AdapterLocation, find_adapter, is_merged_copy
from rlzoo.models.attention import decoder_attention
from rlzoo.models.dequantization import (
    check_format,
    check_not_requantized,
    convert_weights,
    dequantizing_options,
    forget_quantization,
    format_name,
    quantization_of_files,
    read_quantization,
    set_quantization_aside,
    unreadable,
)
from rlzoo.models.gather import without_partitioning
from rlzoo.models.images import (
    auto_class,
    check_takes_images,
    expect_images,
    has_causal_class,
    takes_images,
    tower_names,
)
from rlzoo.models.lora.adapted_model import apply_adapter, loaded_part
from rlzoo.models.lora.adapter_vocabulary import adapted_vocabulary, describe_vocabulary
from rlzoo.models.lora.merged_rounding import read_merged, rounding_dtype
from rlzoo.models.lora.stored_adapter import StoredAdapter
from rlzoo.models.nesting import other_parts
from rlzoo.models.partitioning import load_partitioned
from rlzoo.models.paths import SETTINGS, explaining_base, model_directory
from rlzoo.models.paths import TINY as TINY
from rlzoo.models.quantization import (
    UNQUANTIZED,
    Quantization,
    prepare_quantized,
    quantization_of,
    quantizing_options,
)
from rlzoo.types import Prompt

log = logging.getLogger(__name__)


# Matches buffers that old checkpoints contain. They are not weights, so they may be ignored.
BUFFERS = re.compile(r"rotary_emb\.(cos|sin)_cached$|\.attn\.(attention\.)?(masked_)?bias$")
# The names of weight files, in the order in which transformers prefers them.
FILE_NAMES = ("model.safetensors", "pytorch_model.bin")
# This file in a model directory lists the weights that are not trained.
FROZEN = "rlzoo_frozen.txt"
# A config value with one of these words in its name is a noise rate, such as attn_pdrop or
# router_jitter_noise.
NOISE = ("drop", "jitter")
# The keys of config.json that may give a model's context length.
POSITIONS = (
    "max_position_embeddings",
    "n_positions",
    "max_seq_len",
    "max_sequence_length",
    "max_target_positions",
    "n_ctx",
)
# The token limit, including padding, for one forward pass; a longer sequence gets its own pass. The
# transformers engine applies the limit to prompts and tool outputs, and a reward classifier to the
# texts that it scores.
PREFILL_TOKENS = 2**14


class TokenLimits(NamedTuple):
    """A model's vocabulary and length limits, stored on its tokenizer for checking data."""

    path: str
    vocabulary: int | None  # rows of the embedding
    longest: int | None  # maximum sequence length in tokens


# Functions that find a model's files, load its configuration and explain loading errors


def model_file(directory: str, name: str) -> Path | None:
    """Returns the path of a file of a local or hub model, or None if it has no such file.

    Raises:
        LocalEntryNotFoundError: the hub cannot be reached, so the file may exist.
    """
    if Path(directory).is_dir():
        file = Path(directory) / name
        return file if file.is_file() else None
    try:
        return Path(hf_hub_download(directory, name))
    except RemoteEntryNotFoundError:
        return None
    except LocalEntryNotFoundError:
        # In offline mode, a file that is not in the cache counts as missing. The cache also has
        # entries for the files that the hub has reported as missing.
        if constants.HF_HUB_OFFLINE or try_to_load_from_cache(directory, name) is not None:
            return None
        raise


def is_cached(directory: str, name: str) -> bool:
    """Returns whether a file of a hub model is in the local cache."""
    return not Path(directory).is_dir() and isinstance(try_to_load_from_cache(directory, name), str)


def weight_files(directory: str) -> list[Path]:
    """Returns the weight files that transformers would load for a model."""
    for name in FILE_NAMES:
        index_name = f"{name}.index.json"
        # Checks the local cache first to see whether the model is sharded. Otherwise a request to
        # the hub would have to confirm that no unsharded weight file exists, and the hub may be
        # unreachable.
        is_sharded = is_cached(directory, index_name) and not is_cached(directory, name)
        index = model_file(directory, index_name) if is_sharded else None
        if index is None and (file := model_file(directory, name)):
            return [file]
        if index := index or model_file(directory, index_name):
            names = {*json.loads(index.read_bytes())["weight_map"].values()}
            shards = [model_file(directory, shard) for shard in sorted(names)]
            return [shard for shard in shards if shard is not None]
    return []


def saved_model_settings(path: str) -> Mapping[str, Any]:
    """Returns the `model` settings that rlzoo has saved with a local or hub model, if any."""
    try:
        file = model_file(model_directory(path), SETTINGS)
        settings = None if file is None else read_settings(file).get("model")
    except UserError, OSError, ValueError:
        # Loading the model reports these errors.
        return {}
    return settings if isinstance(settings, Mapping) else {}


def has_merged_lora(path: str) -> bool:
    """Returns whether rlzoo has saved a model with LoRA adapters merged into its weights."""
    is_beside_adapter = is_merged_copy(Path(path).expanduser() / "adapter")
    return is_beside_adapter or saved_model_settings(path).get("lora") is not None


def load_config(
    path: str, trust_remote_code: bool = False, key: str = "model.path"
) -> PretrainedConfig:
    """Loads the configuration of a model directory or hub model.

    For a quantized release, it describes the dequantized model. For an adapter, it describes the
    base model with the adapter's vocabulary.

    Raises:
        UserError: there is no configuration, or rlzoo cannot train this kind of model.
    """
    if adapter := find_adapter(path, key):
        base_config, model = describe_base(adapter, trust_remote_code, key)
        stored = loaded_part(StoredAdapter.read(adapter), model, base_config)
        if vocabulary := adapted_vocabulary(model, stored):
            describe_vocabulary(base_config, vocabulary)
        return base_config
    directory = model_directory(path, key)
    source = f"{key}={path}"
    config: PretrainedConfig = explain_errors(
        source, lambda: AutoConfig.from_pretrained(directory, trust_remote_code=trust_remote_code)
    )
    if config.is_encoder_decoder:
        raise UserError(
            f"{source} is an encoder-decoder model ({config.model_type}). rlzoo trains causal"
            " language models, such as Qwen2.5 or Llama."
        )
    if config.model_type == "youtu":
        raise UserError(
            f"{source}: transformers 5.19 changes this model family's padding token embedding on"
            " every load, so an exported policy would differ from the trained one. Choose another"
            " family."
        )
    check_format(set_quantization_aside(config), source)
    return config


def describe_base(
    adapter: AdapterLocation, trust_remote_code: bool, key: str = "model.path"
) -> tuple[PretrainedConfig, PreTrainedModel]:
    """Returns the config of an adapter's base model, and that model on the meta device."""
    with explaining_base(adapter, key):
        config = load_config(adapter.base, trust_remote_code, "base_model")
    with without_partitioning(), torch.random.fork_rng(devices=[]), torch.device("meta"):
        model = auto_class(config).from_config(
            copy.deepcopy(config), trust_remote_code=trust_remote_code
        )
    return config, model


def explain_errors[T](source: str, load: Callable[[], T]) -> T:
    """Calls `load`; re-raises its errors as a UserError that names what was being loaded.

    A UserError from `load` passes through unchanged, unless it is an `UnreadableCheckpoint`.
    """
    try:
        return load()
    except UnreadableCheckpoint as error:
        raise UserError(f"{source} could not be loaded. {error}") from error
    except UserError:
        raise
    except Exception as error:
        message = one_line(error).replace("attn_implementation", "model.attention")[:500]
        hint = " A file is truncated or damaged." if isinstance(error, SafetensorError) else ""
        # A mistyped folder also gives a connection error, because its name is looked up on the hub.
        name = source.split("=", 1)[-1].partition(" with model.path=")[0]
        if "connect to" in message and not Path(name).is_dir():
            raise UserError(
                f"{source}: there is no folder {name}, and no model with that name could be loaded"
                f" from the Hugging Face Hub ({type(error).__name__}: {message})."
            ) from error
        raise UserError(
            f"{source} could not be loaded ({type(error).__name__}: {message}).{hint}"
        ) from error


# Functions that load a model, check its weights, and freeze those that are not trained


def load_model(
    path: str,
    *,
    dtype: torch.dtype | str,
    attention: str | None = None,
    trust_remote_code: bool = False,
    init_from: str | None = None,
    quantization: Quantization | None = None,
    images: bool = False,
    is_continued: bool = False,
) -> PreTrainedModel:
    """Loads a causal language model without dropout or other noise.

    If `path` names an adapter, it is merged into its base model.

    Args:
        init_from: another model directory or hub model, whose weights are loaded.
        quantization: the format of the linear layers; None keeps them in `dtype`.
        images: whether its prompts may have images.
        is_continued: whether to leave out the adapter's layers that the run keeps training.

    Raises:
        UserError: the model does not exist, or has weights that are missing, unexpected or of
            another shape. The message names them.
    """
    directory = model_directory(path)
    source = f"model.path={path}"
    # The weights of `init_from` replace those of the adapter too.
    adapter = find_adapter(path) if init_from is None else None
    config = load_config(path if adapter is None else adapter.base, trust_remote_code)
    if images:
        check_takes_images(config, source)
    disable_noise(config)
    stored = quantization_of_files(config)
    forget_quantization(config)
    if init_from is not None:
        if find_adapter(init_from, "init_from"):
            raise UserError(f"init_from={init_from} is an adapter. Set model={init_from} instead.")
        directory = model_directory(init_from, "init_from")
        source = f"init_from={init_from} with {source}"
        stored = explain_errors(source, lambda: read_quantization(directory))
    options: dict[str, Any] = {
        "config": config,
        "dtype": dtype,
        "attn_implementation": None if attention is None else decoder_attention(config, attention),
        "trust_remote_code": trust_remote_code,
    }
    if stored is not None:
        check_not_requantized(stored, quantization, source)
        check_format(stored, source)
        log.info(f"Dequantizing the {format_name(stored)} weights of {source}.")
        read = partial(read_dequantized, directory, stored, source, images, **options)
    else:
        arguments = (directory, quantization, source, images, adapter is not None)
        read = partial(read_unquantized, *arguments, **options)
        if isinstance(dtype, torch.dtype) and rounding_dtype(dtype) and has_merged_lora(directory):
            read = partial(read_merged, read, dtype=dtype)
    if adapter is not None:
        read = partial(read_adapted, read, config, adapter, is_continued)
    policy = load_partitioned(read, dtype) if is_deepspeed_zero3_enabled() else read()
    if images:
        expect_images(policy, source)
    if quantization_of(policy) != quantization:
        raise UserError(
            f"model.quantization={quantization}: transformers can't quantize any layer of"
            f" {type(policy).__name__}. Remove the setting, and set model.dtype=bfloat16."
        )
    prepare_quantized(policy)
    check_tied(policy, source)
    freeze_other_modalities(policy)
    if adapter is not None:
        policy.name_or_path = path
    return policy


def read_adapted(
    read_base: Callable[..., PreTrainedModel],
    config: PretrainedConfig,
    adapter: AdapterLocation,
    is_continued: bool,
    **options: Any,
) -> PreTrainedModel:
    """Loads an adapter's base model with `read_base(**options)`, and merges the adapter."""
    model = read_base(**options)
    apply_adapter(model, config, adapter, is_continued)
    return model


def read_unquantized(
    directory: str,
    quantization: Quantization | None,
    source: str,
    images: bool,
    has_adapter: bool,
    **options: Any,
) -> PreTrainedModel:
    """Loads a model from ordinary files, and quantizes it if `quantization` is given.

    Args:
        has_adapter: whether an adapter will be merged, which needs any towers unquantized.
    """
    if quantization is not None:
        # transformers does not check weight shapes under quantization. To check them, the model is
        # first loaded onto the meta device.
        empty = read_model(directory, source, images, device_map="meta", **options)
        keeps_towers = images or (has_adapter and takes_images(empty.config))
        options |= quantizing_options(quantization, unquantized_modules(empty, keeps_towers))
    return read_model(directory, source, images, **options)


def read_dequantized(
    directory: str,
    stored: Mapping[str, Any],
    source: str,
    images: bool,
    dtype: torch.dtype | str,
    **options: Any,
) -> PreTrainedModel:
    """Loads a model from quantized files, with ordinary weights in `dtype`.

    The weights are dequantized to the dtype of config.json first. So they have the same values
    in each `dtype` that can hold them, and a LoRA checkpoint can leave them out.

    Args:
        stored: the quantization settings of the files.
    """
    options |= dequantizing_options(stored)
    # transformers takes a model for quantized already only if its config says so.
    options["config"].quantization_config = dict(stored)
    try:
        model = read_model(directory, source, images, dtype="auto", **options)
    except UserError as error:
        raise unreadable(stored, source, f"transformers cannot dequantize them: {error}") from error
    if isinstance(dtype, torch.dtype):
        convert_weights(model, dtype)
    return model


def unquantized_modules(model: PreTrainedModel, images: bool) -> list[str] | None:
    """Returns the modules that `load_model` does not quantize; None means only the output head."""
    if images or not has_causal_class(model.config):
        return [*tower_names(model), "lm_head"]
    return UNQUANTIZED.get(model.config.model_type)


def read_model(
    directory: str | Path, source: str, images: bool = False, **options: Any
) -> PreTrainedModel:
    """Calls `from_pretrained`; raises a UserError unless the files match the model's weights."""
    auto = auto_class(options["config"], images) if "config" in options else AutoModelForCausalLM
    pair: Any = explain_errors(
        source,
        lambda: auto.from_pretrained(
            directory,
            output_loading_info=True,
            ignore_mismatched_sizes=True,  # Mismatches are reported below, by name.
            # Kernels are code from the hub, and would replace the model's layers.
            use_kernels=False,
            **options,
        ),
    )
    model: PreTrainedModel = pair[0]
    info = pair[1]
    family = type(model).__name__
    # Maps each mismatched weight's name to [shape in the file, shape in the model].
    mismatched = {name: shapes for name, *shapes in info["mismatched_keys"]}
    unexpected = {name for name in info["unexpected_keys"] if not BUFFERS.search(name)}
    unexpected -= other_parts(model, options.get("config", model.config), unexpected)
    problems = {
        "missing": set(info["missing_keys"]) - mismatched.keys(),
        "unexpected": unexpected,
        "of the wrong shape": [
            f"{n} {tuple(a)} instead of {tuple(b)}" for n, (a, b) in mismatched.items()
        ],
        "unreadable": info.get("error_msgs"),
    }
    if any(problems.values()):
        found = "; ".join(f"{kind}: {short_list(x)}" for kind, x in problems.items() if x)
        raise UserError(
            f"{source} is not a complete {family} model. Some weights are {found}. Use a directory"
            f" written by {family}.save_pretrained(), or fix its config.json."
        )
    return model


def has_remote_code(model: PreTrainedModel) -> bool:
    return any(x.__module__.startswith("transformers_modules.") for x in type(model).__mro__)


def short_list(names: Iterable[str]) -> str:
    names = sorted(map(str, names))
    rest = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + rest


def check_tied(policy: PreTrainedModel, source: str) -> None:
    """Raises a UserError if config.json ties two weights that differ in the weight files.

    transformers would load them as two separate weights, but a program that trusts config.json
    would tie them.
    """
    tied = policy._tied_weights_keys
    if not getattr(policy.config, "tie_word_embeddings", False) or not isinstance(tied, dict):
        return
    expected = policy.get_expanded_tied_weights_keys(all_submodels=True)
    for name in expected.keys() - policy.all_tied_weights_keys.keys():
        raise UserError(
            f"{source}: the saved weights {name} and {expected[name]} differ, but config.json ties"
            " them. Set tie_word_embeddings to false there, or remove the wrong weight."
        )


def freeze_other_modalities(policy: PreTrainedModel) -> None:
    """Freezes parts that text never passes through, such as a vision tower.

    They get no gradient, which DDP would wait for.
    """
    for parameter in weights_beside_decoder(policy):
        parameter.requires_grad_(False)


def weights_beside_decoder(policy: PreTrainedModel) -> list[torch.nn.Parameter]:
    """Returns the weights of a multimodal model that are outside of its language model."""
    if policy.config.get_text_config() is policy.config:
        return []
    parts = (policy.get_decoder(), policy.get_output_embeddings())
    text = {id(p) for part in parts if part is not None for p in part.parameters()}
    return [parameter for parameter in policy.parameters() if id(parameter) not in text]


def has_trainable_tower(policy: PreTrainedModel) -> bool:
    """Returns whether a multimodal model may have trainable weights that text never uses.

    These are the adapters in the vision tower of a model that gets no images, and the towers that
    Phi-4 has inside its decoder. Freezing them would make the optimizer differ from that of
    existing checkpoints.
    """
    if policy.config.model_type == "phi4_multimodal":
        return True
    return any(parameter.requires_grad for parameter in weights_beside_decoder(policy))


def listed_as_frozen(folder: Path) -> frozenset[str]:
    """Returns the names in a model directory's `FROZEN` file, if it has one."""
    file = folder / FROZEN
    return frozenset(file.read_text(encoding="utf-8").split() if file.is_file() else ())


def freeze_listed(policy: PreTrainedModel, path: str) -> None:
    """Freezes the weights that are listed in a model directory's `FROZEN` file.

    Raises:
        UserError: the file lists a weight that the model does not have.
    """
    file = Path(model_directory(path)) / FROZEN
    names = listed_as_frozen(file.parent)
    weights = dict(policy.named_parameters(remove_duplicate=False))
    if unknown := names.difference(weights):
        raise UserError(
            f"{file} lists frozen weights that the model doesn't have: {short_list(unknown)}."
            f" Freeze only weights that {type(policy).__name__}.from_pretrained loads."
        )
    for name in names:
        weights[name].requires_grad_(False)


def disable_noise(config: PretrainedConfig) -> None:
    """Sets all rates of dropout, layer dropping and router jitter to 0.

    The policy that is trained must be the same as the one that generated the responses.
    """
    for name, value in list(vars(config).items()):
        if isinstance(value, PretrainedConfig):
            disable_noise(value)
        elif isinstance(value, float) and any(word in name.lower() for word in NOISE):
            setattr(config, name, 0.0)


# Functions that check the data against a model's vocabulary and length limits


def longest_sequence(config: PretrainedConfig) -> int | None:
    """Returns a model's maximum length (prompt plus response tokens); None if unlimited.

    With `dynamic` and `longrope`, all rotary frequencies change once a sequence passes a length.
    This length is then the limit: beyond it, the trainer would score the first tokens of a response
    with other frequencies than the engine used.
    """
    config = config.get_text_config()
    sizes = [value for key in POSITIONS if isinstance(value := getattr(config, key, None), int)]
    has_alibi = config.model_type == "bloom" or getattr(config, "alibi", False)
    if not sizes or sizes[0] < 1 or has_alibi:
        return None
    longest = sizes[0]
    limits = []
    ropes = getattr(config, "rope_parameters", None) or getattr(config, "rope_scaling", None) or {}
    # Some models have separate RoPE parameters for each layer type.
    for rope in [ropes, *(x for x in ropes.values() if isinstance(x, dict))]:
        kind = rope.get("rope_type", rope.get("type"))
        original = rope.get("original_max_position_embeddings") or sizes[0]
        if kind in ("linear", "yarn") and rope.get("factor"):
            longest = max(longest, int(original * rope["factor"]))
        if kind in ("dynamic", "longrope"):
            limits.append(int(original))
    return min([longest, *limits])


def check_tokenizer(tokenizer: PreTrainedTokenizerBase, name: str) -> None:
    """Raises a UserError unless the tokenizer has a token that ends a response."""
    if not tokenizer.eos_token:
        raise UserError(
            f"The tokenizer of {name} has no eos_token, so responses would never end. Set it in its"
            " tokenizer_config.json."
        )


def limits_of(tokenizer: PreTrainedTokenizerBase) -> TokenLimits:
    """Returns the model's token limits, which `load_tokenizer` stores on the tokenizer.

    A tokenizer that was loaded in another way gets empty limits.
    """
    return getattr(tokenizer, "token_limits", TokenLimits("the model", None, None))


def check_length(
    limits: TokenLimits,
    max_prompt_tokens: int,
    max_response_tokens: int,
    longest: int | None = None,
) -> None:
    """Raises a UserError if the longest prompt plus response exceeds the context length.

    Args:
        longest: tokens of the longest prompt in the data, or an upper bound; None takes
            `max_prompt_tokens`.
    """
    total = (max_prompt_tokens if longest is None else longest) + max_response_tokens
    actual = "" if longest is None else f" (the longest prompt has {longest})"
    if limits.longest is not None and total > limits.longest:
        raise UserError(
            f"datamodule.max_prompt_tokens={max_prompt_tokens}{actual} plus"
            f" datamodule.max_response_tokens={max_response_tokens} is {total}, but {limits.path}"
            f" supports sequences of at most {limits.longest} tokens. Lower one of them."
        )


def check_prompts(limits: TokenLimits, prompts: Iterable[Prompt]) -> None:
    """Raises a UserError if a prompt has a token id too large for the model's embedding."""
    for prompt in prompts:
        check_ids(limits, f"Prompt {prompt.id!r}", max(prompt.token_ids, default=0))


def check_ids(limits: TokenLimits, subject: str, largest: int) -> None:
    if limits.vocabulary is not None and largest >= limits.vocabulary:
        raise UserError(
            f"{subject} contains token id {largest}, but the embedding matrix of"
            f" model.path={limits.path} has only {limits.vocabulary} rows. Use the tokenizer that"
            " belongs to the model."
        )


def prefill_batches(sizes: Sequence[int], max_rows: int | None = None) -> Iterator[list[int]]:
    """Groups sequences into batches for forward passes, longest first; yields their indices.

    Args:
        sizes: the number of tokens in each sequence.
        max_rows: the most sequences in one batch.
    """
    indices = sorted(range(len(sizes)), key=lambda i: (-sizes[i], i))
    while indices:
        count = min(max(1, PREFILL_TOKENS // sizes[indices[0]]), max_rows or len(indices))
        yield indices[:count]
        indices = indices[count:]
