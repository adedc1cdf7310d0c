from __future__ import annotations

import atexit
import gc
import logging
import os
import re
import shutil
import sys
import tempfile
import time
import warnings
from collections.abc import Generator, Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from hypothesis import settings

from tests.helpers.documented import OutputCheck
from tests.helpers.memoized import memoize_hydra
from tests.helpers.offline import guard_sockets, offline

if TYPE_CHECKING:  # pytest's own process, which runs no tests, does without
    from transformers import Qwen2ForCausalLM

pytest_plugins = [
    "tests.helpers.sweeps",
    "tests.helpers.changed",
    "tests.helpers.needs",
    "tests.helpers.disk_space",
    "tests.helpers.compile_once",
]
# These folders need other environments, and each has a target of its own in the Makefile.
collect_ignore = ["newest", "cuda_wheels", "integrations"]
SLOW_FILE = re.compile(r"^pytestmark = .*\bmark\.(slow|vllm)\b", re.MULTILINE)
VOCABULARY = 40
LAUNCHER_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "RANK", "LOCAL_RANK", "WORLD_SIZE")
settings.register_profile("same", derandomize=True, deadline=None)  # on a busy machine, too
settings.load_profile("same")
DEAREST = (  # files of half a minute and more, so that the processes end together
    "test_gpu_items.py",
    "test_tensor_parallel.py",
    "test_vllm_training.py",
    "test_vllm_engines.py",
    "test_combinations.py",
    "test_stored_runs.py",
    "test_paper_recipes.py",
    "test_gpu_examples.py",
    "test_staleness.py",
    "test_extended_runs.py",
    "test_runs.py",
    "test_guide.py",
    "test_bench_vllm_families.py",
    "test_offload.py",
    "test_every_setting.py",
    "test_out_of_memory.py",
    "test_fast_paths.py",
    "test_three_ways.py",
    "test_rounding.py",
    "test_resume.py",
    "test_stops.py",
    "test_sequences.py",
    "test_image_runs.py",
    "test_vllm_runs.py",
    "test_samplers.py",
    "test_bench_smoke.py",
    "test_partial_rollouts.py",
    "test_steps.py",
    "test_pilot_buffer.py",
    "test_pretrained_program.py",
    "test_users_model.py",
    "test_one_prompt.py",
    "test_site.py",
    "test_policy_change.py",
    "test_recipes.py",
    "test_multinode.py",
    "test_vllm_server.py",
    "test_rank_failures.py",
    "test_configs.py",
    "test_strategies.py",
    "test_laws.py",
    "test_packed_families.py",
    "test_vllm_offload.py",
    "test_prefetch.py",
    "test_save_pretrained.py",
    "test_ends.py",
    "test_preemption.py",
    "test_lightning.py",
    "test_quantization.py",
    "test_released.py",
    "test_on_device.py",
    "test_vllm_syncs.py",
    "test_arguments.py",
    "test_saving.py",
    "test_api.py",
    "test_installation.py",
    "test_lora.py",
    "test_fields.py",
    "test_empty_steps.py",
    "test_pipeline.py",
    "test_scoring.py",
    "test_default_lr.py",
    "test_comparison.py",
    "test_memory_traffic.py",
    "test_config_file.py",
    "test_forecast.py",
    "test_checked_constructors.py",
    "test_study.py",
    "test_diagnosis.py",
    "test_activations.py",
    "test_values.py",
    "test_server_errors.py",
    "test_at_end.py",
    "test_layout.py",
    "test_slurm.py",
    "test_library_use.py",
    "test_hooks.py",
    "test_resume_changes.py",
    "test_mixture_runs.py",
    "test_packaging.py",
    "test_two_ranks.py",
    "test_verifier.py",
    "test_vllm_ranks.py",
    "test_evaluate.py",
    "test_plan.py",
)


os.environ["OMP_NUM_THREADS"] = "1"  # as `one_thread` below, of all processes that are started
os.environ["VLLM_NO_USAGE_STATS"] = "1"  # or each engine reports itself to vLLM's makers
if sys.platform == "darwin":
    os.environ["DS_ACCELERATOR"] = "cpu"  # or DeepSpeed chooses mps
for cache in ("HF_DATASETS_CACHE", "HF_ASSETS_CACHE"):  # of this process and all that it starts
    if cache not in os.environ:
        os.environ[cache] = tempfile.mkdtemp(prefix="rlzoo-tests-")
        atexit.register(shutil.rmtree, os.environ[cache], ignore_errors=True)


def ignore_source_constants() -> None:
    """Stops Hypothesis from drawing the literals that it finds in imported source files.

    Its examples would depend on which tests had run before, and each worker would spend seconds on
    parsing rlzoo. Hypothesis has no setting for this, and its older versions don't do it.
    """
    name = "hypothesis.internal.conjecture.providers.is_local_module_file"
    with suppress(AttributeError):
        mock.patch(name, lambda _: False).start()


def pytest_configure(config: pytest.Config) -> None:
    """Makes each of pytest's processes ready to run tests in."""
    memoize_hydra()
    ignore_source_constants()
    guard_sockets()
    if not hasattr(config, "workerinput"):  # of xdist: this process hands tests out
        config.pluginmanager.register(OutputCheck())
        return
    from tests.helpers.compile_once import compiling_once

    # During these imports, libraries warn about each other's deprecated functions.
    with warnings.catch_warnings(action="ignore"), compiling_once():
        from tests.helpers.forked import serve_from_here

        serve_from_here()


