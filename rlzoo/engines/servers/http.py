"""Parallel HTTP requests to the replicas of a vLLM server, with retries."""

import asyncio
import contextlib
import errno
import heapq
import json
import logging
import os
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from queue import SimpleQueue
from typing import Any

import aiohttp
import psutil

from rlzoo.engines.base import ServerError
from rlzoo.errors import UserError
from rlzoo.utils.event_loops import LoopThread
from rlzoo.utils.open_files import allow_open_files
from rlzoo.utils.outages import TEMPORARY_STATUSES
from rlzoo.utils.retries import HttpRetry
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger(__name__)

# An async function that sends a request to one server: (HTTP session, server address) -> result.
ReplicaRequest = Callable[[Any, str], Awaitable[Any]]
# The body of an HTTP response: its text, or a JSON object that is already parsed.
Content = str | dict[str, Any]
Receive = Callable[[aiohttp.ClientResponse], Awaitable[Content]]
# A callback that takes a function and runs it in the caller's thread, not in the event loop's
# thread; see `run`.
CallHere = Callable[[Callable[[], object]], None]
# The time between two checks for new requests to send to the servers.
POLL_SECONDS = 0.005
# After a poll finds no new request to send, the next poll waits this longer time, since each poll
# takes the GIL from training.
IDLE_POLL_SECONDS = 0.025
# A request is retried up to this many times on one replica before another replica gets it.
NUM_RETRIES = 4
# A request fails if its server answers /health but sends no token or result for `MAX_TIMEOUTS *
# Replicas.timeout` seconds.
MAX_TIMEOUTS = 6
# The time between two polls of a server that is starting.
START_SECONDS = 0.5
# A proxy answers with these statuses while the server behind it is starting. `Replicas.status` also
# returns 504 if there is no answer at all.
STARTING_STATUSES = (502, 503, 504)
# While waiting for a server's answer, the client checks at this interval that the server's port is
# still open.
LISTENING_SECONDS = 30.0
# The number of file descriptors that are reserved for files other than HTTP connections.
SPARE_FILES = 256
# The timeout in seconds for a server's /health check. A server that has failed earlier is used
# again only if it answers within this time.
RETURN_TIMEOUT = 10.0
# The body of a `/collective_rpc` request that calls `SyncWorker.rlzoo_describe`.
DESCRIBE = {"method": "rlzoo_describe", "args": list[Any]()}
RESUME = (
    "Resume training with ckpt_path=auto, or resume an evaluation by rerunning the same command."
)


async def receive_text(answer: aiohttp.ClientResponse) -> str:
    return await answer.text(errors="replace")


class ReplicaError(Exception):
    """Raised when a replica (one vLLM server) gives no usable answer.

    Args:
        retry: whether another attempt may succeed.
    """

    def __init__(self, message: str, retry: bool = False) -> None:
        super().__init__(message)
        self.retry = retry


