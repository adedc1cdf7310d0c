"""The HTTP endpoint of agents. It checks requests, and hands each to the episode of its key."""

import asyncio
import secrets
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import NamedTuple

from aiohttp import web

from rlzoo.agents.chat_api import ApiError, ChatRequest, HttpReply, RewardRequest, models_reply

HOST = "127.0.0.1"  # loopback: no other machine can call the policy
MAX_BODY_BYTES = 16 * 2**20  # about four million tokens
BACKLOG = 4096  # connections that may wait to be accepted
REQUESTS: dict[str, type[ChatRequest | RewardRequest]] = {
    "/v1/chat/completions": ChatRequest,
    "/v1/rewards": RewardRequest,
}


class Received(NamedTuple):
    """A request that waits for its reply."""

    request: ChatRequest | RewardRequest
    reply: Future[HttpReply]  # is cancelled if the client stops waiting
    is_retry: bool  # whether the client says that it has sent the request before


class Endpoint:
    """Serves the episodes of one process, on a free port and in a thread of its own."""

    def __init__(self) -> None:
        self.receivers: dict[str, Callable[[Received], None]] = {}  # by key
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(
            target=self.loop.run_forever, name="rlzoo-endpoint", daemon=True
        )
        self.thread.start()
        self.runner = asyncio.run_coroutine_threadsafe(self._listen(), self.loop).result()
        self.base_url = f"http://{HOST}:{self.runner.addresses[0][1]}/v1"

    def new_key(self, receive: Callable[[Received], None]) -> str:
        """A key whose requests are passed to `receive`, in any thread, until it is revoked."""
        key = f"sk-rlzoo-{secrets.token_hex(16)}"
        self.receivers[key] = receive
        return key

    def revoke(self, key: str) -> None:
        self.receivers.pop(key, None)

    def close(self) -> None:
        self.receivers.clear()
        asyncio.run_coroutine_threadsafe(self.runner.cleanup(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    def handle(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes
    ) -> Future[HttpReply]:
        """The reply to a request, from the server or from a client in this process."""
        reply: Future[HttpReply] = Future()
        path = path.rstrip("/")
        try:
            receive = self._receiver(headers)
            if len(body) > MAX_BODY_BYTES:
                raise too_large()
            if (method, path) == ("GET", "/v1/models"):
                reply.set_result(models_reply())
            elif method == "POST" and path in REQUESTS:
                is_retry = headers.get("x-stainless-retry-count", "0") != "0"  # of OpenAI's clients
                receive(Received(REQUESTS[path].parse(body), reply, is_retry))
            else:
                raise ApiError(
                    f"rlzoo does not serve {method} {path}. Call POST /v1/chat/completions; in a"
                    " framework, choose its model class for chat completions.",
                    code="unknown_url",
                    status=404,
                )
        except ApiError as error:
            reply.set_result(error.reply())
        return reply

    def _receiver(self, headers: Mapping[str, str]) -> Callable[[Received], None]:
        key = headers.get("authorization", "").rpartition(" ")[2]
        receive = self.receivers.get(key)
        if receive is None:
            raise invalid_key()
        return receive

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
        try:
            self._receiver(request.headers)  # before a stranger's body is read
            body = await request.read()
            future = self.handle(request.method, request.path, request.headers, body)
            reply = await asyncio.wrap_future(future)
        except web.HTTPRequestEntityTooLarge:
            reply = too_large().reply()
        except ApiError as error:
            reply = error.reply()
        return web.Response(status=reply.status, body=reply.body, content_type=reply.content_type)


def invalid_key() -> ApiError:
    return ApiError(
        "The API key belongs to no running episode. Each episode has its own: take client.api_key"
        " each time the agent is called, and keep no client from an earlier episode.",
        code="invalid_api_key",
        status=401,
    )


def too_large() -> ApiError:
    return ApiError(
        f"The request has more than {MAX_BODY_BYTES // 2**20} MiB. Send shorter messages.",
        code="request_too_large",
        status=413,
    )
