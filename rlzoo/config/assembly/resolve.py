"""Resolves the automatic values in a run's settings.

`rlzoo run`, `rlzoo.train`, a Trainer, `plan=true` and `trial=true` all call `resolve`. The settings
are read-only afterwards, so code that needs other values, such as a resume, works on a copy.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from transformers import PretrainedConfig

from rlzoo.config.answers import adapt_suites
from rlzoo.config.assembly.algorithm import (
    build_algorithm,
    build_policy_factory,
    update_policy_factory,
)
from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Assumptions, Given
from rlzoo.config.assembly.frozen_dtype import warn_of_frozen_dtype
from rlzoo.config.assembly.images import resolve_image_columns, resolve_images
from rlzoo.config.assembly.learning_rate import resolve_lr
from rlzoo.config.assembly.length_limits import check_default_limits, default_limits
from rlzoo.config.assembly.memory import described_sampler, estimate_memory, fit_memory
from rlzoo.config.assembly.parts import build_source, build_tokenizer
from rlzoo.config.assembly.precision import resolve_precision
from rlzoo.config.assembly.run_config import make_config
from rlzoo.config.assembly.schedule import resolve_schedule
from rlzoo.config.assembly.sizes import (
    find_data_size,
    limit_own_responses,
    resolve_num_validated,
    resolve_sizes,
)
from rlzoo.config.assembly.templates import choose_template
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.placeholders import has_automatic_limit, is_supervised
from rlzoo.config.settings import Settings, add_settings, freeze
from rlzoo.data.sizes import DataSize
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.workload import configured_hardware
from rlzoo.migration.end_tokens import recorded_end_of_turn
from rlzoo.models.loading import load_config
from rlzoo.models.lora.continuing import continued_settings, is_continued
from rlzoo.samplers.base import Sampler
from rlzoo.utils.server_split import configured_split

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

Prepare = Callable[[Settings, "PolicyAlgorithm", Sampler | None], object]


class Resolved(NamedTuple):
    """The resolved settings of a run, before its components are built."""

    # The read-only settings, from which `rlzoo.config.assembly.parts` builds the components.
    settings: Settings
    # The settings as plain values without secrets, which config.yaml and checkpoints store.
    config: dict[str, Any]
    # A copy of the settings that still has its `${...}` references to other settings.
    with_references: Settings
    forecast: Forecast
    data_size: DataSize | None
    # The user's algorithm object, or else the one that `resolve` constructed.
    algo: PolicyAlgorithm
    # The sampler that the run must use; see `described_sampler`.
    sampler: Sampler | None = None


def resolve(
    cfg: Settings,
    given: Given = SETTINGS_ONLY,
    resumed: Mapping[str, Any] | None = None,
    assumptions: Assumptions | None = None,
    prepare: Prepare | None = None,
) -> Resolved:
    """Resolves the settings that depend on the model, the data and the machine.

    It changes `cfg` in place and makes it read-only. It also constructs the algorithm and the
    sampler, unless `given` has them.

    Args:
        cfg: the settings, which must have been validated.
        resumed: the configuration in the run's checkpoint. Automatic values, such as sizes and
            precision, are taken from it instead of being chosen again.
        assumptions: the assumed machine and data for `plan=true`. With them, no tokenizer or
            prompts are loaded, and a run that does not fit into memory is not rejected.
        prepare: a function that is called with the settings, the algorithm and the sampler before
            the GPU layout is chosen.

    Raises:
        UserError: the run does not fit into memory, or leaves too few GPUs for its servers.
    """
    if assumptions is None and (split := configured_split(cfg.get("engine"))):
        hardware = given.hardware or configured_hardware(cfg)
        split.check(hardware.devices if hardware.on_gpu else 0, hardware.num_nodes)
    is_limit_automatic = has_automatic_limit(cfg)
    if is_continued(cfg.model.get("lora")):
        model_node = cfg.model
        lora = continued_settings(model_node.lora, model_node.path, model_node.trust_remote_code)
        add_settings(model_node, {"lora": lora})
    starts_run = resumed is None and assumptions is None
    model, size = resolve_data(cfg, given, resumed, assumptions, checks_limits=starts_run)
    sampler = described_sampler(cfg, given)
    resolve_schedule(cfg, is_dry_run=assumptions is not None, sampler=sampler)
    # A user's own training code gives a `PlainTraining`. Its settings have no `algo` node, so the
    # steps below read only the members of a `Trainee` from it.
    algo = cast("PolicyAlgorithm | None", given.algo)
    policy = None
    if algo is None:
        policy = build_policy_factory(cfg)
        pad_token_id = build_tokenizer(cfg, given).pad_token_id if assumptions is None else None
        algo = build_algorithm(cfg, policy, pad_token_id)
    if resumed is None:
        algo.policy_source.check_initial_weights()
    if is_limit_automatic and algo.extends_rollouts:
        limit_own_responses(cfg, resumed)
    given = given._replace(sampler=sampler)
    if prepare is not None:
        prepare(cfg, algo, sampler)
    if assumptions is None:
        forecast = fit_memory(cfg, given, size, algo, resumed)
    else:
        forecast = estimate_memory(cfg, given._replace(algo=algo), assumptions)
    # A resumed run cannot change its dtype.
    if resumed is None:
        warn_of_frozen_dtype(
            cfg, algo.policy_source, forecast.inputs.setting, given.algo is not None
        )
    if given.algo is None:
        update_policy_factory(policy, cfg)
        resolve_lr(cfg, algo, model, forecast.inputs.shape.parameters)
    with_references = copy.deepcopy(cfg)
    freeze(cfg)
    config = make_config(with_references, algo)
    return Resolved(cfg, config, with_references, forecast, size, algo, sampler)


def resolve_data(
    cfg: Settings,
    given: Given = SETTINGS_ONLY,
    resumed: Mapping[str, Any] | None = None,
    assumptions: Assumptions | None = None,
    checks_limits: bool = False,
) -> tuple[PretrainedConfig, DataSize | None]:
    """Resolves the settings that need no algorithm: template, images, precision and sizes.

    Args:
        checks_limits: whether to stop if a default length limit drops more than a few outliers.

    Returns:
        The model's config, and the size of the data as far as the run needed to measure it.
    """
    read_config = load_config if assumptions is None else assumptions.read_config
    reads_prompts = assumptions is None and cfg.data is not None
    model = read_config(cfg.model.path, cfg.model.trust_remote_code)
    resolve_image_columns(cfg, model, given, resumed)
    adapt_suites(cfg, resumed)
    if reads_prompts:
        choose_template(cfg, resumed, given.trained_template)
    if assumptions is None:
        resolve_images(cfg, given, model)
    resolve_precision(cfg, resumed, model)
    if resumed is not None and not is_supervised(cfg):
        keep_end_of_turn(cfg, resumed)
    if checks_limits and default_limits(cfg):
        # The sizes and the check then read the data only once.
        given = given._replace(source=build_source(cfg, given))
    size = find_data_size(cfg, given, model) if assumptions is None else assumptions.data_size
    resolve_sizes(cfg, model, size, resumed, given)
    if reads_prompts:
        resolve_num_validated(cfg, resumed)
    if checks_limits:
        check_default_limits(cfg, given)
    return model, size


def keep_end_of_turn(cfg: Settings, resumed: Mapping[str, Any]) -> None:
    """Lets the responses of a resumed run end at the same tokens as before."""
    is_chosen = is_set_by_user(cfg, "datamodule.end_of_turn")
    if cfg.datamodule.end_of_turn == "template" and not is_chosen:
        cfg.datamodule.end_of_turn = recorded_end_of_turn(resumed)
