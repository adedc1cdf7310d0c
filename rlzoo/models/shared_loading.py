"""Loads a model once on each machine, into host memory that the machine's ranks share.

The first rank that asks for a model loads it as usual, and moves its tensors into files in memory.
Every rank maps these files copy-on-write. So each has an ordinary model that it can run and edit,
and only the pages that it changes take memory of their own. A second model from the same weights,
such as the reference, maps the same files.

The tensors are spread over many files, because the system frees a file only when no rank has any
of its tensors left. So the memory shrinks while a strategy replaces the weights by shards.
"""

import io
import logging
import os
import pickle
import secrets
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rlzoo.errors import UserError, one_line
from rlzoo.logs.machine import MemoryFile, MemoryFileAddress
from rlzoo.models.malloc import return_freed_memory
from rlzoo.utils.ranks import ExchangeTimeout, all_gather, timeout_advice, world

log = logging.getLogger(__name__)


# The tensors of a model are spread over about this many files.
NUM_FILES = 32
# Each tensor begins at a multiple of this many bytes, as one that PyTorch allocates does.
ALIGNMENT = 64
# If loading allocates less than this share of a model, the rest is mapped from the model's own
# files. The ranks share that already, so each of them loads the model itself.
MIN_ALLOCATED_SHARE = 0.01
# A smaller tensor is not emptied once it is in a file. It may be a constant that other models use.
MIN_FREED_BYTES = 2**16
POLL_SECONDS = 0.02
# This environment variable makes transformers load weights without threads.
SEQUENTIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"


class TensorRecord(NamedTuple):
    """The place of a tensor in the shared files, and what rebuilds it."""

    file: int
    offset: int
    shape: torch.Size
    dtype: torch.dtype
    is_parameter: bool
    requires_grad: bool
    attributes: dict[str, Any]


class SharedObject(NamedTuple):
    """The files that hold an object. The description has its pickle and its `TensorRecord`s."""

    description: MemoryFileAddress
    files: list[MemoryFileAddress]


# What the first rank tells the others: the shared files, the message of its UserError, or None if
# each rank has to load the object itself.
Outcome = SharedObject | str | None


