"""Run directories of released versions, recorded in tests/fixtures, with whole checkpoints.

The recorded checkpoints hold all but large tensors. `fill` puts the tiny policy's weights, a fixed
pattern for adapters, scaled weights for an averaged teacher and zeros for the optimizer's moments
in their place. The released version itself resumed from these.
"""

import functools
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM

from rlzoo.models.lora.frozen_weights import FROZEN_WEIGHTS
from rlzoo.models.paths import model_directory

FIXTURES = Path(__file__).parents[1] / "fixtures"
# The names of the plain run of each version, oldest first, and of all recorded runs.
FORMATS = [f"format_{number}" for number in range(1, 14)]
RUNS = [*FORMATS, "format_9_lora", "format_9_radam", "format_10_average", "format_10_oversample"]
LARGE = 64  # elements
AVERAGED_TEACHER = "reset_reference/average"
PARTS_WITH_TENSORS = ("state_dict", "optimizer_states", AVERAGED_TEACHER)
# The teacher must differ from the policy, or a resume that loses it would give the same metrics.
TEACHER_SCALE = 0.9


@functools.cache
def tiny_weights() -> dict[str, Tensor]:
    return AutoModelForCausalLM.from_pretrained(model_directory("tiny")).state_dict()


def fill(fixture: Path, run_dir: Path) -> None:
    """Copies a recorded run directory and makes its checkpoints whole."""
    shutil.copytree(fixture, run_dir, symlinks=True)

    def whole(part: str, name: str, tensor: Tensor) -> Tensor:
        if part == AVERAGED_TEACHER:
            return TEACHER_SCALE * tiny_weights()[name]
        if ".lora_" in name:  # adapters of zeros would have no gradient
            return 0.05 * torch.arange(tensor.numel()).sin().reshape(tensor.shape)
        name = name.removeprefix("policy.").replace(".base_layer.", ".")
        return tiny_weights().get(name, tensor).contiguous()

    convert(run_dir, whole)


def shrink(run_dir: Path) -> None:
    """Takes the large tensors out of a run's checkpoints; only their shapes stay."""
    convert(run_dir, lambda part, name, tensor: torch.zeros(()).to(tensor).expand(tensor.shape))


def convert(run_dir: Path, change: Callable[[str, str, Tensor], Tensor]) -> None:
    """Replaces the large tensors of the checkpoints.

    Args:
        change: makes a tensor from its part of the checkpoint, its name and the one that is there.
    """

    def walk(part: str, node: Any, name: str = "") -> Any:
        if isinstance(node, Tensor) and node.numel() > LARGE and name != FROZEN_WEIGHTS:
            return change(part, name, node)
        if isinstance(node, dict):
            return type(node)((key, walk(part, value, str(key))) for key, value in node.items())
        return [walk(part, value) for value in node] if isinstance(node, list) else node

    # `last.ckpt` and `best.ckpt` are links, except in a copy of the repository that followed them.
    files = [path for path in (run_dir / "checkpoints").glob("*.ckpt") if not path.is_symlink()]
    for path in files:
        state = torch.load(path, weights_only=False)  # OmegaConf's objects must stay
        state |= {part: walk(part, state[part]) for part in PARTS_WITH_TENSORS if part in state}
        torch.save(state, path)


if __name__ == "__main__":
    if sys.argv[1] == "shrink":
        shrink(Path(sys.argv[2]))
    else:
        fill(Path(sys.argv[2]), Path(sys.argv[3]))
