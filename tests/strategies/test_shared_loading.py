"""The ranks of a machine load a model once, and get the weights that each would load alone."""

import copy
import gc
import os
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest import mock

import lightning
import pytest
import torch
import torch.distributed as dist
from torch import nn
from transformers import PreTrainedModel

from rlzoo import FSDP, PPO, DeepSpeed
from rlzoo.algos.base.module import PolicyModule
from rlzoo.errors import UserError
from rlzoo.logs.machine import MemoryFileAddress
from rlzoo.models import loading, shared_loading
from rlzoo.models.checkpoints import full_weights
from rlzoo.models.gather import full_state, has_shards
from rlzoo.models.loading import load_model
from rlzoo.models.lora.adapters import is_adapter, lora_of
from rlzoo.models.policy import load_frozen, load_policy
from rlzoo.models.shared_loading import SharedLoader, load_once, loading_with
from rlzoo.utils.ranks import ExchangeTimeout, all_gather
from rlzoo_bench.families._tiny_models import tiny_model
from tests.helpers.forked import free_port, on_ranks
from tests.models.published_layouts import WRITERS

pytestmark = [pytest.mark.linux, pytest.mark.slow]
RANKS = 2
# The layout of the files, the precision, and whether the policy has adapters.
CASES = [
    ("mixture", "32-true", False),
    ("mixture", "bf16-true", True),
    ("nested_mixture", "bf16-mixed", False),
    ("mxfp4", "bf16-mixed", True),
    ("fp8_mixture", "32-true", False),
    ("without_prefix", "32-true", True),
]