class SharedLoader:
    """Loads objects with tensors once for all ranks of a machine.

    All ranks must create it, and call `finish`. `load` is no collective call: any of the ranks may
    call it, in any order.
    """

    def __init__(self) -> None:
        assert dist.group.WORLD is not None
        self.store = dist.group.WORLD.get_group_store()
        # The random part makes the keys unique, because the store may outlive a run.
        self.prefix = f"rlzoo-{all_gather(secrets.token_hex(8))[0]}"
        self.files: list[MemoryFile] = []

    def load[T](self, name: str, read: Callable[[], T]) -> T:
        """Returns the result of `read`, which only one rank of this machine calls if possible.

        Args:
            name: identifies the result. Calls with the same name get copies of one object.

        Raises:
            UserError: `read` has raised it, on this rank or on another one.
            ExchangeTimeout: the rank that calls `read` takes longer than the strategy's timeout.
        """
        key = f"{self.prefix}/{socket.gethostname()}/{name}"
        if self.store.add(f"{key}/requests", 1) == 1:
            loaded, is_shared = self.read_and_share(key, read)
            if not is_shared:
                return loaded
        outcome = self.wait_for(key)
        if isinstance(outcome, str):
            raise UserError(outcome)
        if outcome is not None:
            try:
                return cast(T, map_object(outcome))
            except Exception as error:
                # Containers may have one host name, and still not see each other's processes. And
                # unpickling a model's own code may raise any exception.
                warn_of_own_copy(error)
        return read_sequentially(read)

    def read_and_share[T](self, key: str, read: Callable[[], T]) -> tuple[T, bool]:
        """Calls `read`, and tells all ranks of the shared files, or of a UserError.

        Returns:
            The result of `read`, and whether its tensors have been moved to shared files.
        """
        outcome: Outcome = None
        try:
            loaded = read_sequentially(read)
            outcome = self.move_to_files(loaded)
        except UserError as error:
            outcome = str(error)
            raise
        finally:
            self.store.set(key, pickle.dumps(outcome).hex())
        return loaded, outcome is not None

    def wait_for(self, key: str) -> Outcome:
        """Returns the outcome of `read_and_share`.

        Raises:
            ExchangeTimeout: it takes too long. If each waiting rank loaded its own copy instead,
                they could exhaust host memory, and would compete for a disk that is already slow.
        """
        timeout: timedelta = self.store.timeout  # type: ignore[attr-defined]
        deadline = time.monotonic() + timeout.total_seconds()
        # The store's own `wait` could not be interrupted by a signal.
        while not self.store.check([key]):
            if time.monotonic() > deadline:
                raise ExchangeTimeout(
                    f"Rank {world()[0]} timed out while waiting for another rank to load the model."
                    f" {timeout_advice(timeout.total_seconds())}"
                )
            time.sleep(POLL_SECONDS)
        outcome: Outcome = pickle.loads(bytes.fromhex(self.store.get(key).decode()))
        return outcome

    def move_to_files(self, loaded: object) -> SharedObject | None:
        """Writes an object to shared files, and empties its tensors.

        Returns:
            None if the object is not shared. It is then unchanged.
        """
        pickler = TensorPickler()
        try:
            pickler.dump(loaded)
            tensors = pickler.tensors
            total = sum(tensor.nbytes for tensor in tensors)
            allocated = sum(x.nbytes for x in tensors if not is_mapped(x))
            if allocated <= MIN_ALLOCATED_SHARE * total:
                return None
            description = self.new_file()
        except Exception as error:  # Pickling a model's own code may raise any exception.
            warn_of_own_copy(error)
            return None
        files = [self.new_file()]
        records = []
        for tensor in tensors:
            if files[-1].stream.tell() > total / NUM_FILES:
                files.append(self.new_file())
            records.append(move_tensor(tensor, files[-1], len(files) - 1))
        pickle.dump((pickler.stream.getvalue(), records), description.stream)
        for file in (description, *files):
            file.stream.flush()
        return SharedObject(description.address, [file.address for file in files])

    def new_file(self) -> MemoryFile:
        self.files.append(MemoryFile(self.prefix))
        return self.files[-1]

    def finish(self) -> None:
        """Waits until all ranks have their objects, and then calls `close`."""
        all_gather(None)
        self.close()

    def close(self) -> None:
        """Closes this rank's files. Each stays in memory as long as one of its tensors does."""
        while self.files:
            self.files.pop().stream.close()


def is_mapped(tensor: Tensor) -> bool:
    """Returns whether a tensor is mapped from a file. PyTorch cannot resize such a storage."""
    return not tensor.untyped_storage().resizable()


def unmap_weights(model: nn.Module) -> None:
    """Copies the weights that are mapped from a model's files, before they are overwritten.

    Their pages would become each rank's own, although `SharedLoader` takes them for shared ones.
    """
    for weight in model.parameters():
        if is_mapped(weight):
            weight.data = weight.data.clone()


def read_sequentially[T](read: Callable[[], T]) -> T:
    """Calls `read`, with transformers reading one weight at a time.

    Its threads would read far ahead of the stacking of experts, and so hold them twice. The random
    state is restored, since it must not depend on which rank reads.
    """
    is_set_by_user = SEQUENTIAL_LOADING in os.environ
    os.environ.setdefault(SEQUENTIAL_LOADING, "1")
    try:
        with torch.random.fork_rng(devices=[]):
            return read()
    finally:
        if not is_set_by_user:
            del os.environ[SEQUENTIAL_LOADING]


def warn_of_own_copy(error: Exception) -> None:
    log.warning(
        "The ranks on this node can't share the model during loading, so each rank loads a full"
        f" copy into CPU memory ({type(error).__name__}: {one_line(error)})."
    )


# Writing tensors to the shared files, and mapping them


