"""Generates and scores the responses of an evaluation, and writes its metrics."""

import logging
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
import yaml
from lightning.fabric import Fabric
from lightning.fabric.strategies.ddp import DDPStrategy
from omegaconf import DictConfig, OmegaConf, open_dict
from transformers import PreTrainedTokenizerBase

from rlzoo.config.answers import accept_missing_answers
from rlzoo.config.assembly.images import resolve_image_columns
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.assembly.templates import resolve_template
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.import_guard import StoredRun
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.repeated import repeated_in_evaluation
from rlzoo.config.reward_presets import add_reward_presets
from rlzoo.config.secrets import storable
from rlzoo.config.settings import add_settings, freeze
from rlzoo.data.environment import Environment, context_tokens, make_environment, with_turn_ends
from rlzoo.data.lazy import check_same_on_ranks, has_images
from rlzoo.data.log import without_data_log
from rlzoo.data.prompt_log import prompt_text, writes_prompts
from rlzoo.data.templates import has_answers
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import (
    GENERATION,
    REWARD,
    Conditions,
    has_shared_limit,
    stored_starts,
)
from rlzoo.evaluation.folder import (
    TOKENIZER,
    check_folder,
    make_room_for_model,
    move_evaluation_aside,
)
from rlzoo.evaluation.labels import write_labels
from rlzoo.evaluation.metrics import labelled_metrics, metrics_tables
from rlzoo.evaluation.model import ModelSource, candidate, find_model
from rlzoo.evaluation.overlap import find_trained_questions, is_overlap_warning
from rlzoo.evaluation.plain_score import stored_scores
from rlzoo.evaluation.provenance import training_conditions
from rlzoo.evaluation.responses import (
    generate_missing,
    is_complete,
    on_first_rank,
    read_responses,
    rescore,
    response_conditions,
    set_current_questions,
    store_conditions,
)
from rlzoo.evaluation.rewards import (
    choose_rewards,
    reward_key,
    reward_of_run,
    suite_reward,
    suite_settings,
    use_stored_rewards,
)
from rlzoo.evaluation.scores import (
    FIGURES,
    evaluated_suites,
    is_finished,
    read_figures,
    read_labels,
    suite_folder,
)
from rlzoo.evaluation.suites import (
    PreparedSuite,
    ask,
    make_suite,
    warn_of_own_template,
)
from rlzoo.evaluation.turn_ends import suite_turn_ends
from rlzoo.launch.process_state import (
    redirect_library_logs,
    restored_process,
    set_up_process,
)
from rlzoo.launch.run_dir import describe, installed
from rlzoo.logs.folder_lock import lock_folder, make, unlock
from rlzoo.logs.progress import ProgressBars
from rlzoo.logs.run_settings import read_settings
from rlzoo.logs.warning_files import (
    LoggedWarning,
    read_warnings,
    recording_warnings,
    save_warnings,
    write_warnings,
)
from rlzoo.memory.fitting import resolve_engine_auto
from rlzoo.migration.evaluations import has_only_tasks
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.loading import load_config
from rlzoo.models.paths import model_directory
from rlzoo.models.policy import IMAGES_REFUSED
from rlzoo.models.tokenizer import (
    end_ids_of,
    eos_token_ids,
    load_tokenizer,
    read_tokenizer,
    set_turn_ends,
)
from rlzoo.models.trained_template import trained_template
from rlzoo.records.digests import model_digests
from rlzoo.records.effects import REWARDS, Caller
from rlzoo.records.record import make_record, without_policy
from rlzoo.rewards.checks import find_sparse_columns
from rlzoo.rewards.math.verifier import VerifierPool
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.cluster import cluster_plugins, is_first
from rlzoo.utils.cuda_driver import why_no_cuda
from rlzoo.utils.launch_checks import check_processes
from rlzoo.utils.loopback import interface_variables, loopback_rendezvous
from rlzoo.utils.network import has_remote_host, set_gloo_interface
from rlzoo.utils.own_files import reserve, write_text
from rlzoo.utils.plain_values import value_at

log = logging.getLogger(__name__)

# The timeout is long, since all ranks wait for the slowest rank. A crashed rank is still noticed at
# once.
EVALUATION_TIMEOUT = timedelta(days=1)


class Reported(NamedTuple):
    """The settings of a `Suite` that decide which scores are computed from its responses."""

    k: int | None
    by: Sequence[str]
    math_verify: bool
    # The current questions. Their rows may have more columns than those of stored responses.
    prompts: Sequence[Prompt] = ()


