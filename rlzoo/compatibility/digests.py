"""Computes and compares the digests by which older releases identified weights and code."""

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

WEIGHT_FILES = (".safetensors", ".bin", ".pt", ".distcp")
NUM_BLOCKS = 1024
BLOCK_BYTES = 4096
END_BYTES = 1 << 16
NUM_LEADING_VALUES = 4096
# The number of colon-separated fields in a weight file's hash: two in rlzoo 0.6.0, one in 0.5.0,
# and three in later releases.
NUM_PARTS = (2, 1, 3)
# A module's digest is that of rlzoo 0.8.0, this separator, and that of its syntax tree. The first
# varies with the version of Python, and is empty for a module that 0.8.0 overlooked.
TREE = "+"


def leading_values_digest(tensor: "Tensor") -> str:
    """Returns the digest that rlzoo 0.5.0 computed for a tensor, which is empty for a scalar.

    The current digest begins with it, so that an old and a new record can be compared without
    reading their weights.
    """
    if not tensor.dim():
        return ""
    values = tensor.detach().flatten()[:NUM_LEADING_VALUES].cpu().bfloat16().float()
    return hashlib.blake2b(values.numpy().tobytes(), digest_size=6).hexdigest()


def released_part(digest: str, num_parts: int = 1) -> str:
    """Shortens a colon-separated digest to its first `num_parts` fields, as in older releases.

    See `NUM_PARTS`.
    """
    return ":".join(digest.partition(TREE)[0].split(":")[:num_parts])


def portable_part(digest: str) -> str:
    """Returns a digest without the part that varies with the version of Python."""
    return digest.rpartition(TREE)[2]


def is_same_code(old: str, new: str) -> bool:
    """Compares two digests of a module, in the released form if one of them has no other."""
    if TREE in old and TREE in new:
        return portable_part(old) == portable_part(new)
    return released_part(old) == released_part(new)


def have_same_parts(digest: str, other: str) -> bool:
    """Returns whether two colon-separated digests agree in all fields that both have."""
    return all(a == b for a, b in zip(digest.split(":"), other.split(":"), strict=False))


def released_digests(digests: dict[str, str] | list[str]) -> set[str]:
    """Returns the hashes of a model's tensors in the format that rlzoo 0.5.0 used.

    The argument is a dictionary of current digests, or the list that 0.5.0 stored.
    """
    values = digests.values() if isinstance(digests, dict) else digests
    return {*map(released_part, values)} - {""}


def model_files_digest(folder: Path) -> str:
    """Hashes a model directory's weight files as older releases did for their checkpoints."""
    files = sorted(file for file in folder.iterdir() if file.suffix in (".safetensors", ".bin"))
    ends = "".join(ends_digest(file) for file in files if file.is_file())
    return hashlib.blake2b(ends.encode(), digest_size=16).hexdigest()


def ends_digest(file: Path) -> str:
    size = file.stat().st_size
    digest = hashlib.blake2b(str(size).encode(), digest_size=16)
    with file.open("rb") as stream:
        digest.update(stream.read(END_BYTES))
        stream.seek(max(END_BYTES, size - END_BYTES))
        digest.update(stream.read(END_BYTES))
    return digest.hexdigest()


def has_block_digest(file: Path, stored: str) -> bool:
    """Returns whether a weight file still matches the hash that an older release saved.

    That hash, `stored`, covers the file's size and evenly spaced blocks of its bytes.
    """
    has_weights = file.suffix in (*WEIGHT_FILES, ".ckpt") and file.is_file()
    return has_weights and block_digest(file).hex() == stored


def block_digest(file: Path) -> bytes:
    size = file.stat().st_size
    digest = hashlib.blake2b(str(size).encode(), digest_size=16)
    with file.open("rb") as stream:
        for i in range(NUM_BLOCKS):
            stream.seek(size * i // NUM_BLOCKS)
            digest.update(stream.read(BLOCK_BYTES))
    return digest.digest()


def has_weights_id(path: str, stored: str) -> bool:
    """Returns whether a model's weights match the hash that an old evaluation saved (`stored`).

    The model may be a directory, a checkpoint or a name on the hub.
    """
    source = Path(path).expanduser().resolve()
    if not source.exists():
        from huggingface_hub import hf_hub_download

        commit = Path(hf_hub_download(path, "config.json")).parent.name
        # rlzoo 0.3.0 did not record the model's commit on the hub, so its id ends in "@None".
        return stored in (f"{path}@{commit}", f"{path}@None")
    files = [source]
    if source.is_dir():
        files = [file for file in source.rglob("*") if file.suffix in WEIGHT_FILES]
    digest = hashlib.blake2b(digest_size=8)
    for file in sorted(files):
        digest.update(block_digest(file))
    return digest.hexdigest() == stored


def has_other_config(path: str, stored: str) -> bool:
    """Returns whether a model's config.json has changed since an old evaluation hashed it."""
    file = Path(path).expanduser() / "config.json"
    return (
        file.is_file() and hashlib.blake2b(file.read_bytes(), digest_size=4).hexdigest() != stored
    )
