"""Finds the weights of the model to evaluate, and starts an inference engine with them."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import torch
from hydra.utils import instantiate
from omegaconf import DictConfig
from transformers import PreTrainedTokenizerBase

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.import_guard import StoredRun
from rlzoo.data.environment import Environment, with_turn_ends
from rlzoo.engines.base import Engine, SamplingParams
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.sampling import refuse_drafts
from rlzoo.engines.stop_strings import make_stop_strings
from rlzoo.errors import UserError
from rlzoo.export.settings import run_of
from rlzoo.launch.latest_weights import latest_weights
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.logs.run_settings import read_settings
from rlzoo.logs.status import read_json
from rlzoo.models.checkpoints import is_checkpoint
from rlzoo.models.images import reads_images
from rlzoo.models.initial_weights import refuse_unmerged_adapter
from rlzoo.models.lora.adapters import merged_weights
from rlzoo.models.paths import model_directory, run_of_weights
from rlzoo.models.policy import load_frozen
from rlzoo.models.stored_paths import RunLocation
from rlzoo.models.tokenizer import end_ids_of
from rlzoo.models.vocabulary import wants_float32_head
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from rlzoo.utils.plain_values import value_at

NO_SAMPLING_TEST = "an evaluation has none"


class ModelSource(NamedTuple):
    """The location of a model's weights, as `rlzoo.models.policy.load_frozen` takes it."""

    path: str  # a model directory or a name on the Hugging Face Hub
    # The checkpoint to load the weights from, or None if they are in `path`.
    init_from: str | None
    description: str
    # The run that trained the model. Its settings are empty if the run is unknown.
    run: StoredRun
    # Whether these are the weights with which `run` began.
    is_initial: bool = False

    @property
    def run_dir(self) -> Path | None:
        """The directory of the run that saved these weights, or None if there is none."""
        return run_of_weights(self.path, self.init_from)

    def check_adapter(self, ignore_adapter: bool) -> None:
        """Raises a UserError for an adapter in a subfolder, unless a run began without it."""
        if not (ignore_adapter or self.init_from or self.is_initial):
            refuse_unmerged_adapter(self.path)


def find_model(name: str, untrusted: bool = False) -> ModelSource:
    """Finds the model that `model=` names.

    Args:
        name: a model directory, a hub name or "tiny"; a checkpoint, sharded or not; a run
            directory, for its latest weights; or a run's `config.yaml`, for its initial model.
        untrusted: whether to refuse custom code that the run's settings name; see `StoredRun`.
    """
    path = Path(name).expanduser()
    if path.name == "config.yaml" and path.is_file():
        return find_initial_model(path.parent, untrusted)
    if path.is_dir() and (path / "config.yaml").is_file():
        if latest := latest_weights(path):
            weights, description = latest
            source = find_model(str(weights), untrusted)
            run = StoredRun.of_directory(path, untrusted)
            return source._replace(description=f"{weights}, {description}", run=run)
        # Other trainers leave their config.yaml in a model's directory.
        if not any((path / file).is_file() for file in ("config.json", "adapter_config.json")):
            raise UserError(
                f"model={name} is a run directory with no policy/ or checkpoints/, so the run "
                "hasn't saved any weights yet."
            )
    if is_checkpoint(path):
        run = run_of(path.resolve(), untrusted)
        model = run.text("model.path")
        if model is None:
            raise UserError(
                f"model={name} is a checkpoint outside a run directory, so its model is unknown."
                f" Convert it first: rlzoo export {name} DIRECTORY --model DIRECTORY."
            )
        return ModelSource(model, str(path), f"the weights of {name}", run)
    # Called only as a check: it raises a UserError if the model does not exist.
    model_directory(name, "model")
    return ModelSource(name, None, name, StoredRun())


def find_initial_model(run_dir: Path, untrusted: bool = False) -> ModelSource:
    """Finds the weights with which a run began. Those of a branch are in its trunk's checkpoint."""
    run = StoredRun.of_directory(run_dir, untrusted)
    path = run.text("model.path")
    if path is None:
        raise UserError(f"{run_dir} has no model.path, so its initial model is unknown.")
    init_from = find_fork(run_dir) or run.text("model.init_from")
    description = f"{init_from or path}, the initial model of {run_dir}"
    return ModelSource(path, init_from, description, run, is_initial=True)