@dataclass
class Replicas:
    """The HTTP client for a run's vLLM servers, each of which is a replica of the same model."""

    addresses: Sequence[str]  # URLs such as http://localhost:8000; http:// may be omitted
    # A replica has failed if it is silent for this many seconds and does not answer /health either.
    timeout: float
    key: str | None = field(repr=False)  # the API key sent with every request, if there is one
    # The command that error messages suggest if no replica answers. It is None if the run starts
    # the servers itself.
    start_command: str | None
    setting: str = "engine.addresses"  # the name of the setting that lists the addresses
    # The environment variable that error messages suggest if a replica rejects the key.
    key_variable: str = "VLLM_API_KEY"
    alive: list[str] = field(default_factory=list, init=False)
    # Maps a replica's address to its last error. The entry is removed when the replica answers in
    # `call_all`.
    errors: dict[str, str] = field(default_factory=dict, init=False)
    # The time at which each replica last sent a token or a result.
    progress_at: dict[str, float] = field(default_factory=dict, init=False)
    num_retries: int = field(default=0, init=False)  # how often `request` has repeated a request
    # Returns why the process of the replica at an address has ended. It is set only for servers
    # that this process started.
    why_ended: Callable[[str], str | None] | None = None

    def __post_init__(self) -> None:
        self.warn_once = WarnOnce(log)
        urls = (address if "://" in address else f"http://{address}" for address in self.addresses)
        self.addresses = list(dict.fromkeys(url.rstrip("/").removesuffix("/v1") for url in urls))

    @property
    def name(self) -> str:
        """The setting that selects the servers, for messages, such as `engine.servers=2`."""
        if self.start_command is None:
            return f"engine.servers={len(self.addresses)}"
        return f"{self.setting}={self.addresses}"

    def starting(self, addresses: Sequence[str]) -> list[str]:
        """Returns the addresses whose servers do not answer yet.

        A server that refuses the request has answered, since waiting would not change the refusal.
        """
        statuses = self._gather(lambda session, x: self.status(session, f"{x}/health"), addresses)
        return [address for address in addresses if statuses[address] in STARTING_STATUSES]

    def wait_for_start(self, check: Callable[[], None] = lambda: None) -> Sequence[str]:
        """Waits up to `timeout` for all replicas to start; returns those that still have not.

        Args:
            check: called while waiting. It raises an error if further waiting is pointless.
        """
        deadline = time.monotonic() + self.timeout
        waiting = self.addresses
        while (waiting := self.starting(waiting)) and time.monotonic() < deadline:
            time.sleep(START_SECONDS)
            check()
        return waiting

    def find_alive(self) -> None:
        """Rebuilds the list of live replicas, and gives failed replicas another chance.

        A failed replica has RETURN_TIMEOUT seconds to answer.
        """
        statuses = self.statuses(list(self.errors))
        self.alive = [address for address in self.addresses if statuses.get(address, 200) == 200]

    def statuses(self, addresses: Sequence[str]) -> dict[str, int]:
        """Calls `rlzoo_describe` on each replica, and returns the HTTP status by address."""

        def test(session: Any, address: str) -> Awaitable[int]:
            return self.status(session, f"{address}/collective_rpc", DESCRIBE)

        return self._gather(test, addresses)

    def call_all(self, call: ReplicaRequest) -> dict[str, Any]:
        """Runs `call(session, address)` for all live replicas; returns results by address.

        A replica that fails is removed, and has no result.

        Raises:
            ServerError: no replica answers.
        """
        results = self._gather(partial(self._while_listening, call), list(self.alive))
        for address, result in list(results.items()):
            if isinstance(result, ReplicaError):
                self.remove(address, result)
                del results[address]
            elif isinstance(result, BaseException):
                raise result
            elif address in self.alive:
                # Another request may have marked this server as failed meanwhile. So its last error
                # is cleared only if the server is still listed as alive.
                self.errors.pop(address, None)
        if not results:
            fix = f"Start one with: {self.start_command}" if self.start_command else RESUME
            if "status 401" in self.reasons():
                fix = f"Export the servers' API key for this command too, as {self.key_variable}."
            raise ServerError(f"No server in {self.name} is responding ({self.reasons()}). {fix}")
        return results

    async def _while_listening(self, call: ReplicaRequest, session: Any, address: str) -> Any:
        """Awaits a call to a replica, but raises a ReplicaError if the replica closes its port.

        vLLM closes the port when its engine has died. It then waits for open calls, which wait for
        the dead engine, so they would never return.
        """
        request = asyncio.ensure_future(call(session, address))
        try:
            while not (await asyncio.wait({request}, timeout=LISTENING_SECONDS))[0]:
                if await self._refuses_connections(session, address) and not request.done():
                    raise ReplicaError("it stopped listening during a request; see its log")
            return request.result()
        finally:
            request.cancel()

    async def _refuses_connections(self, session: Any, address: str) -> bool:
        try:
            await asyncio.wait_for(self._send(session, f"{address}/health", None), RETURN_TIMEOUT)
        except (ReplicaError, TimeoutError) as error:
            return getattr(error.__cause__, "errno", None) == errno.ECONNREFUSED
        return False

    def _gather(self, call: ReplicaRequest, addresses: Sequence[str]) -> dict[str, Any]:
        async def call_addresses(_: CallHere) -> list[Any]:
            async with self.session() as session:
                calls = (call(session, address) for address in addresses)
                return await asyncio.gather(*calls, return_exceptions=True)

        return dict(zip(addresses, run(call_addresses), strict=True)) if addresses else {}

    def post_all(
        self,
        path: str,
        bodies: Sequence[dict[str, Any]],
        concurrency: int,
        on_result: Callable[[int, Any], None] | None = None,
        take_more: Callable[[], Sequence[dict[str, Any]] | None] = lambda: None,
        read: Callable[[int, Any], Any] = lambda index, answer: answer,
        receiver: Callable[[int, str], Receive] = lambda index, address: receive_text,
        is_interrupted: Callable[[], bool] = lambda: False,
        confirm: ReplicaRequest | None = None,
    ) -> list[Any]:
        """Posts all `bodies` to the replicas, and returns the results in the same order.

        A replica with a free slot takes the waiting request whose body has the lowest "priority".
        Among equal priorities, it takes the earliest request.

        Args:
            concurrency: how many requests this rank may have open at each replica.
            on_result: called in the calling thread with the index and result of each request. If it
                is given, the results are not kept, and the returned list is empty.
            take_more: polled for more request bodies until it returns None.
            read: converts a request's index and JSON answer into its result. If it raises an error,
                the answer counts as unusable and the request is repeated.
            receiver: given a request's index and the replica's address, returns the function that
                reads an HTTP response with status 200. If that function returns before the end of
                the response, the connection is closed.
            is_interrupted: called once `take_more` has returned None. If it returns True, all
                connections are closed, and the unfinished requests get no result.
            confirm: returns whether the result that a replica has just given is valid. If not, it
                removes the replica, and another replica gets the request.

        Raises:
            ServerError: no replica finishes a request.
        """
        results: dict[int, Any] = {}
        report = on_result or results.__setitem__

        async def post(call_here: CallHere) -> None:
            loop = asyncio.get_running_loop()
            more = asyncio.Queue[Any]()
            free = asyncio.Queue[str]()
            # A heap of (priority, index, body) for the requests that no replica has taken yet.
            waiting: list[tuple[int, int, dict[str, Any]]] = []
            unfinished = set[asyncio.Task[None]]()
            count = 0
            new = bodies
            # The queue of free request slots alternates between the replicas, so that requests are
            # spread evenly over them.
            for address in [a for _ in range(concurrency) for a in self.alive]:
                free.put_nowait(address)

            async def finish_one() -> None:
                address = await self.next_free(free)
                _, index, body = heapq.heappop(waiting)
                request = (index, path, body, partial(read, index), partial(receiver, index))
                ask = partial(self.ask, session, *request)
                source, result = await ask(address)
                free.put_nowait(address)
                while confirm is not None and not await confirm(session, source):
                    source, result = await ask(self.substitute(index))
                call_here(partial(report, index, result))

            async with self.session() as session, asyncio.TaskGroup() as tasks:
                while new is not None:
                    for body in new:
                        heapq.heappush(waiting, (body.get("priority", 0), count, body))
                        task = tasks.create_task(finish_one())
                        unfinished.add(task)
                        task.add_done_callback(unfinished.discard)
                        count += 1
                    await asyncio.sleep(POLL_SECONDS if new else IDLE_POLL_SECONDS)
                    call_here(lambda: loop.call_soon_threadsafe(more.put_nowait, take_more()))
                    new = await more.get()
                if is_interrupted():
                    for task in unfinished:
                        task.cancel()

        if not self.alive:
            raise self.failure()
        concurrency = self.fit_open_files(concurrency)
        run(post)
        return [results[index] for index in range(len(results))]

    async def next_free(self, free: asyncio.Queue[str]) -> str:
        while (address := await free.get()) not in self.alive:
            pass  # Skips a replica that has failed since it was queued.
        return address

    def fit_open_files(self, concurrency: int) -> int:
        """Raises the process's open-file limit to allow `concurrency` requests per replica.

        Returns how many requests per replica fit. This is fewer than `concurrency` if the system
        does not allow a high enough limit.
        """
        others = psutil.Process().num_fds() + SPARE_FILES
        # A slow request opens a second connection to check /health.
        files_per_request = 2 * len(self.alive)
        needed = others + files_per_request * concurrency
        allowed = allow_open_files(needed)
        fitting = max(1, (allowed - others) // files_per_request)
        if fitting < concurrency:
            self.warn_once(
                f"This process can open only {allowed} files, so it sends {fitting} concurrent"
                f" requests to each server instead of {concurrency}. Raise the hard limit (ulimit"
                f" -Hn) to {needed}.",
                kind="files",
            )
        return fitting

    def note_progress(self, address: str) -> None:
        self.progress_at[address] = time.monotonic()

    def silence(self, addresses: Sequence[str], since: float) -> float:
        """Returns the seconds since any of these replicas last sent a token or a result.

        If the time `since` is more recent, the seconds count from it instead.
        """
        return time.monotonic() - max([since, *(self.progress_at.get(x, since) for x in addresses)])

    async def ask(
        self,
        session: Any,
        index: int,
        path: str,
        body: dict[str, Any],
        read: Callable[[Any], Any],
        receiver: Callable[[str], Receive],
        address: str,
    ) -> tuple[str, Any]:
        """Sends a request to the replica at `address`; tries other replicas if it fails there.

        Returns the address of the replica that answered, and the result.
        """
        failed = set[str]()
        began = time.monotonic()
        while True:
            try:
                result = await self.request(session, address + path, body, read, receiver(address))
                self.note_progress(address)
                return address, result
            except ReplicaError as error:
                failed.add(address)
                if not await self.is_healthy(session, address):
                    self.remove(address, error)
                elif address not in self.errors:
                    log.warning(f"{address} did not finish a response ({error}).")
                    self.errors[address] = str(error)
            if self.silence(self.addresses, began) > 2 * MAX_TIMEOUTS * self.timeout:
                raise self.failure()
            address = self.substitute(index, failed)

    def substitute(self, index: int, failed: Collection[str] = ()) -> str:
        """Picks a replica to take over a request; raises a ServerError if none is left."""
        others = [address for address in self.alive if address not in failed]
        if not others:
            raise self.failure()
        return others[index % len(others)]

    def failure(self) -> ServerError:
        return ServerError(
            f"No server in {self.name} could finish a response ({self.reasons()}). Check the"
            f" servers. {RESUME}"
        )

    def remove(self, address: str, error: Exception) -> None:
        if address not in self.alive:
            return
        self.alive.remove(address)
        reason = (self.why_ended(address) if self.why_ended else None) or str(error)
        log.warning(f"{address} stopped responding ({reason}). Replicas left: {len(self.alive)}.")
        self.errors[address] = reason

    def reasons(self) -> str:
        """Returns the distinct reasons why replicas have failed, joined for a message."""
        return "; ".join(dict.fromkeys(self.errors.values())) or "unknown reason"

    def session(self) -> contextlib.AbstractAsyncContextManager[Any]:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=None, connect=10),
        )

    async def request(
        self,
        session: Any,
        url: str,
        body: Any = None,
        read: Callable[[Any], Any] = lambda a: a,
        receive: Receive = receive_text,
    ) -> Any:
        """Calls `request_once`, and retries with growing pauses if an error may be temporary."""
        for pause in (*HttpRetry.up_to(NUM_RETRIES).pauses(), None):
            try:
                return await self.request_once(session, url, body, read, receive)
            except ReplicaError as error:
                if pause is None or not error.retry:
                    raise
                self.num_retries += 1
                await asyncio.sleep(pause)

    async def request_once(
        self, session: Any, url: str, body: Any, read: Callable[[Any], Any], receive: Receive
    ) -> Any:
        """Sends one request, parses the answer as a JSON object, and returns `read(answer)`."""
        request = asyncio.ensure_future(self._send(session, url, body, receive))
        try:
            await self.wait_while_alive(session, self.address_of(url), request)
            status, reason, content = request.result()
        finally:
            request.cancel()
        if status != 200:
            is_temporary = status in TEMPORARY_STATUSES
            raise ReplicaError(f"status {status} {reason}: {content!s:.500}", is_temporary)
        try:
            answer = json.loads(content) if isinstance(content, str) else content
            if not isinstance(answer, dict):
                raise TypeError("no JSON object")
            return read(answer)
        except (LookupError, TypeError, ValueError, RuntimeError) as error:
            raise ReplicaError(
                f"unusable answer {content!r:.200}: {error!r}", retry=True
            ) from error

    async def wait_while_alive(
        self, session: Any, address: str, request: asyncio.Task[Any]
    ) -> None:
        """Waits for a request, and raises a ReplicaError if its replica is silent for too long.

        The timeout counts from the replica's last token or result for any request, since this
        request may be queued behind others.
        """
        began = time.monotonic()
        limit = "engine.timeout=" if self.setting == "engine.addresses" else ""
        limit += f"{self.timeout:g} seconds"
        while True:
            remaining = self.timeout - self.silence([address], began) % self.timeout
            if (await asyncio.wait({request}, timeout=remaining))[0]:
                return
            silence = self.silence([address], began)
            if silence >= self.timeout and not await self.is_healthy(session, address):
                raise ReplicaError(f"no response within {limit}")
            if silence >= MAX_TIMEOUTS * self.timeout:
                raise ReplicaError(
                    f"no response within {MAX_TIMEOUTS} x {limit}, although /health responds"
                )

    def address_of(self, url: str) -> str:
        return next(address for address in self.addresses if url.startswith(f"{address}/"))

    async def is_healthy(self, session: Any, address: str) -> bool:
        """Returns whether a replica answers /health."""
        return await self.status(session, f"{address}/health") < 500

    async def status(self, session: Any, url: str, body: Any = None) -> int:
        """Returns a request's HTTP status, or 504 without an answer within RETURN_TIMEOUT."""
        limit = min(RETURN_TIMEOUT, 5 * self.timeout)
        try:
            return (await asyncio.wait_for(self._send(session, url, body), limit))[0]
        except ReplicaError, TimeoutError:
            return 504

    async def _send(
        self, session: Any, url: str, body: Any, receive: Receive = receive_text
    ) -> tuple[int, str, Content]:
        """Sends a POST, or a GET if `body` is None. Returns the status, reason and content."""
        method = "GET" if body is None else "POST"
        headers = {"Authorization": f"Bearer {self.key}"} if self.key else {}
        try:
            async with session.request(method, url, json=body, headers=headers) as answer:
                content = await (receive if answer.status == 200 else receive_text)(answer)
                return answer.status, answer.reason, content
        except (aiohttp.ClientError, ConnectionError) as error:
            raise ReplicaError(f"{type(error).__name__}: {error}", retry=True) from error


def run(main: Callable[[CallHere], Coroutine[Any, Any, Any]]) -> Any:
    """Runs a coroutine in a background thread, and returns its result.

    Another thread is needed because, in a notebook, this thread already runs an event loop.

    Args:
        main: the coroutine function. Its argument is a function to which it can pass callbacks,
            which are then run in order in the calling thread.
    """
    calls = SimpleQueue[Callable[[], object] | None]()
    result = LoopThread.shared("rlzoo-http").submit(main(calls.put))
    result.add_done_callback(lambda _: calls.put(None))
    try:
        for function in iter(calls.get, None):
            function()
        return result.result()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    finally:
        # Stops the coroutine if an error was raised in this thread.
        result.cancel()


def read_key(variable: str) -> str | None:
    """Reads the servers' API key from an environment variable.

    The key cannot be a setting, because the configuration is written to files.
    """
    key = os.environ.get(variable) or None
    if key is None and variable != "VLLM_API_KEY":
        # The message does not repeat the value, which may be the key itself.
        raise UserError(
            "engine.api_key_variable must be the name of an environment variable that holds the"
            " servers' API key (not the key itself), but no variable with that name is set."
        )
    return key
