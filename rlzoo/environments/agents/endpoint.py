"""The HTTP endpoint that agents call. It checks each request and routes it by its API key.

Every running episode has its own key.
"""

import asyncio
import re
import secrets
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from typing import NamedTuple

from aiohttp import web

from rlzoo.environments.agents.chat_api import (
    ApiError,
    ChatRequest,
    HttpReply,
    RewardRequest,
    models_reply,
)
from rlzoo.utils.event_loops import LoopThread
from rlzoo.utils.open_files import allow_open_files

# Listens only on the loopback address, so that no other machine can call the policy.
HOST = "127.0.0.1"
MAX_BODY_BYTES = 16 * 2**20  # about four million tokens
BACKLOG = 4096  # the number of connections that may wait to be accepted
# The limit on open files is raised to this, as far as the system allows. Each connection of an
# agent framework takes two files, and Linux allows only 1,024 by default.
MIN_OPEN_FILES = 2**16
PROCESSING = b"HTTP/1.1 102 Processing\r\n\r\n"
REQUESTS: dict[str, type[ChatRequest | RewardRequest]] = {
    "/v1/chat/completions": ChatRequest,
    "/v1/rewards": RewardRequest,
}
# The headers in which the clients of OpenAI, Anthropic and Azure send their API key. A proxy that
# has one API key for all episodes, as verifiers does, can send the episode's key as its session id.
KEY_HEADERS = ("authorization", "x-api-key", "api-key", "x-session-id")
# Maps the last part of a URL path to the name of an unsupported API, for use in error messages.
OTHER_APIS = {
    "responses": "OpenAI's Responses API",
    "messages": "Anthropic's Messages API",
}


class Received(NamedTuple):
    """An HTTP request from an agent that has not been answered yet."""

    # The parsed request, or the ApiError for an invalid one. The error is passed on so that the
    # episode can count refused requests.
    request: ChatRequest | RewardRequest | ApiError
    reply: Future[HttpReply]  # The future is cancelled if the client stops waiting.
    is_retry: bool  # whether the client says that it has sent the request before


class Endpoint:
    """An HTTP server for the episodes of one process, on a free port and in its own thread."""

    def __init__(self) -> None:
        allow_open_files(MIN_OPEN_FILES)
        # Maps each API key to the function that receives the requests of its episode.
        self.receivers: dict[str, Callable[[Received], None]] = {}
        self.loop = LoopThread("rlzoo-endpoint")
        self.runner = self.loop.submit(self._listen()).result()
        self.base_url = f"http://{HOST}:{self.runner.addresses[0][1]}/v1"

    def new_key(self, receive: Callable[[Received], None]) -> str:
        """Creates an API key whose requests are passed to `receive` until the key is revoked.

        `receive` may be called in any thread.
        """
        key = f"sk-rlzoo-{secrets.token_hex(16)}"
        self.receivers[key] = receive
        return key

    def revoke(self, key: str) -> None:
        self.receivers.pop(key, None)

    def close(self) -> None:
        self.receivers.clear()
        self.loop.submit(self.runner.cleanup()).result()
        self.loop.close()
        self.loop.thread.join()

    def handle(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | None
    ) -> Future[HttpReply]:
        """Handles a request, and returns a future for its reply.

        The request comes from the HTTP server, or directly from a client in this process.

        Args:
            body: the request's body, or None if it was not read.
        """
        reply: Future[HttpReply] = Future()
        path = re.sub("/+", "/", path).rstrip("/")
        receive = self._receiver(headers)
        if receive is None:
            reply.set_result(invalid_key().reply())
        elif (method, path) == ("GET", "/v1/models"):
            reply.set_result(models_reply())
        else:
            # OpenAI's clients count their retries in this header.
            is_retry = headers.get("x-stainless-retry-count", "0") != "0"
            receive(Received(read_request(method, path, body), reply, is_retry))
        return reply

    def _receiver(self, headers: Mapping[str, str]) -> Callable[[Received], None] | None:
        keys = (headers.get(name, "").rpartition(" ")[2] for name in KEY_HEADERS)
        return next(filter(None, map(self.receivers.get, keys)), None)

    async def _listen(self) -> web.AppRunner:
        application = web.Application(client_max_size=MAX_BODY_BYTES + 1)
        application.router.add_route("*", "/{path:.*}", self._serve)
        runner = web.AppRunner(
            application, access_log=None, handler_cancellation=True, shutdown_timeout=1.0
        )
        await runner.setup()
        await web.TCPSite(runner, HOST, 0, backlog=BACKLOG).start()
        return runner

    async def _serve(self, request: web.Request) -> web.Response:
        body = None
        # The body is read only if the request has a valid API key.
        if self._receiver(request.headers) is not None:
            with suppress(web.HTTPRequestEntityTooLarge):
                body = await request.read()
        future = self.handle(request.method, request.path, request.headers, body)
        reply = await wait_for_reply(request, asyncio.wrap_future(future))
        return web.Response(status=reply.status, body=reply.body, content_type=reply.content_type)


def read_request(
    method: str, path: str, body: bytes | None
) -> ChatRequest | RewardRequest | ApiError:
    """Parses a request, or returns the ApiError that says why it is refused."""
    if body is None or len(body) > MAX_BODY_BYTES:
        return ApiError(
            f"The request has more than {MAX_BODY_BYTES // 2**20} MiB. Send shorter messages.",
            code="request_too_large",
            status=413,
        )
    if method != "POST" or path not in REQUESTS:
        return unknown_url(method, path)
    try:
        return REQUESTS[path].parse(body)
    except ApiError as error:
        return error


def unknown_url(method: str, path: str) -> ApiError:
    asked = OTHER_APIS.get(path.rpartition("/")[2], f"{method} {path}")
    return ApiError(
        f"rlzoo does not serve {asked}. Call client.chat.completions (POST /v1/chat/completions);"
        " in a framework, choose OpenAI's chat completions, such as DSPy's model_type 'chat'.",
        code="unknown_url",
        status=404,
    )


async def wait_for_reply(request: web.Request, reply: asyncio.Future[HttpReply]) -> HttpReply:
    """Waits for a reply, and sends interim responses so that the client does not time out.

    Timeouts would drop the episodes with the longest answers. OpenAI's Python client states its
    timeout in a header. Clients without that header get no interim response, since they may not
    understand it.
    """
    try:
        interval = max(float(request.headers["x-stainless-read-timeout"]) / 3, 0.01)
    except KeyError, ValueError:
        return await reply
    try:
        while True:
            await asyncio.wait([reply], timeout=interval)
            if reply.done():
                return reply.result()
            if request.transport is not None:
                request.transport.write(PROCESSING)
    finally:
        # If the client has disconnected, cancelling the future tells the episode so. It has no
        # effect on a finished reply.
        reply.cancel()


def invalid_key() -> ApiError:
    return ApiError(
        "The API key belongs to no running episode. Each episode has its own: take client.api_key"
        " each time the agent is called, and keep no client from an earlier episode.",
        code="invalid_api_key",
        status=401,
    )