@restored_process()
@recording_warnings()
def evaluate_model(cfg: DictConfig) -> None:
    """Generates the missing responses of each benchmark, and writes and prints the metrics.

    The reward and the environment of the model's run apply unless the user sets one of their keys.
    """
    source = find_model(cfg.model.path, cfg.untrusted)
    source = source._replace(run=source.run.repeating(repeated_in_evaluation(cfg)))
    source.check_adapter(cfg.model.ignore_adapter)
    cfg.run_dir = evaluation_dir(cfg)
    cfg.model.path = source.path
    cfg.model.init_from = source.init_from
    run_dir = Path(cfg.run_dir)
    bars = ProgressBars(enabled=is_first())
    check_folder(run_dir)
    stored = run_dir / "config.yaml"
    add_reward_presets(cfg, read_settings(stored) if stored.exists() else None)
    other = source.run.text("tokenizer") if source.init_from or source.is_initial else None
    tokenizer = load_tokenizer(cfg.model.path, cfg.model.trust_remote_code, other)
    with open_dict(cfg):
        cfg.environment = cfg.get("environment")
        if cfg.environment is None and not is_set_by_user(cfg, "environment"):
            cfg.environment = source.run.component("environment")
    trained_reward = None if is_set_by_user(cfg, "reward") else reward_of_run(cfg, source.run)
    for suite in cfg.eval.values():
        accept_missing_answers(suite.data, trained_reward or cfg.reward, cfg.environment)
    resolve_image_columns(cfg, load_config(cfg.model.path, cfg.model.trust_remote_code))
    choose_templates(cfg, source)
    made = {name: make_suite(name, node) for name, node in cfg.eval.items()}
    sources = [suite.data for suite in made.values()]
    stop_ids = eos_token_ids(cfg.model.path, tokenizer)
    environment = make_environment(cfg.environment, sources, tokenizer, stop_ids)
    set_turn_ends(tokenizer, suite_turn_ends(made, source, tokenizer))
    stop = source.run.value("datamodule.stop")
    cfg.shared_limit = has_shared_limit(run_dir) if cfg.shared_limit is None else cfg.shared_limit
    suites = {
        name: ask(name, suite, tokenizer, stop, cfg.shared_limit) for name, suite in made.items()
    }
    resolve_images(cfg, suites, source)
    choose_rewards(cfg, suites, trained_reward)
    if environment is not None and is_agent_node(cfg.environment):
        longest = max(suite.params.max_response_tokens for suite in suites.values())
        prompt_tokens = source.run.value("datamodule.max_prompt_tokens")
        environment.max_context_tokens = context_tokens(prompt_tokens, longest, tokenizer)
    # A process group that exists already belongs to the calling program, which may train again.
    had_process_group = dist.is_initialized()
    start_processes(cfg.trainer, has_remote_host(cfg.engine.get("addresses") or ()))
    if cfg.model.dtype == "auto":
        cfg.model.dtype = "float32" if cfg.trainer.accelerator == "cpu" else "bfloat16"
    lock = lock_folder(run_dir) if is_first() else None
    try:
        set_up_process(cfg)
        bars.print_line(f"model: {source.description}")
        shared = {"dtype": cfg.model.dtype} | generation_conditions(cfg, tokenizer, environment)
        shared |= training_conditions(Path(source.init_from or source.path).expanduser())
        about = {name: shared | reward_conditions(cfg, name) for name in suites}
        check_same_on_ranks([], [prompt for suite in suites.values() for prompt in suite.prompts])
        missing = begin_suites(run_dir, suites, cfg.seed, about)
        make(run_dir)
        redirect_library_logs(run_dir)
        if environment is not None and environment.tools:
            bars.print_line(f"tools: {', '.join(environment.tools)}")
        trained = find_trained_questions({x: suites[x].prompts for x in suites}, source.run_dir)
        save_warnings(run_dir, lasting_warnings(run_dir))
        if missing:
            generate_responses(cfg, suites, missing, about, tokenizer, bars, environment)
        else:
            bars.print_line("All responses have already been generated.")

        def write_results() -> None:
            write_labels(cfg, dict.fromkeys(suites, cfg), trained, tokenizer)
            reported = {
                name: Reported(s.k, s.by, s.math_verify, s.prompts) for name, s in suites.items()
            }
            write_metrics(run_dir, reported, tokenizer, bars)

        # The other ranks wait, since their callers read the results.
        on_first_rank(write_results)
    finally:
        if lock is not None:
            unlock(lock)
        if dist.is_initialized() and not had_process_group:
            dist.destroy_process_group()


