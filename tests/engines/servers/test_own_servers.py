"""`engine.servers` and `rlzoo serve`: where servers start, with what, and that they end."""

import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import lightning
import psutil
import pytest
import torch

import rlzoo
from rlzoo.cli import serve
from rlzoo.engines.base import SamplingParams, ServerError
from rlzoo.engines.servers import command, local
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.utils import supervisor
from rlzoo.utils.server_split import ServerSplit
from rlzoo_bench.helpers import _mock_server
from tests.engines.servers.running_servers import make, requests
from tests.helpers import warm
from tests.helpers.signals import signal_tree
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import by_parity

SIZES = {"prompts_per_epoch": 4, "responses_per_prompt": 4, "responses_per_step": 8}


def show_gpus(monkeypatch, count):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)


def replace_vllm(monkeypatch, *program):
    """Servers run another Python program with vLLM's arguments."""
    original = command.serve_command

    def serve_command(*arguments, **options):
        return [sys.executable, *program, *original(*arguments, **options)[3:]]

    monkeypatch.setattr(command, "serve_command", serve_command)
    monkeypatch.setattr(local, "check_installation", lambda on_gpu: None)


def own_engine(folder, servers=1, **settings):
    return closing(make(str(TINY), [], servers=servers, log_file=folder / "vllm.log", **settings))


def supervisors():
    alive = [x for x in psutil.Process().children() if x.status() != psutil.STATUS_ZOMBIE]
    return [process for process in alive if supervisor.__file__ in process.cmdline()]


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_servers_take_the_gpus_that_the_trainer_leaves(seed, monkeypatch):
    rng = random.Random(seed)
    prefix = rng.choice(["", "GPU-ab", "MIG-cd"])
    names = [f"{prefix}{number}" for number in rng.sample(range(16), 8)]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", rng.choice([",", ", "]).join(names))
    show_gpus(monkeypatch, 8)
    taken = rng.sample(range(8), rng.randint(0, 6))
    count, size = rng.randint(1, 4), rng.randint(1, 2)
    if len(taken) + count * size > 8:
        with pytest.raises(UserError, match=f"engine.servers={count} .* sees 8"):
            ServerSplit(count, size).assign_gpus(taken)
        return
    gpus = ServerSplit(count, size).assign_gpus(taken)
    assert [*map(len, gpus)] == [size] * count
    assert len({*sum(gpus, [])} & {*names} - {names[i] for i in taken}) == count * size


@pytest.mark.parametrize(
    "settings, words",
    [
        ({"servers": 1, "addresses": ["localhost:1"]}, "Remove one of the two"),
        ({"tensor_parallel": 2, "addresses": ["localhost:1"]}, "`rlzoo serve` instead"),
        ({"servers": 1, "tensor_parallel": 7}, "must divide"),
        ({"servers": 1, "options": {"api-key": "x"}}, "api-key. .*managed by rlzoo"),
        ({"servers": 1, "options": {"port": 1}}, "port. .*managed by rlzoo"),
    ],
)
def test_settings_that_cannot_work_are_refused(settings, words, tmp_path):
    with pytest.raises(UserError, match=words):
        make(str(TINY), **{"addresses": [], "folder": str(tmp_path)} | settings)


@pytest.mark.slow
def test_too_few_gpus_are_refused(tmp_path):
    run_on_simulated_gpu(refuse_servers, tmp_path)


def refuse_servers(folder):
    message = warm.refused(folder, "trainer=gpu", "engine=vllm_server", "engine.servers=2")
    assert "needs 2 GPUs in addition to the 1 for trainer.devices" in message


@pytest.mark.slow
def test_plan_knows_the_split(tmp_path):
    run = ("trainer=gpu", "trainer.devices=4", "plan=h100", "engine=vllm_server")
    output = warm.passed(tmp_path, *run, "engine.servers=2", "engine.tensor_parallel=2")
    assert "8 GPUs: 4 for training and 4 for engine.servers=2" in output
    assert "hours of generation" in output
    small = "+engine.options.gpu_memory_utilization=0.01"
    assert "A server does not fit" in warm.passed(tmp_path, *run, "engine.servers=2", small)
    assert "single node" in warm.passed(tmp_path, *run, "engine.servers=2", "trainer.num_nodes=2")


@pytest.mark.slow
@pytest.mark.parametrize(
    "code, words",
    [
        (
            "raise ValueError('No room.')",
            "exited with code 1: ValueError: No room; see .*server0.log",
        ),
        ("print('OSError: first'); raise RuntimeError('See root cause above.')", "OSError: first"),
        ("import os; os.kill(os.getpid(), 9)", "it was killed"),
        ("import time; time.sleep(99)", "not start within engine.timeout=1 "),
    ],
)
def test_server_that_cannot_start_is_reported(code, words, tmp_path, monkeypatch):
    replace_vllm(monkeypatch, "-c", code)
    timeout = 1 if "sleep" in code else 60
    with own_engine(tmp_path, timeout=timeout) as engine, pytest.raises(ServerError, match=words):
        engine.wake()
    assert not supervisors()