@pytest.fixture
def alone():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def shared_files() -> list[str]:
    """Returns this process's mappings of shared files, and those that it has open."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    lines += [os.readlink(link) for link in Path("/proc/self/fd").iterdir() if link.exists()]
    return [line for line in lines if "memfd:rlzoo" in line]


def assert_equal(actual, expected) -> None:
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.sweep("mixture", "without_prefix")
@pytest.mark.parametrize("layout", WRITERS)
def test_loader_gives_independent_equal_models(layout, alone, tmp_path, caplog):
    WRITERS[layout](tmp_path)
    read = mock.Mock(side_effect=partial(load_model, str(tmp_path), dtype=torch.float32))
    loader = SharedLoader()
    edited = loader.load("model", read)
    for parameter in edited.parameters():
        parameter.data.add_(1)
    shared = loader.load("model", read)
    loader.finish()
    assert read.call_count == 1 and "can't share" not in caplog.text
    expected = read()
    assert_equal(dict(shared.named_parameters()), dict(expected.named_parameters()))
    assert_equal(dict(shared.named_buffers()), dict(expected.named_buffers()))
    assert_equal(copy.deepcopy(shared).state_dict(), expected.state_dict())
    trains = [[x.requires_grad for x in model.parameters()] for model in (shared, expected)]
    assert trains[0] == trains[1] and shared.config.to_dict() == expected.config.to_dict()


def test_loader_frees_files_with_their_tensors(alone):
    original = {str(i): torch.full((2**15,), float(i)) for i in range(8)}
    before = len(shared_files())
    tensors = load_once(lambda: original)
    assert not any(tensor.numel() for tensor in original.values())
    for remaining in range(8, -1, -1):
        assert len(shared_files()) - before == remaining
        tensors.pop(str(remaining - 1), None)


def test_loader_leaves_mapped_weights_in_their_files(alone, tmp_path):
    WRITERS["without_prefix"](tmp_path)
    model = load_model(str(tmp_path), dtype="auto")
    assert load_once(lambda: model) is model


def test_loader_shares_mapped_weights_that_a_checkpoint_replaces(alone, tmp_path):
    model = tiny_model("llama").bfloat16()
    model.save_pretrained(tmp_path)
    state = {f"policy.{name}": 2 * x for name, x in model.state_dict().items()}
    torch.save({"state_dict": state, "pytorch-lightning_version": "2.6"}, tmp_path / "x.ckpt")
    before = len(shared_files())
    loader = SharedLoader()
    with loading_with(loader):
        loaded = load_frozen(str(tmp_path), "bfloat16", init_from=str(tmp_path / "x.ckpt"))
    loader.finish()
    assert len(shared_files()) > before
    assert_equal(loaded.lm_head.weight.data, state["policy.lm_head.weight"])


def test_every_rank_registers_its_attention_kernel(alone, tmp_path):
    """The second model is unpickled, as the first one is on all ranks but the one that reads."""
    tiny_model("llama").bfloat16().save_pretrained(tmp_path)
    register = PreTrainedModel._check_and_adjust_attn_implementation
    loader = SharedLoader()
    with loading_with(loader):
        load_frozen(str(tmp_path), attention="eager")
        with mock.patch.object(PreTrainedModel, register.__name__, autospec=True) as called:
            second = load_frozen(str(tmp_path), attention="eager")
    loader.finish()
    called.assert_called_once_with(second, "eager")


@pytest.mark.parametrize("obstacle", ["pickling", "other_container", "no_memory_files"])
def test_loader_falls_back_to_own_copy(obstacle, alone, monkeypatch, caplog):
    def read():
        torch.manual_seed(0)
        layer = nn.Linear(256, 256)
        layer.activation = (lambda x: x) if obstacle == "pickling" else None
        return layer

    if obstacle == "other_container":
        elsewhere = MemoryFileAddress(os.getpid(), 0, "rlzoo")
        monkeypatch.setattr(shared_loading, "map_object", lambda _: elsewhere.locate())
    if obstacle == "no_memory_files":
        monkeypatch.setattr("rlzoo.logs.machine.IS_LINUX", False)
    assert_equal(load_once(read).state_dict(), read().state_dict())
    assert "can't share the model" in caplog.text


def test_mapped_weights_need_no_memory_files(alone, monkeypatch, caplog, tmp_path):
    """As with `resume=weights` under DDP on macOS."""
    monkeypatch.setattr("rlzoo.logs.machine.IS_LINUX", False)
    torch.save({"weight": torch.ones(4)}, tmp_path / "last.ckpt")
    state = load_once(partial(torch.load, tmp_path / "last.ckpt", mmap=True))
    assert state["weight"].tolist() == [1] * 4
    assert "can't share the model" not in caplog.text


def test_loader_repeats_the_error_without_reading(alone):
    read = mock.Mock(side_effect=UserError("model.path=x is incomplete."))
    loader = SharedLoader()
    for _ in range(2):
        with pytest.raises(UserError, match=r"model\.path=x is incomplete"):
            loader.load("model", read)
    assert read.call_count == 1


def test_slow_loading_times_out_without_a_second_copy(alone):
    first, second = SharedLoader(), SharedLoader()
    second.prefix = first.prefix
    second.store.set_timeout(timedelta(seconds=0.05))
    read_again = mock.Mock()

    def read_slowly():
        with pytest.raises(ExchangeTimeout, match=r"to load the model.*strategy\.timeout=0\.05"):
            second.load("model", read_again)

    first.load("model", read_slowly)
    first.close()
    read_again.assert_not_called()


class Loaded(Exception):
    """Ends a fit once the models are sharded and have their weights."""


class StopWhenLoaded(PolicyModule):
    def on_fit_start(self) -> None:
        super().on_fit_start()
        raise Loaded


class LoadedPPO(PPO, StopWhenLoaded):
    pass


def make_ppo(path: Path, has_lora: bool, init_from: Path | None = None) -> LoadedPPO:
    torch.manual_seed(0)
    lora = {"r": 2} if has_lora else None
    options = {"init_from": str(init_from)} if init_from else {}
    policy = partial(load_policy, str(path), lora=lora, **options)
    return LoadedPPO(policy, kl_coef=0.1, critic="separate", load_critic=bool(init_from))


def weights_of(algo: PolicyModule) -> dict[str, torch.Tensor]:
    models = {"policy": algo.policy, "critic": algo.critic, **algo.frozen}
    states = {name: full_state(model, keep=True) for name, model in models.items()}
    return {f"{name}.{key}": x for name, state in states.items() for key, x in state.items()}


def start_fit(algo: PolicyModule, strategy: str, precision: str) -> lightning.Trainer:
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=FSDP() if strategy == "fsdp" else DeepSpeed(stage=3, persistence_threshold=0),
        precision=precision,
        max_epochs=1,
        barebones=True,
    )
    # The teardown after an exception would take the shards apart.
    with suppress(Loaded), mock.patch.object(trainer, "_teardown"):
        trainer.fit(algo, train_dataloaders=[0])
    return trainer


def shard_dtype(name: str, strategy: str, precision: str, has_lora: bool) -> torch.dtype:
    if precision != "bf16-mixed":
        return torch.float32 if precision == "32-true" else torch.bfloat16
    if strategy == "fsdp":
        return torch.bfloat16 if name.startswith("ref.") else torch.float32
    is_added = is_adapter(name) or name.startswith("critic.head.")
    return torch.float32 if has_lora and is_added else torch.bfloat16


def assert_loads_as_alone(algo: PolicyModule, expected: dict, strategy: str, precision: str):
    start_fit(algo, strategy, precision)
    # The output head of a critic's model is in a reference cycle if it has adapters.
    gc.collect()
    assert has_shards(algo.policy)
    assert not shared_files()
    actual = weights_of(algo)
    assert actual.keys() == expected.keys()
    parameters = {name for name, _ in algo.named_parameters(remove_duplicate=False)}
    parameters |= {f"ref.{name}" for x in algo.frozen.values() for name, _ in x.named_parameters()}
    for name in parameters:
        dtype = shard_dtype(name, strategy, precision, lora_of(algo.policy) is not None)
        # peft rounds a new adapter to the dtype of its layer.
        if "lora_A" not in name or precision == "32-true":
            assert_equal(actual[name], expected[name].to(dtype))


def weights_alone(algo: PolicyModule) -> dict[str, torch.Tensor]:
    algo.configure_model()
    return weights_of(algo)


def check_models(folder: Path, strategy: str) -> None:
    for layout, precision, has_lora in CASES:
        expected = weights_alone(make_ppo(folder / layout, has_lora))
        with mock.patch.object(loading, "read_model", wraps=loading.read_model) as read:
            algo = make_ppo(folder / layout, has_lora)
            assert_loads_as_alone(algo, expected, strategy, precision)
        reads = sum(all_gather(read.call_count))
        num_models = 2 if has_lora else 3
        if strategy == "fsdp":
            assert reads == 1, layout
        # In bfloat16, each rank maps the files of this layout, whose experts are stacked already.
        elif layout != "nested_mixture":
            assert reads == num_models, layout
        assert algo.policy.config.dtype == torch.float32


def check_checkpoint(folder: Path, strategy: str) -> None:
    """Checks `resume=weights`, and `init_from` with a critic, from a folder of shards."""
    model = folder / "mixture"
    checkpoint = folder / "last.ckpt"
    trained = make_ppo(model, has_lora=False)
    trained.configure_model()
    for parameter in trained.parameters():
        parameter.data.add_(1)
    expected = weights_of(trained)
    start_fit(trained, "fsdp", "32-true").save_checkpoint(checkpoint)
    resumed = make_ppo(model, has_lora=False)
    read = mock.Mock(side_effect=partial(full_weights, checkpoint))
    resumed.restored_weights = read
    assert_loads_as_alone(resumed, expected, strategy, "32-true")
    assert sum(all_gather(read.call_count)) == 1
    policy = {name: x for name, x in expected.items() if name.startswith("policy.")}
    expected |= {name.replace("policy.", "ref.", 1): x for name, x in policy.items()}
    assert_loads_as_alone(make_ppo(model, False, checkpoint), expected, strategy, "32-true")


def check_on_rank(rank: int, folder: Path, strategy: str, port: int) -> None:
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS}
    variables |= {"GROUP_RANK": 0, "MASTER_PORT": port, "MASTER_ADDR": "127.0.0.1"}
    variables |= {"TORCHELASTIC_RUN_ID": "test", "DS_ACCELERATOR": "cpu"}
    os.environ.update({name: str(value) for name, value in variables.items()})
    torch.set_num_threads(1)
    check_models(folder, strategy)
    check_checkpoint(folder, strategy)


@pytest.mark.heavy
@pytest.mark.parametrize("strategy", ["fsdp", pytest.param("zero3", marks=pytest.mark.deepspeed)])
def test_shards_equal_the_weights_of_one_process(strategy, tmp_path):
    for layout in {case[0] for case in CASES}:
        WRITERS[layout](tmp_path / layout)
    on_ranks(check_on_rank, (tmp_path, strategy, free_port()), RANKS)