def lasting_warnings(run_dir: Path) -> list[LoggedWarning]:
    """Selects the saved warnings to keep when an evaluation restarts.

    Warnings that were logged after the start-up checks are kept, since they may concern the stored
    responses.

    The others are dropped, since each start repeats its checks and may have different suites.
    """
    warnings = read_warnings(run_dir) if (run_dir / "responses").is_dir() else []
    return [x for x in warnings if not x.is_of_start and not is_overlap_warning(x)]


def resolve_images(
    cfg: DictConfig, suites: Mapping[str, PreparedSuite], source: ModelSource
) -> None:
    """Enables `model.images` if a benchmark has images or the checkpoint has a vision tower."""
    if any(has_images(suite.prompts) for suite in suites.values()):
        if cfg.model.get("images") is False:
            raise UserError(IMAGES_REFUSED)
        add_settings(cfg.model, {"images": True})
    elif source.init_from and source.run.value("model.images") is True:
        add_settings(cfg.model, {"images": True})


def evaluation_dir(cfg: DictConfig) -> str:
    """Returns `run_dir`, replacing "auto" with a folder that is named after the model."""
    name = re.sub(r"[^\w.=-]+", "-", cfg.model.path).strip("-.")
    return f"outputs/evaluation/{name}" if cfg.run_dir == "auto" else str(cfg.run_dir)


def begin_suites(
    run_dir: Path, suites: Mapping[str, PreparedSuite], seed: int, about: Mapping[str, Conditions]
) -> list[str]:
    """Checks the stored responses, and then saves each suite's conditions and question ids.

    All ranks must call it.

    Args:
        about: for each suite, the conditions besides its sampling settings.

    Returns:
        The names of the suites that lack responses.
    """
    on_first_rank(lambda: make_room_for_model(run_dir, next(iter(about.values()))))
    conditions = {
        name: response_conditions(x.params, seed, about[name]) for name, x in suites.items()
    }
    missing = [
        name
        for name, suite in suites.items()
        if not is_complete(suite.prompts, suite.k, suite_folder(run_dir, name), conditions[name])
    ]
    if is_first():
        reserve(run_dir, "responses")
        for name, suite in suites.items():
            store_conditions(suite_folder(run_dir, name), conditions[name])
            set_current_questions(suite_folder(run_dir, name), suite.prompts)
    return missing


def generate_responses(
    cfg: DictConfig,
    suites: Mapping[str, PreparedSuite],
    missing: Sequence[str],
    about: Mapping[str, Conditions],
    tokenizer: PreTrainedTokenizerBase,
    bars: ProgressBars,
    environment: Environment | None = None,
) -> None:
    """Generates and stores the missing responses of all benchmarks. All ranks must call it."""
    run_dir = Path(cfg.run_dir)
    if is_first():
        tokenizer.save_pretrained(reserve(run_dir, TOKENIZER))
        describe(run_dir, cfg, {} if (run_dir / "config.yaml").exists() else None)
    if not writes_prompts(environment):
        example = suites[missing[0]].prompts[0]
        bars.print_line(f"The first prompt:\n{prompt_text(example, tokenizer)}")
    longest_prompt = max(suite.longest_prompt for suite in suites.values())
    longest = max(
        context_tokens(suite.longest_prompt, suite.params.max_response_tokens, tokenizer)
        for suite in suites.values()
    )
    if environment is not None:
        longest = max(longest, environment.max_context_tokens)
    lengths = {"max_prompt_tokens": longest_prompt, "max_response_tokens": longest - longest_prompt}
    cfg.datamodule = lengths
    resolve_engine_auto(cfg)
    freeze(cfg)
    with candidate(cfg, tokenizer, bars, environment) as first, ExitStack() as stack:
        unchecked = {name: suites[name].prompts for name in missing}
        generators = suite_generators(cfg, first, unchecked, stack)
        for name, generator in generators.items():
            suite = suites[name]
            bars.print_line(
                f"{name}: {len(suite.prompts):,} questions, {suite.k} responses each, at"
                f" temperature {suite.params.temperature:g} and with up to"
                f" {suite.params.max_response_tokens:,} tokens"
            )
            folder = suite_folder(run_dir, name)
            find_sparse_columns(generator.reward, suite.prompts)
            generate_missing(
                generator, suite.prompts, suite.k, folder, params=suite.params, about=about[name]
            )
        phases = first.ledger.spent()
    total = sum(phases.values())
    shares = (f"{name.partition('/')[0]} {s / total:.1%}" for name, s in phases.items())
    bars.print_line(f"{total:.0f} s: {', '.join(shares)}.")


