"""Checks the settings, the model's path and the data before the run directory is created."""

import logging
import re
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.answers import adapt_to_rewards
from rlzoo.config.composition import overrides_given, search_path
from rlzoo.config.dropped_settings import warn_of_dropped_settings
from rlzoo.config.environment_class import check_target
from rlzoo.config.origins import user_settings
from rlzoo.config.placeholders import automatic_sizes, is_supervised
from rlzoo.config.recipes import recipe_warnings
from rlzoo.config.schema import check_settings
from rlzoo.config.source_nodes import data_nodes
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.launch.run_dir import check_run_dir, locate_checkpoint, run_inputs
from rlzoo.logs.limits import check_epoch
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.paths import model_directory, no_tokenizer
from rlzoo.types.sources import naming_source
from rlzoo.utils.cluster import is_first
from rlzoo.utils.targets import ancestors, build

log = logging.getLogger(__name__)

# With Adam, a learning rate below `LOWEST_LR` or above `HIGHEST_LR` gets a warning. The presets in
# conf/ use 5e-7 to 2e-3.
LOWEST_LR = 1e-9
HIGHEST_LR = 1e-2
EPOCH = ("prompts_per_epoch", "responses_per_prompt", "responses_per_step")
TOKENIZER_FILE = r"tok|vocab|tekken|\.(model|spm|py)\b|on the hub"


def check_start(cfg: DictConfig) -> None:
    """Raises a UserError if settings, run directory, model or data cannot be used.

    With `plan=true`, and on ranks other than the first, only the settings are checked.
    """
    check_settings(cfg)
    sizes = [cfg.datamodule.get(name) for name in EPOCH]
    # Check the epoch's prompt and response counts only if none of them is chosen automatically.
    # Automatic counts are adapted to the data later.
    if all(sizes) and not {*EPOCH} & {*automatic_sizes(cfg)}:
        check_epoch(*sizes)
    if cfg.get("environment") is not None:
        check_target(cfg.environment)
    adapt_to_rewards(cfg)
    if not is_first():
        return
    warn_of_learning_rates(cfg)
    for message in recipe_warnings([*search_path(), *overrides_given()], user_settings(cfg)):
        log.warning(message)
    warn_of_dropped_settings(cfg)
    if cfg.plan:
        return
    check_folder(cfg)
    with resumed_run(cfg):
        check_inputs(cfg)


def resumed_run(cfg: DictConfig) -> AbstractContextManager[None]:
    """Returns a context in which a resumed run has the adapters of its checkpoint."""
    if cfg.ckpt_path is None:
        return nullcontext()
    # Imported lazily, since it loads PyTorch.
    from rlzoo.models.resumed_run import resuming

    return resuming(locate_checkpoint(cfg.ckpt_path, Path(cfg.run_dir)))


def warn_of_learning_rates(cfg: DictConfig) -> None:
    """Warns of a learning rate that is far too high or too low for Adam.

    SGD has no such range, since the size of its updates depends on the gradient.
    """
    is_adam = "Adam" in str(OmegaConf.select(cfg, "algo.optimizer._target_"))
    for key in ("algo.optimizer.lr", "algo.critic_lr") if is_adam else ():
        rate = OmegaConf.select(cfg, key)
        if rate not in (None, 0, "auto") and not LOWEST_LR <= rate <= HIGHEST_LR:
            log.warning(
                f"{key}={rate:g} is far {'above' if rate > 1e-4 else 'below'} typical RL learning"
                " rates. Papers use 1e-6 for 1.5B to 7B models, and the tiny policy uses 1e-4."
            )


def check_inputs(cfg: DictConfig) -> None:
    """Raises a UserError if the model's path or the files of the data cannot be used."""
    folder = Path(model_directory(cfg.model.path))
    names = " ".join(file.name for file in folder.iterdir()) if folder.is_dir() else "on the hub"
    if adapter := find_adapter(cfg.model.path):
        names = " ".join([names, *(file.name for file in adapter.folder.iterdir())])
    if cfg.tokenizer is None and not re.search(TOKENIZER_FILE, names):
        raise no_tokenizer(f"model.path={cfg.model.path}")
    check_data(cfg)


def check_data(cfg: DictConfig) -> None:
    nodes = data_nodes(cfg)
    for name, data in nodes.items():
        if "FilePrompts" in ancestors(data._target_) and not cfg.datamodule.get("rollouts"):
            with naming_source(name, nodes):
                check_files(cfg, data)


def check_files(cfg: DictConfig, data: DictConfig) -> None:
    supervised = is_supervised(cfg)
    with without_data_log():
        source = build(data)
        apply_on_too_long(source, cfg.datamodule.get("on_too_long"))
        source.require(solution=supervised and not cfg.datamodule.get("corpus"))
        for split in ("train", "val"):
            _, reader = source.open_split(split if source.is_separate(split) else "train")
            # Load the rows now to check them. Supervised data is skipped, since `SFTDataModule`
            # checks it by other rules. Data with an unused column of images is skipped too, since
            # the model decides whether that column is used.
            if not supervised and not reader.layout.unused_images:
                source.load(split)


def check_folder(cfg: DictConfig) -> None:
    """Checks the run directory early, unless several nodes must first compare their checkpoints."""
    if is_first() and (cfg.ckpt_path is None or cfg.trainer.num_nodes == 1):
        check_run_dir(Path(cfg.run_dir), cfg.ckpt_path, run_inputs(cfg))
