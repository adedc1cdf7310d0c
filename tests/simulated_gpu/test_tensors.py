"""The simulated GPU refuses what a GPU refuses, and computes what a CPU computes."""

import os
import resource
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist

from rlzoo.utils.ranks import all_gather
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.device import pools
from tests.simulated_gpu.memory import set_total_memory
from tests.simulated_gpu.waits import counting_waits, synchronizations

pytestmark = pytest.mark.slow


def test_it_keeps_the_rules_about_devices():
    run_on_simulated_gpu(check_rules)


@counting_waits()
def check_rules() -> None:
    gpu, cpu = torch.arange(3.0, device="cuda"), torch.arange(3.0)
    mixes = (
        lambda: gpu + cpu,
        lambda: cpu[gpu.long()],
        lambda: cpu.add_(gpu),
        lambda: cpu[0].add_(gpu[0]),
        lambda: gpu[None] @ cpu[:, None],
        lambda: gpu.gather(0, torch.tensor(0)),
        lambda: gpu.index_put((cpu.long(),), cpu),
    )
    for mixed in mixes:
        with pytest.raises(RuntimeError, match="cuda:0 and cpu"):
            mixed()
    with pytest.raises(TypeError, match="numpy"):
        gpu.numpy()
    assert not synchronizations
    assert (gpu + torch.tensor(1.0)).device == gpu[cpu.long()].device == torch.device("cuda", 0)
    assert gpu.sum().item() == 3 and gpu.cpu().equal(cpu)
    assert synchronizations.total() == 2
    counts = gpu.long()
    waits = (
        (1, cpu.cuda),
        (1, gpu.tolist),
        (1, gpu.nonzero),
        (1, gpu.unique),
        (1, lambda: gpu[gpu > 0]),
        (1, lambda: gpu.repeat_interleave(counts)),
        (0, lambda: gpu.repeat_interleave(counts, output_size=3)),
        (0, lambda: cpu.cuda(non_blocking=True)),
        (0, lambda: gpu[None][:, counts]),
    )
    for index, (expected, operation) in enumerate(waits):
        synchronizations.clear()
        operation()
        assert synchronizations.total() == expected, index


def test_it_counts_each_storage_while_it_lives():
    run_on_simulated_gpu(check_memory)


def check_memory() -> None:
    set_total_memory(10_000)
    first = torch.zeros(1000, device="cuda")
    view = first.view(10, 100)
    on_cpu = first.cpu()
    second = on_cpu.cuda()
    with pytest.raises(torch.OutOfMemoryError):
        second + 1
    del first, second
    assert (torch.cuda.memory_allocated(), torch.cuda.max_memory_allocated()) == (4000, 8000)
    del view
    torch.cuda.reset_peak_memory_stats()
    assert torch.cuda.max_memory_allocated() == 0


@pytest.mark.linux
def test_a_sleep_frees_locks_and_destroys_memory():
    run_on_simulated_gpu(check_sleep, True)
    with pytest.raises(torch.multiprocessing.ProcessExitedException, match="SIGSEGV"):
        run_on_simulated_gpu(check_sleep, False)


def check_sleep(wakes: bool) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    set_total_memory(10_000)
    handles = []
    pools.init_module(handles.append, lambda address: None)
    with torch.cuda.use_mem_pool(torch.cuda.MemPool()):
        weight = torch.ones(1000, device="cuda")
    assert torch.cuda.mem_get_info()[0] == 6000
    pools.python_unmap_and_release(*handles[0])
    assert (torch.cuda.mem_get_info()[0], torch.cuda.memory_allocated()) == (10_000, 4000)
    if wakes:
        pools.python_create_and_map(*handles[0])
    assert weight.isnan().all()


def test_a_graph_replays_on_the_captured_addresses():
    run_on_simulated_gpu(check_graph)


def check_graph() -> None:
    updated, replaced = torch.ones(2, 1, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        total = 2 * updated + replaced
    updated.fill_(5)
    replaced.data = torch.zeros(1, device="cuda")
    graph.replay()
    assert total.item() == 11


def test_a_child_process_has_its_visible_gpus(tmp_path):
    run_on_simulated_gpu(check_child, tmp_path)


def check_child(folder) -> None:
    assert torch.cuda.device_count() == 2
    os.environ["CUDA_VISIBLE_DEVICES"] = "1"
    program = "import torch; print(torch.cuda.device_count(), torch.ones(1).cuda().device)"
    assert subprocess.check_output([sys.executable, "-c", program], cwd=folder) == b"1 cuda:0\n"


def test_its_gradients_are_those_of_a_cpu():
    run_on_simulated_gpu(check_gradients)


def check_gradients() -> None:
    layer = torch.nn.Linear(3, 2)
    copy = torch.nn.Linear(3, 2)
    copy.load_state_dict(layer.state_dict())
    copy.to("cuda")
    inputs = torch.randn(4, 3)
    layer(inputs).square().sum().backward()
    copy(inputs.to("cuda")).square().sum().backward()
    assert copy.weight.grad.is_cuda
    torch.testing.assert_close(copy.weight.grad.cpu(), layer.weight.grad)


def test_two_ranks_have_a_gpu_each_and_nccl_takes_no_cpu_tensors(tmp_path):
    run_on_simulated_gpu(check_group, str(tmp_path / "store"), ranks=2)


def check_group(rank: int, store: str) -> None:
    torch.cuda.set_device(rank)
    dist.init_process_group("nccl", f"file://{store}", rank=rank, world_size=2)
    total = torch.ones(2, device="cuda")
    assert total.get_device() == rank
    dist.all_reduce(total)
    assert total.tolist() == [2, 2]
    with pytest.raises(RuntimeError, match="device type cpu"):
        dist.all_reduce(torch.ones(2))
    with pytest.raises(RuntimeError, match="cuda:1 and cuda:0"):
        total + torch.ones(2, device=f"cuda:{1 - rank}")
    assert all_gather(rank) == [0, 1]  # over gloo
    dist.destroy_process_group()