@pytest.fixture
def no_adapters_on_the_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treats every hub name as a plain model, without asking the hub whether it is an adapter."""
    monkeypatch.setattr("rlzoo.models.adapter_paths.download_adapter", lambda *_: None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Only slow tests and their fixtures may reach the hub."""
    with nullcontext() if item.get_closest_marker("slow") else offline():
        return (yield)


pytest_runtest_setup = pytest_runtest_call


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    """Lightning's launchers and DeepSpeed leave variables in the environment. Later runs would take
    themselves for a rank of another run, or use a port that is no longer free."""
    for name in LAUNCHER_VARIABLES:
        os.environ.pop(name, None)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """A run of the quick tests does not import the files that are slow as a whole."""
    markers = config.getoption("markexpr")
    is_quick_run = "not slow" in markers.split(" and ") and " or " not in markers
    if is_quick_run and collection_path.match("test_*.py"):
        return True if SLOW_FILE.search(collection_path.read_text("utf-8")) else None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """No collection of garbage looks at the imports and the tests, now or later."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks as slow the cases that `quick` does not name, and the tests that need vLLM, which
    `make test` does not install. Expensive files come first, whole."""
    for item in items:
        quick = item.get_closest_marker("quick")
        if quick and not item.callspec.id.startswith(quick.args):  # type: ignore[attr-defined]
            item.add_marker("slow")
        if item.get_closest_marker("vllm"):
            item.add_marker("slow")
    place = {name: i for i, name in enumerate(DEAREST)}
    items.sort(key=lambda item: place.get(item.path.name, len(place)))


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Collections of garbage skip what earlier files have imported. vLLM thaws all at its end."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def kept_log_levels() -> Iterator[None]:
    """A command that runs in this process turns INFO on, which later files would capture."""
    levels = {logger: logger.level for logger in map(logging.getLogger, (None, "rlzoo"))}
    yield
    for logger, level in levels.items():
        logger.setLevel(level)


@pytest.fixture(scope="module", autouse=True)
def destroyed_process_group() -> Iterator[None]:
    """A DeepSpeed run in this process leaves its process group, which later files would join."""
    yield
    import torch.distributed as dist

    if dist.is_initialized():
        from deepspeed import comm

        # DeepSpeed's function also makes it forget the groups that it has cached.
        (comm if comm.is_initialized() else dist).destroy_process_group()


@pytest.fixture(scope="session", autouse=True)
def one_thread() -> None:
    """What is computed here is so small that a second thread costs more."""
    import torch

    torch.set_num_threads(1)


@pytest.fixture(scope="session", autouse=True)
def no_mps() -> None:
    """On a Mac, the Trainers of the tests would choose `mps`, which rlzoo refuses."""
    if sys.platform == "darwin":
        from lightning.fabric.accelerators import MPSAccelerator

        MPSAccelerator.is_available = staticmethod(lambda: False)


@pytest.fixture(scope="session", autouse=True)
def shared_verifier() -> Iterator[None]:
    """Starting a verifier's server takes seconds of imports: all tests share one."""
    from tests.helpers import warm

    with mock.patch("rlzoo.rewards.pool.WorkerServer", warm.kept_server):
        yield


@pytest.fixture
def own_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that end a verifier's server or start it in a changed environment."""
    from tests.helpers import warm

    monkeypatch.setattr("rlzoo.rewards.pool.WorkerServer", warm.WorkerServer)


@pytest.fixture
def own_warning_filters(monkeypatch: pytest.MonkeyPatch) -> None:
    """rlzoo shows its deprecations in spite of `filterwarnings`, unless Python has an option -W."""
    monkeypatch.setattr(sys, "warnoptions", ["default"])


def make_tiny_model(
    seed: int = 0,
    tied: bool = False,
    spread: float = 0.3,
    width: int = 32,
    attention: str = "packed_shared_prompts",
) -> Qwen2ForCausalLM:
    """A random two-layer policy; at the default spread of weights its outputs are far from uniform.
    vLLM's CPU kernels take heads of 32 dimensions, so a width of 64."""
    import torch
    from transformers import Qwen2Config, Qwen2ForCausalLM

    import rlzoo.models.attention  # noqa: F401  # which registers the attention

    torch.manual_seed(seed)
    config = Qwen2Config(
        vocab_size=VOCABULARY,
        hidden_size=width,
        intermediate_size=48,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        max_position_embeddings=256,
        tie_word_embeddings=tied,
        initializer_range=spread,
        bos_token_id=None,
        eos_token_id=0,
        pad_token_id=1,
    )
    return Qwen2ForCausalLM._from_config(config, attn_implementation=attention).eval()


@pytest.fixture
def tiny_model() -> Qwen2ForCausalLM:
    return make_tiny_model()


class Clock:
    """Time that passes where a test says so, and nowhere else."""

    def __init__(self) -> None:
        self.now = 100.0

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(time, "perf_counter", lambda: clock.now)
    return clock