def suite_generators(
    cfg: DictConfig,
    generator: RolloutGenerator,
    suites: Mapping[str, Sequence[Prompt]],
    stack: ExitStack,
) -> dict[str, RolloutGenerator]:
    """Returns a generator with each suite's reward, after trying that reward on its questions.

    The generators share the engine of `generator`, and `stack` closes their rewards.
    """
    keys = {name: reward_key(cfg, name) for name in suites}
    by_key = {}
    for key in dict.fromkeys(keys.values()):
        reward = generator.reward
        if key != "reward":
            reward = stack.enter_context(closing(as_reward(OmegaConf.select(cfg, key))))
        prompts = [prompt for name in suites if keys[name] == key for prompt in suites[name]]
        find_sparse_columns(reward, prompts)
        by_key[key] = replace(generator, reward=reward, answers_to_check=prompts, held_out=prompts)
        by_key[key].check_reward()
    return {name: by_key[key] for name, key in keys.items()}


def choose_templates(cfg: DictConfig, source: ModelSource) -> None:
    """Applies the training run's prompt template to benchmarks that do not set their own."""
    trained = source.run.component("data.template")
    if trained is None:
        trained = trained_template(source.init_from, source.path)
    for name, suite in cfg.eval.items():
        if template := suite.data.get("template"):
            asks = partial(suite_has_answers, name, suite)
            resolve_template(template, trained, asks, f"eval.{name}.data.template")
            warn_of_own_template(name, template, trained)


def suite_has_answers(name: str, node: DictConfig) -> bool:
    with without_data_log():
        return has_answers(make_suite(name, node).questions(name))


def generation_conditions(
    cfg: DictConfig, tokenizer: PreTrainedTokenizerBase, environment: Environment | None = None
) -> dict[str, Any]:
    """Records the settings and digests of the model, the engine and the environment."""
    config = storable(cfg)
    model = config["model"]
    # The result is not used. The call raises a helpful error if the model is missing.
    load_config(model["path"], model["trust_remote_code"])
    weights = model["init_from"] or model["path"]
    if not model["init_from"] and not find_adapter(weights):
        weights = model_directory(weights)
    settings = {
        "model": {"path": weights},
        "engine": without_policy(config["engine"], model),
        "environment": config["environment"],
        "end_tokens": with_turn_ends(end_ids_of(tokenizer), environment),
    }
    record = make_record(settings, Caller.EVALUATION, run_dir=cfg.run_dir)
    record.digests.update(model_digests(model["path"], weights))
    return {GENERATION: record.to_dict()}


def reward_conditions(cfg: DictConfig, suite: str = "") -> dict[str, Any]:
    """Records what the scores depend on: the reward's settings and math-verify's version."""
    settings = {"reward": value_at(storable(cfg), reward_key(cfg, suite))}
    record = make_record(settings, Caller.EVALUATION, run_dir=cfg.run_dir)
    return {"math-verify": installed("math-verify"), REWARD: record.to_dict()}


def write_metrics(
    run_dir: Path,
    suites: Mapping[str, Reported],
    tokenizer: PreTrainedTokenizerBase,
    bars: ProgressBars,
) -> None:
    """Writes the evaluation's metrics to `figures.json` and `figures.txt`, and prints them."""
    metrics = {}
    with VerifierPool() as pool:
        for name, suite in suites.items():
            folder = suite_folder(run_dir, name)
            responses = read_responses(folder, suite.k).with_columns_of(suite.prompts)
            plain = None
            if suite.math_verify:
                bars.print_line(f"{name}: grading the responses with math-verify.")
                scores = stored_scores(folder, responses, tokenizer).tolist()
                plain = dict(zip(responses.ids, scores, strict=True))
            labels = read_labels(folder)
            metrics[name] = labelled_metrics(responses, labels, pool.verify, suite.by, plain)
    text = metrics_tables(metrics)
    write_json(reserve(run_dir, FIGURES), metrics)
    write_text(run_dir, "figures.txt", text + "\n")
    bars.print_line(f"\n{text}\n\nAll files are in {run_dir}.")


