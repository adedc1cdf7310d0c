"""Access control of a `vllm serve` process: `--middleware rlzoo.engines.servers.guard.RequireKey`.

vLLM's own key protects `/v1` and `/inference`, but not `/collective_rpc` and other paths of its dev
mode, which load weights and call any method of a worker.
"""

import hmac
import ipaddress
import json
import os
from collections.abc import Awaitable, Callable
from typing import Any

# These paths need no key, so that load balancers can call them.
PUBLIC_PATHS = ("/health",)
Scope = dict[str, Any]


class RequireKey:
    """ASGI middleware that accepts only requests with VLLM_API_KEY as their bearer token.

    If that variable is not set, it accepts only requests from this machine.
    """

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app
        self.key = os.environ.get("VLLM_API_KEY") or None

    async def __call__(self, scope: Scope, receive: Any, send: Any) -> None:
        guarded = scope["type"] in ("http", "websocket") and scope["path"] not in PUBLIC_PATHS
        if not guarded or self.admits(scope):
            await self.app(scope, receive, send)
            return
        if scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1008})
            return
        error = "Unauthorized" if self.key else "Only from this machine: VLLM_API_KEY is not set."
        headers = [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": 401, "headers": headers})
        await send({"type": "http.response.body", "body": json.dumps({"error": error}).encode()})

    def admits(self, scope: Scope) -> bool:
        if self.key is None:
            client = scope.get("client")  # The client is None for a Unix socket.
            return client is None or ipaddress.ip_address(client[0]).is_loopback
        sent = dict(scope["headers"]).get(b"authorization", b"")
        return hmac.compare_digest(sent, b"Bearer " + self.key.encode())