def find_fork(run_dir: Path) -> str | None:
    """Returns the present path of the checkpoint at which a run began, if it is a branch.

    The stored path is absolute, but a checkpoint within the project moves with it.
    """
    fork: str | None = value_at(read_json(run_dir / "environment.json"), "fork.checkpoint")
    file = run_dir / "config.yaml"
    location = RunLocation.from_file(file, read_settings(file))
    start = location.working_directory
    if fork is None or start is None or not Path(fork).is_relative_to(start):
        return fork
    return os.path.abspath(location.find_input(os.path.relpath(fork, start)))


def sampling_params(datamodule: DictConfig, tokenizer: PreTrainedTokenizerBase) -> SamplingParams:
    """Returns the sampling parameters of training, given a run's `datamodule` settings."""
    return SamplingParams(
        temperature=datamodule.temperature,
        max_response_tokens=datamodule.max_response_tokens,
        top_p=datamodule.top_p,
        top_k=datamodule.top_k,
        stop=make_stop_strings(datamodule.stop, tokenizer),
    )


def set_head_dtype(engine: Engine, cfg: DictConfig) -> None:
    """Sets the precision of the engine's output layer according to `head_dtype`.

    On a CPU, "auto" leaves the engine unchanged, so a server may use any precision.
    """
    head_dtype = cfg.get("head_dtype", "auto")
    on_gpu = torch.cuda.is_available() and value_at(cfg, "trainer.accelerator") != "cpu"
    use_float32_head = capabilities(engine).use_float32_head
    if use_float32_head is not None and (on_gpu or head_dtype != "auto"):
        use_float32_head(wants_float32_head(head_dtype, on_gpu))


@contextmanager
def candidate(
    cfg: DictConfig,
    tokenizer: PreTrainedTokenizerBase,
    bars: ProgressBars,
    environment: Environment | None = None,
    unchecked: Sequence[Prompt] = (),
) -> Iterator[RolloutGenerator]:
    """Starts an inference engine with the model to evaluate, and yields a `RolloutGenerator`.

    The generator samples responses and scores them.

    Args:
        cfg: has `model`, `engine`, `reward` and `seed`, as conf/evaluate.yaml.
        tokenizer: the model's tokenizer.
        environment: the model's tools, game or agent, if it has any.
        unchecked: prompts with reference answers. The reward is tested on a sample of them before
            any response is scored.
    """
    engine: Engine = instantiate(
        cfg.engine,
        eos_token_ids=with_turn_ends(end_ids_of(tokenizer), environment),
        pad_token_id=tokenizer.pad_token_id,
    )
    refuse_drafts(engine, NO_SAMPLING_TEST)
    set_head_dtype(engine, cfg)
    params = SamplingParams()
    ledger = Ledger()
    generator = RolloutGenerator(
        engine,
        as_reward(cfg.reward),
        tokenizer,
        params,
        ledger,
        bars,
        cfg.seed,
        environment,
        unchecked,
    )
    start = generator.ledger.phase("engine_start")
    try:
        with start, bars.phase("starting the engine", 1, "engines"):
            policy = load_frozen(
                cfg.model.path,
                dtype=engine.dtype,
                trust_remote_code=cfg.model.trust_remote_code,
                init_from=cfg.model.init_from,
                images=cfg.model.get("images", "auto"),
            )
            if reads_images(policy) and (follow := capabilities(engine).follow):
                follow(policy)
            engine.wake()
            # Check again that speculative decoding is off: an inference server reveals this setting
            # only after `engine.wake()`.
            refuse_drafts(engine, NO_SAMPLING_TEST)
            engine.load_weights(merged_weights(policy), 0)
            del policy  # The engine has its own copy of the weights.
        yield generator
    finally:
        generator.reward.close()
        engine.close()
        if environment is not None:
            environment.close()
