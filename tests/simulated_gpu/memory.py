"""Sets the size of this process's simulated GPUs."""

from types import SimpleNamespace

from tests.simulated_gpu.device.backend import device_count, memory_of

H100 = SimpleNamespace(  # what `torch.cuda.get_device_properties` returns
    name="NVIDIA H100 80GB HBM3",
    total_memory=85_029_158_912,
    major=9,
    minor=0,
    multi_processor_count=132,
    memory_clock_rate=2_619_000,  # kHz
    memory_bus_width=5120,  # bits
    is_integrated=False,
    shared_memory_per_block_optin=232_448,
    gcnArchName="",
    uuid="0",
)


def set_total_memory(total: int) -> None:
    """Gives each GPU so many bytes."""
    H100.total_memory = total
    set_capacity(total)


def set_capacity(capacity: float) -> None:
    """Lets tensors take only so many bytes, as if other processes held the rest. A GPU still
    reports its total, which the forecast reads, and raises `torch.OutOfMemoryError` beyond them."""
    for index in range(device_count()):
        memory_of(index).capacity = int(capacity)