@pytest.mark.slow
def test_server_has_a_private_key_and_no_rank(tmp_path, monkeypatch):
    replace_vllm(monkeypatch, _mock_server.__file__)
    launcher = {"RANK", "LOCAL_WORLD_SIZE", "MASTER_PORT", "SLURM_PROCID", "TORCHELASTIC_RUN_ID"}
    for name in (*launcher, "VLLM_API_KEY"):
        monkeypatch.setenv(name, "0")
    with own_engine(tmp_path) as first, own_engine(tmp_path / "other") as second:
        first.wake()
        second.wake()
        assert first.replicas.key != second.replicas.key
        (server,) = psutil.Process(first.local.servers[0].process.pid).children()
        assert server.environ()["VLLM_API_KEY"] == first.replicas.key
        assert launcher.isdisjoint(server.environ())
        assert first.replicas.key not in f"{server.cmdline()} {os.environ} {first.replicas}"


@pytest.mark.slow
def test_others_take_over_from_a_killed_server(tmp_path, monkeypatch):
    replace_vllm(monkeypatch, _mock_server.__file__)
    monkeypatch.setattr("rlzoo.utils.retries.BACKOFF_FACTOR", 0.01)
    with own_engine(tmp_path, servers=2) as engine:
        engine.wake()
        engine.load_weights(load_policy("tiny").named_parameters(), 0)
        for server in engine.local.servers:
            assert len(engine.generate(requests(1, 8), SamplingParams(), 0)[0]) == 8
            psutil.Process(server.process.pid).children()[0].kill()
            wait_until(server.why_ended)
        with pytest.raises(
            ServerError, match="engine.servers=2 .*killed.*server1.log.*ckpt_path=auto"
        ):
            engine.generate(requests(1, 8), SamplingParams(), 0)


OWNER = """
import os, subprocess, sys
script, *rest = sys.argv[1:]
subprocess.run([sys.executable, "-P", script, str(os.getpid()), *rest], start_new_session=True)
"""
STUBBORN_SERVER = """
import os, signal, time
from multiprocessing.shared_memory import SharedMemory
signal.signal(signal.SIGTERM, signal.SIG_IGN)
memory = SharedMemory(create=True, size=8)
if os.fork():
    print(os.getppid(), os.getpid(), memory.name, flush=True)
time.sleep(99)
"""


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["owner", "supervisor", "server"])
def test_no_process_or_shared_memory_is_left(victim):
    server = [sys.executable, "-c", STUBBORN_SERVER]
    program = [sys.executable, "-c", OWNER, supervisor.__file__, *server]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as owner:
        leader, pid, memory = owner.stdout.readline().split()
        assert Path("/dev/shm", memory).exists()
        pids = {"owner": owner.pid, "supervisor": int(leader), "server": int(pid)}
        os.kill(pids[victim], supervisor.STOP_REQUEST if victim == "supervisor" else signal.SIGKILL)
        owner.communicate(timeout=60)  # each of the processes holds the pipe
    assert not Path("/dev/shm", memory).exists()


@pytest.mark.slow
def test_each_fit_starts_servers_before_the_model_loads(uniform_model, tmp_path, monkeypatch):
    replace_vllm(monkeypatch, _mock_server.__file__)
    counts = []

    class Counting(rlzoo.GRPO):
        def configure_model(self):
            counts.append(len(supervisors()))
            super().configure_model()

    settings = SIZES | {"engine.servers": 2, "max_response_tokens": 4, "max_staleness": 1}
    data = rlzoo.RolloutDataModule("arithmetic", reward=by_parity, engine="vllm_server", **settings)
    algo = Counting(str(uniform_model), lr=1e-8)
    for _ in range(2):
        quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
        trainer = lightning.Trainer(
            accelerator="cpu", max_epochs=1, default_root_dir=tmp_path, **quiet
        )
        trainer.fit(algo, datamodule=data)
        assert trainer.global_step > 0 and not supervisors()
    assert set(counts) == {2}


