"""Resolves `model.images`: a model gets its vision tower only if the data has images."""

import logging

from transformers import PretrainedConfig

from rlzoo.assembly.given import Given
from rlzoo.assembly.parts import build_source
from rlzoo.cluster.processes import is_first
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings, add_settings
from rlzoo.data.lazy import has_images
from rlzoo.data.log import without_data_log
from rlzoo.errors import UserError
from rlzoo.models.images import check_takes_images, takes_images
from rlzoo.models.policy import IMAGES_REFUSED, load_policy
from rlzoo.targets import target_of

log = logging.getLogger(__name__)


def resolve_images(cfg: Settings, given: Given, model: PretrainedConfig) -> None:
    """Sets `images` of the policy if the data has any. A model for text is not asked: it refuses
    the first prompt with images."""
    if cfg.model.get("images") is True:
        check_takes_images(model, f"model.images=true: {cfg.model.path}")
        return
    if not takes_images(model) or (cfg.data is None and given.source is None):
        return
    if not data_has_images(cfg, given):
        if is_first():
            log.info("The data has no images, so only the language model is used.")
        return
    check_takes_images(model, f"model.path={cfg.model.path}")
    if cfg.model.get("images") is False:
        raise UserError(IMAGES_REFUSED)
    if given.algo is not None:
        given.algo.policy_source.require_images()
    elif target_of(cfg.model) is load_policy:
        add_settings(cfg.model, {"images": True})


def data_has_images(cfg: Settings, given: Given) -> bool:
    source = build_source(cfg, given)
    uses_train_split = not (cfg.datamodule.get("corpus") or cfg.datamodule.get("rollouts"))
    if is_supervised(cfg) and hasattr(source, "require"):  # `FilePrompts`
        source.require(solution=uses_train_split)
    splits = ("train", "val") if uses_train_split else ("val",)
    with without_data_log():
        return any(has_images(source.load(split)) for split in splits)