class TensorPickler(pickle.Pickler):
    """Pickles an object without its tensors, which it collects in `tensors`."""

    def __init__(self) -> None:
        self.stream = io.BytesIO()
        super().__init__(self.stream)
        self.tensors: list[Tensor] = []
        self.indices: dict[int, int] = {}

    def persistent_id(self, item: Any) -> int | None:
        if type(item) not in (Tensor, nn.Parameter) or not item.is_cpu:
            return None
        # A tied weight occurs several times, and gets one index.
        if id(item) not in self.indices:
            self.indices[id(item)] = len(self.tensors)
            self.tensors.append(item)
        return self.indices[id(item)]


class TensorUnpickler(pickle.Unpickler):
    """Rebuilds the object that `TensorPickler` has pickled, around the given tensors."""

    def __init__(self, pickled: bytes, tensors: list[Tensor]) -> None:
        super().__init__(io.BytesIO(pickled))
        self.tensors = tensors

    def persistent_load(self, index: int) -> Tensor:
        return self.tensors[index]


def move_tensor(tensor: Tensor, file: MemoryFile, file_index: int) -> TensorRecord:
    """Appends a tensor to a file, and frees its own memory, so that no second model arises."""
    file.stream.write(bytes(ALIGNMENT - file.stream.tell() % ALIGNMENT))
    record = TensorRecord(
        file=file_index,
        offset=file.stream.tell(),
        shape=tensor.shape,
        dtype=tensor.dtype,
        is_parameter=isinstance(tensor, nn.Parameter),
        requires_grad=tensor.requires_grad,
        attributes=vars(tensor),
    )
    if tensor.numel():
        file.stream.write(tensor.detach().contiguous().view(-1).view(torch.uint8).numpy().data)
    if tensor.nbytes >= MIN_FREED_BYTES:
        tensor.data = tensor.new_empty(0)
        return_freed_memory()
    return record


def map_object(shared: SharedObject) -> object:
    """Returns a new copy of a shared object, whose tensors are mapped copy-on-write.

    Raises:
        OSError: this process cannot open the files.
    """
    pickled, records = pickle.loads(shared.description.locate().read_bytes())
    paths = [address.locate() for address in shared.files]
    storages = [
        torch.UntypedStorage.from_file(str(path), shared=False, nbytes=path.stat().st_size)
        for path in paths
    ]
    tensors = [map_tensor(record, storages[record.file]) for record in records]
    return TensorUnpickler(pickled, tensors).load()


def map_tensor(record: TensorRecord, storage: torch.UntypedStorage) -> Tensor:
    # Each tensor gets a storage of its own, or a copy of the tensor would include the whole file.
    end = record.offset + record.shape.numel() * record.dtype.itemsize
    tensor = torch.empty(0, dtype=record.dtype, device="cpu")
    tensor.set_(storage[record.offset : end], 0, record.shape)  # type: ignore[call-overload]
    if record.is_parameter:
        tensor = nn.Parameter(tensor, record.requires_grad)
    vars(tensor).update(record.attributes)
    return tensor


# The loader that the models of a run use

current_loader: ContextVar[SharedLoader | None] = ContextVar("current_loader", default=None)


@contextmanager
def loading_with(loader: SharedLoader | None) -> Iterator[None]:
    """Makes `load_shared` use the loader inside the context."""
    token = current_loader.set(loader)
    try:
        yield
    finally:
        current_loader.reset(token)


def load_shared[T](name: str, read: Callable[[], T]) -> T:
    """Calls `SharedLoader.load` inside of `loading_with`, and otherwise `read`."""
    loader = current_loader.get()
    return read() if loader is None else loader.load(name, read)


def load_once[T](read: Callable[[], T]) -> T:
    """Returns the result of `read`, with one copy on each machine. All ranks must call it."""
    loader = SharedLoader()
    try:
        loaded = loader.load("once", read)
        loader.finish()
    finally:
        loader.close()
    return loaded
