"""A stand-in for a vLLM server that keeps up with a GPU, since all its tokens are equally likely.

As a script, it takes vLLM's arguments. It imports neither PyTorch nor rlzoo.
"""

import argparse
import asyncio
import json
import math
import os
import random
import resource
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from aiohttp import web

MAX_PRIORITY = 2**31 - 1  # of vLLM 0.36


class MockServer:
    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.worker = json.loads(Path(options.model, "config.json").read_text())
        self.worker |= {"weights_id": "", "dtype": options.dtype, "max_model_len": 2**20}
        self.worker |= {"logprobs_mode": "processed_logprobs", "num_tokens": 0}
        self.worker |= {"head_dtype": options.dtype, "unset": []}
        self.logprob = {"logprob": -math.log(self.worker["vocab_size"])}
        self.token_json = json.dumps(self.logprob | {"token": "token_id:1", "top_logprobs": []})
        self.num_requests = 0
        self.is_full = asyncio.Event()
        self.due = 0.0  # when the latest event is to be sent

    async def answer(self, request: web.Request) -> web.StreamResponse:
        key = os.environ.get("VLLM_API_KEY")
        if key and request.headers.get("Authorization") != f"Bearer {key}":
            raise web.HTTPUnauthorized
        body = await request.json() if request.can_read_body else {}
        if abs(body.get("priority", 0)) > MAX_PRIORITY:
            raise web.HTTPBadRequest(text="The priority is too large.")
        if body.get("stream"):
            return await self.stream(request, body["sampling_params"])
        if "token_ids" in body:
            scores = [{token: self.logprob} for token in body["token_ids"]]
            return web.json_response({"prompt_logprobs": scores})
        if body.get("method") == "rlzoo_load":
            file, _, weights_id = body["args"]
            self.worker |= {"weights_id": weights_id, "sync_bytes": os.path.getsize(file)}
        about = {"version": "0.36.0", "vllm_config": {"weight_transfer_config": None}}
        results = {"results": [self.worker], "success": True, "world_size": 1}
        return web.json_response(about | results)

    async def stream(self, request: web.Request, params: dict[str, Any]) -> web.StreamResponse:
        self.num_requests += 1
        if self.num_requests >= self.options.hold:
            self.is_full.set()
        await self.is_full.wait()
        rng = random.Random(params["seed"])
        response = web.StreamResponse()
        num_left = params["max_tokens"]
        with suppress(ConnectionError):  # the client has aborted it
            await response.prepare(request)
            while num_left:
                size = min(num_left, params.get("stream_interval", 1))
                num_left -= size
                self.due = max(self.due, time.monotonic()) + size / self.options.rate
                await asyncio.sleep(self.due - time.monotonic())
                token_ids = rng.choices(range(self.worker["vocab_size"]), k=size)
                await response.write(self.event(token_ids, None if num_left else "length"))
                self.worker["num_tokens"] += size
        return response

    def event(self, token_ids: list[int], finish_reason: str | None) -> bytes:
        choice = {"token_ids": token_ids, "finish_reason": finish_reason}
        text = json.dumps({"choices": [choice | {"logprobs": {"content": []}}]})
        content = ",".join([self.token_json] * len(token_ids))  # faster than encoding each
        return f"data: {text.replace('[]', f'[{content}]')}\n\n".encode()


@contextmanager
def mock_servers(count: int, model: Path, *arguments: str) -> Iterator[list[str]]:
    """Yields the addresses of servers that listen, each in a process of its own."""
    addresses = []
    with ExitStack() as at_end:
        for _ in range(count):
            with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener:
                addresses.append(f"http://127.0.0.1:{listener.getsockname()[1]}")
                own = [f"--model={model}", f"--socket={listener.fileno()}", *arguments]
                command = [sys.executable, __file__, *own]
                process = subprocess.Popen(command, pass_fds=[listener.fileno()])
            at_end.callback(process.wait)
            at_end.callback(process.kill)
        yield addresses


def main() -> None:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--model")
    parser.add_argument("--port", type=int)
    parser.add_argument("--socket", type=int, help="a file descriptor, in place of the port")
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--rate", type=float, default=math.inf, help="tokens a second")
    parser.add_argument("--hold", type=int, default=0, help="requests before the first token")
    options, _ = parser.parse_known_args()
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", MockServer(options).answer)
    if options.socket is None:
        listener = socket.create_server(("127.0.0.1", options.port))
    else:
        listener = socket.socket(fileno=options.socket)
    web.run_app(app, sock=listener, backlog=4096, print=None)


if __name__ == "__main__":
    main()
