"""Hashes the weights of a model or a checkpoint, regardless of how they are stored.

A copy that `save_pretrained` has written may have other files, tensor names and dtypes, and lack
buffers and tied weights. So each tensor has its own digest, of its values as bfloat16.
"""

import hashlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
import xxhash
from safetensors import safe_open
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.checkpoints import is_checkpoint, saved_weights
from rlzoo.models.digest_cache import Digests, cached_digests
from rlzoo.models.loading import explain_errors, weight_files
from rlzoo.models.lora.adapters import is_adapter
from rlzoo.models.paths import model_directory

WEIGHT_FILES = (".safetensors", ".bin", ".ckpt")
# This many values are converted to bfloat16 at a time.
CHUNK_VALUES = 2**20
NUM_LEADING_VALUES = 4096


def weight_digests(path: str) -> Digests | None:
    """Returns a digest of each tensor of a model. A hub model is downloaded for this.

    Args:
        path: a model directory, a hub name, a file of weights, or a checkpoint.

    Returns:
        None if the files cannot be read. If that matters, loading the model reports the error.
    """
    try:
        return explain_errors(path, lambda: read_digests(path)) or None
    except UserError:
        return None


def read_digests(path: str) -> Digests:
    location = Path(path).expanduser()
    files = [location] if is_checkpoint(location) else weight_files(model_directory(path))
    if adapter := find_adapter(path):
        files.append(adapter.weight_file)
    digests: Digests = {}
    for file in files:
        digests |= cached_digests(file, hash_tensors)
    return digests


def hash_tensors(file: Path) -> Digests:
    return {name: tensor_digest(tensor) for name, tensor in stored_tensors(file)}


def stored_tensors(file: Path) -> Iterator[tuple[str, Tensor]]:
    """Yields the named tensors in a weight file or a checkpoint."""
    if file.suffix == ".safetensors":
        with safe_open(file, framework="pt") as stored:
            names = stored.keys()
            tensors = ((name, stored.get_tensor(name)) for name in names)
            yield from ((name, x) for name, x in tensors if x.numel())
        return
    if file.suffix == ".bin":
        state = torch.load(file, map_location="cpu", weights_only=True, mmap=True)
    else:
        state = saved_weights(file)
    yield from ((name, x) for name, x in state.items() if isinstance(x, Tensor))


def tensor_digest(tensor: Tensor) -> str:
    """Returns two hashes of a tensor, joined by a colon as "LEADING:ALL"."""
    digest = xxhash.xxh3_64()
    for chunk in tensor.detach().flatten().split(CHUNK_VALUES):
        digest.update(chunk.bfloat16().cpu().contiguous().view(torch.int16).numpy().data)
    return f"{leading_values_digest(tensor)}:{digest.hexdigest()}"


def leading_values_digest(tensor: Tensor) -> str:
    """Hashes the first values of a tensor. The result is empty for a scalar."""
    if not tensor.dim():
        return ""
    values = tensor.detach().flatten()[:NUM_LEADING_VALUES].cpu().bfloat16().float()
    return hashlib.blake2b(values.numpy().tobytes(), digest_size=6).hexdigest()


def are_same_weights(digests: Digests, others: Digests) -> bool:
    """Returns whether two results of `weight_digests` belong to the same model.

    Tensors of the same name must be equal. One of the two models may have additional tensors, but
    no additional adapters.
    """
    if any(digests[name] != others[name] for name in digests.keys() & others.keys()):
        return False
    if adapter_digests(digests) != adapter_digests(others):
        return False
    return is_either_subset({*digests.values()}, {*others.values()})


def adapter_digests(digests: Digests) -> set[str]:
    return {digest for name, digest in digests.items() if is_adapter(name)}


def is_either_subset(first: set[str], second: set[str]) -> bool:
    return first <= second or second <= first


def differs_from_files(weights: Mapping[str, Tensor], directory: Path) -> bool:
    """Returns whether a loaded model's weights differ from those that rlzoo saved in a folder.

    Only tensors with the same name and shape are compared. That excludes tensors that saving
    converts, that have adapters, or that are quantized.
    """
    for file in directory.glob("*.safetensors"):
        digests = cached_digests(file, hash_tensors)
        with safe_open(file, framework="pt") as stored:
            for name in weights.keys() & digests.keys():
                loaded = weights[name]
                if loaded.is_meta or [*loaded.shape] != stored.get_slice(name).get_shape():
                    continue
                if tensor_digest(loaded) != digests[name]:
                    return True
    return False
