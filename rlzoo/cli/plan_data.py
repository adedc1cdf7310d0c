"""Finds the number of prompts for `plan=`, without downloading or generating any."""

import glob
from contextlib import suppress
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.source_nodes import data_nodes
from rlzoo.data.log import without_data_log
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.tasks.code import CodePrompts
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import build, is_kind, target_of

# The questions in each split of the data sets that conf/ names, by hub name and subset. A run may
# find a few less, since it leaves out repeated and overlong ones.
HUB_SPLITS: dict[tuple[str, str | None], dict[str, int]] = {
    ("agentica-org/DeepScaleR-Preview-Dataset", None): {"train": 40_315},
    ("AI-MO/NuminaMath-CoT", None): {"train": 859_000},
    # The file repeats each of these questions about 100 times.
    ("BytedTsinghua-SIA/DAPO-Math-17k", None): {"train": 17_000},
    ("ChilleD/SVAMP", None): {"train": 700, "test": 300},
    ("DigitalLearningGmbH/MATH-lighteval", None): {"train": 7_500, "test": 5_000},
    ("hiyouga/geometry3k", None): {"train": 2_101, "validation": 300, "test": 601},
    ("HuggingFaceH4/aime_2024", None): {"train": 30},
    ("HuggingFaceH4/MATH-500", None): {"test": 500},
    ("knoveleng/AMC-23", None): {"train": 40},
    ("knoveleng/Minerva-Math", None): {"train": 272},
    ("knoveleng/OlympiadBench", None): {"train": 675},
    ("knoveleng/open-deepscaler", None): {"train": 21_044},
    ("knoveleng/open-rs", None): {"train": 7_000},
    ("knoveleng/open-s1", None): {"train": 18_615},
    ("MU-NLPC/Calc-mawps", None): {"train": 1_089, "validation": 1_040, "test": 520},
    ("openai/gsm8k", "main"): {"train": 7_473, "test": 1_319},
    ("ScaleML-RLHF/numina_math", None): {"train": 455_000},
    ("ScaleML-RLHF/numina_math_15_all", None): {"train": 149_882},
    # Only half of the 58,986 rows have an answer.
    ("simplescaling/data_ablation_full59K", None): {"train": 29_500},
    ("yentinglin/aime_2025", None): {"train": 30},
}


def num_training_prompts(cfg: DictConfig) -> int | None:
    """Returns the training prompts of all data sets, or None if one has an unknown size."""
    return total([num_prompts(data, "train") for data in data_nodes(cfg).values()])


def num_validation_prompts(cfg: DictConfig) -> int | None:
    """Returns the validation prompts of all data sets, or None if one has an unknown number.

    A data set of unknown size is assumed to reach its limit `val_prompts`.
    """
    nodes = data_nodes(cfg).values()
    return total([num_prompts(data, "val") or data.get("val_prompts") for data in nodes])


def total(counts: list[int | None]) -> int | None:
    return None if None in counts else sum(filter(None, counts))


def num_questions(name: str, suite: DictConfig) -> int | None:
    """Returns a benchmark's number of questions, or None if that requires reading its file.

    A local copy of a benchmark is assumed to be as large as the original.
    """
    count = declared_size(suite.data, suite.split)
    preset = conf_dir() / "data" / f"{name}.yaml"
    if count is None and preset.is_file():
        original = DictConfig(OmegaConf.load(preset))
        count = within_limits(hub_size(original, suite.split), suite.data, suite.split)
    return count


def num_prompts(data: DictConfig, split: str) -> int | None:
    """Returns the size of a data set's split, or None if it is unknown."""
    if not (is_local(data) or is_kind(target_of(data), CodePrompts)):
        return declared_size(data, split)
    with suppress(UserError), without_data_log():
        return len(build(data).load(split))
    return None


def is_local(data: DictConfig) -> bool:
    """Returns whether a data set consists of files that exist on this machine."""
    value = data.get("path") or ()
    paths = [value] if isinstance(value, str) else value
    files = [Path(path).expanduser() for path in paths]
    return bool(files) and all(x.exists() or glob.glob(str(x), recursive=True) for x in files)


def has_local_data(cfg: DictConfig) -> bool:
    """Returns whether a run reads files, and all of them exist on this machine."""
    with_files = [data for data in data_nodes(cfg).values() if data.get("path")]
    return bool(with_files) and all(map(is_local, with_files))


def declared_size(data: DictConfig, split: str) -> int | None:
    """Returns the size of a split of a generated task, or of a data set in `HUB_SPLITS`."""
    if not is_kind(target_of(data), FilePrompts):
        count: int | None = data.get(f"num_{split}")
        return count
    if split != "train" and is_separate(data, split):
        return within_limits(hub_size(data, split), data, split)
    rows = hub_size(data, "train")
    if rows is None:
        return None
    held_out = {x: held_out_size(data, x, rows) for x in ("val", "test")}
    return within_limits(held_out.get(split, rows - sum(held_out.values())), data, split)


def hub_size(data: DictConfig, split: str) -> int | None:
    """Returns the rows of the hub's split from which `split` is read, if they are known."""
    path = data.get(f"{split}_path") or data.get("path")
    subset = data.get("subset") if path == data.get("path") else None
    sizes = HUB_SPLITS.get((str(path), subset), {})
    name = data.get("split" if split == "train" else f"{split}_split")
    if name is None and len(sizes) == 1:
        return next(iter(sizes.values()))
    return sizes.get(name or split)


def is_separate(data: DictConfig, split: str) -> bool:
    return bool(data.get(f"{split}_path") or data.get(f"{split}_split"))


def held_out_size(data: DictConfig, split: str, rows: int) -> int:
    """Returns how many of `rows` prompts `FilePrompts` is expected to hold out for a split."""
    fraction: float = 0 if is_separate(data, split) else data.get(f"{split}_fraction", 0)
    minimum: int = data.get("min_val_prompts", 0) if split == "val" and fraction else 0
    return max(round(fraction * rows), min(minimum, rows // 5))


def within_limits(count: int | None, data: DictConfig, split: str) -> int | None:
    if count is None:
        return None
    limits = [data.get("max_prompts"), data.get("val_prompts") if split == "val" else None]
    return int(min([count, *filter(None, limits)]))