def rescore_evaluation(cfg: DictConfig) -> None:
    """Rescores an evaluation's responses into another folder.

    The stored rewards apply unless the user sets `reward` or one of its keys.
    """
    source = Path(cfg.rescore).expanduser()
    names = evaluated_suites(source)
    named = source.resolve() if source.name in ("", "..") else source
    target = Path(f"{named}-rescored" if cfg.run_dir == "auto" else cfg.run_dir)
    if unfinished := [name for name in names if not is_finished(source, name)]:
        raise UserError(
            f"rescore={source}: the evaluation of {', '.join(unfinished)} is unfinished. Rerun "
            "its command to finish it."
        )
    if cfg.k is not None:
        for name in names:
            # Raises if `k` is too large, before anything is graded or moved.
            read_responses(suite_folder(source, name), cfg.k)
    cfg.run_dir = str(target)
    check_folder(target)
    add_reward_presets(cfg)
    if not is_set_by_user(cfg, "reward"):
        use_stored_rewards(cfg, source, names)
    tokenizer = read_tokenizer(str(source / TOKENIZER))
    settings = read_settings(source / "config.yaml")
    starts = {name: suite_settings(source, name) for name in names}
    settings.pop(REWARDS, None)
    settings |= {
        key: x for key, x in storable(cfg).items() if key in ("reward", REWARDS, "run_dir")
    }
    settings["eval"] = {name: value_at(start, f"eval.{name}") for name, start in starts.items()}
    reported = {name: reported_before(cfg, source, name) for name in names}
    overlaps = [*filter(is_overlap_warning, read_warnings(source))]
    # The responses appear together, so an interruption cannot mix the scores of two rewards.
    with lock_folder(target), tempfile.TemporaryDirectory(prefix=".", dir=target) as staging:
        rescore_suites(cfg, source, Path(staging), tokenizer)
        if (target / "responses").exists():
            move_evaluation_aside(target)
        Path(staging, "responses").rename(reserve(target, "responses"))
    tokenizer.save_pretrained(reserve(target, TOKENIZER))
    write_text(target, "config.yaml", yaml.safe_dump(settings, sort_keys=False))
    write_warnings(target, overlaps)
    trained = {name: read_labels(suite_folder(source, name)).trained for name in names}
    write_labels(cfg, starts, trained, tokenizer)
    write_metrics(target, reported, tokenizer, ProgressBars())


def reported_before(cfg: DictConfig, source: Path, name: str) -> Reported:
    """Returns which scores the evaluation `source` has for a suite, with the user's changes."""
    k = cfg.k
    if metrics := read_figures(source).get(name):
        if k is None and is_finished(source, name, metrics["k"]):
            k = metrics["k"]
        by = [*metrics.get("by", ())]
        math_verify = f"math_verify_avg_at_{metrics['k']}" in metrics
    else:
        # The figures have only the suites of the evaluation's last command.
        stored = StoredRun(read_settings(source / "config.yaml"), source)
        by = stored.value(f"eval.{name}.by") or []
        math_verify = bool(stored.value(f"eval.{name}.math_verify"))
    return Reported(k, by, math_verify if cfg.math_verify is None else cfg.math_verify)


def rescore_suites(
    cfg: DictConfig, source: Path, target: Path, tokenizer: PreTrainedTokenizerBase
) -> None:
    """Scores all responses of the evaluation `source`, and writes them to `target/responses`."""
    (target / "responses").mkdir()
    for name in evaluated_suites(source):
        folders = suite_folder(source, name), suite_folder(target, name)
        only_tasks = has_only_tasks(stored_starts(source), name)
        about = reward_conditions(cfg, name)
        with closing(as_reward(suite_reward(cfg, name))) as reward:
            rescore(*folders, reward, tokenizer, about, only_tasks, cfg.untrusted)


def start_processes(trainer: DictConfig, remote_nccl: bool = False) -> None:
    """Launches and connects the processes of an evaluation, with the same launchers as training.

    Each process runs the whole command.

    Args:
        trainer: the settings `accelerator`, `devices` and `num_nodes`. An `accelerator` of "auto"
            is resolved in place.
        remote_nccl: whether the engine may send weights to another machine.
    """
    if trainer.accelerator == "auto":
        trainer.accelerator = "gpu" if why_no_cuda() is None else "cpu"
    check_processes(trainer, sweep=False)
    if trainer.num_nodes == 1:
        os.environ.update(interface_variables(remote_nccl))
    if trainer.devices * trainer.num_nodes == 1:
        return
    (environment,) = cluster_plugins()
    fabric = Fabric(
        accelerator=trainer.accelerator,
        devices=trainer.devices,
        num_nodes=trainer.num_nodes,
        strategy=DDPStrategy(timeout=EVALUATION_TIMEOUT),
        plugins=[environment],
    )
    if trainer.num_nodes > 1:
        set_gloo_interface(environment.main_address)
        fabric.launch()
    else:
        with loopback_rendezvous(environment):
            fabric.launch()