@pytest.mark.slow
def test_shown_command_starts_what_a_run_would(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shown = make(str(TINY), ["localhost:1"]).replicas.start_command
    serve.main([*shlex.split(shown)[2:], "--print", "engine.servers=1"])
    with own_engine(tmp_path) as engine:
        expected = engine.own_settings.command(engine, "127.0.0.1", 8000)
    printed = capsys.readouterr().out.strip()
    assert printed.endswith(shlex.join(expected))
    harmless = ["sh", "-c", printed.replace(shlex.join(expected), "printenv VLLM_API_KEY")]
    for key in ("", "a key"):
        variables = os.environ | {"VLLM_API_KEY": key}
        shell = subprocess.run(harmless, env=variables, capture_output=True, text=True)
        assert (shell.returncode == 0, shell.stdout.strip()) == (bool(key), key)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "tokens"),
    [
        ("val_max_response_tokens=8", 32 + 16),
        ("val_max_response_tokens=64", 32 + 64),
        ("eval=arithmetic eval.arithmetic.max_response_tokens=80", 32 + 80),
        ("val_max_response_tokens=100000", None),
    ],
)
def test_served_context_holds_validation(settings, tokens):
    lengths = ("max_prompt_tokens=32", "max_response_tokens=16")
    engine = serve.build_engine(serve.read_settings([*lengths, *settings.split()]))
    assert engine.max_model_len == (tokens or engine.config.max_position_embeddings)


def test_small_shared_memory_is_refused_before_a_server_starts(tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=1_000_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: usage)
    replace_vllm(monkeypatch, "-c", "")
    with own_engine(tmp_path) as engine, pytest.raises(UserError, match="1 MB free.*--shm-size"):
        engine.wake()


def test_server_on_a_gpu_leaves_room_for_a_weight_sync(tmp_path, monkeypatch):
    with own_engine(tmp_path) as engine:
        monkeypatch.setattr("torch.cuda.is_available", lambda: True)
        words = engine.own_settings.command(engine, "127.0.0.1", 8000)
    assert "--gpu-memory-utilization 0.92" in shlex.join(words)


@pytest.mark.slow
def test_serve_refuses_a_taken_port_and_a_missing_key(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VLLM_API_KEY", "a key")
    replace_vllm(monkeypatch, "-c", "")
    engine = serve.build_engine(serve.read_settings([]))
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(UserError, match="--port"):
        serve.serve(engine, "127.0.0.1", taken.getsockname()[1])
    monkeypatch.delenv("VLLM_API_KEY")
    engine = serve.build_engine(serve.read_settings([]))
    for host in ("127.0.0.1", "0.0.0.0"):
        with pytest.raises(UserError, match=r"(?s)require an API key.*export VLLM_API_KEY=\$\("):
            serve.serve(engine, host, 0)


class SignalsServers(lightning.Callback):
    """Sends SIGTERM to all processes of the servers, and two steps later to the run."""

    def on_boundary(self, run, algo):
        if run.progress.step == 1:
            signal_tree(run.engine.local.servers[0].process.pid, signal.SIGTERM)
        if run.progress.step == 3:
            signal.raise_signal(signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.vllm
@pytest.mark.heavy
def test_real_server_trains_and_outlives_sigterm(tmp_path):
    servers = ("engine=vllm_server", "engine.servers=1", "max_staleness=2")
    callback = f"+callbacks.own._target_={__name__}.SignalsServers"
    outcome = warm.run(tmp_path, *servers, callback, "sampler=gvm", "max_responses=320")
    assert outcome.code == 143 and "stopped early" not in outcome.output, outcome.output
    assert (tmp_path / "checkpoints" / "step_000003.ckpt").exists()
    assert rlzoo.load(tmp_path).metrics["logprob_gap/mean"].dropna().iloc[0] < 0.05
    assert "Application startup complete" in (tmp_path / "vllm.server0.log").read_text()
    assert not supervisors()


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.vllm
def test_weights_in_bfloat16_give_the_same_logprobs(tmp_path):
    policy = load_policy("tiny")
    for weight in policy.parameters():
        weight.data += 1e-3 * torch.randn_like(weight)
    sequences = [[*range(3, 60)]]
    with own_engine(tmp_path, dtype="bfloat16") as engine:
        engine.wake()
        assert engine._sent_dtype(policy.lm_head.weight) == torch.bfloat16
        engine.load_weights(policy.named_parameters(), 0)
        (rounded,) = engine.score(sequences)
        engine._sent_dtype = lambda weight: weight.dtype
        engine.load_weights(policy.named_parameters(), 1)
        assert torch.equal(rounded, *engine.score(sequences))

        replicas = engine.replicas  # another client reloads the weights by vLLM's own method
        body = {"method": "reload_weights", "kwargs": {"weights_iterator": []}}
        replicas.call_all(lambda s, x: replicas.request(s, f"{x}/collective_rpc", body))
        with pytest.raises(ServerError, match="no longer has this run's weights"):
            engine.score(sequences)
