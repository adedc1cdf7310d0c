"""A server that records its requests, and the answers of an imitated replica."""

import json
import threading
from collections.abc import Callable
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy

LENGTHS = {"max_prompt_tokens": 64, "max_response_tokens": 64}
UNAVAILABLE = (503, {"error": "overloaded"})


def accept(path: str, body: dict | None) -> tuple[int, object]:
    return 200, {}


@contextmanager
def recorder(answer: Callable[[str, dict | None], tuple[int, object]] = accept):
    """A server that keeps path, body and key of every request, and answers what `answer` says."""
    heard, keys = [], []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            length = int(self.headers.get("Content-Length", 0))
            body = json.loads(self.rfile.read(length)) if length else None
            heard.append((self.path, body))
            keys.append(self.headers.get("Authorization"))
            status, content = answer(self.path, body)
            data = json.dumps(content).encode()
            if status == 200 and body and body.get("stream"):
                data = b"data: " + data + b"\n\n"
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            with suppress(ConnectionError):  # the client has given up
                self.end_headers()
                self.wfile.write(data)

        do_GET = do_POST

        def log_message(self, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
    try:
        address = f"http://127.0.0.1:{server.server_port}"
        yield SimpleNamespace(address=address, heard=heard, keys=keys)
    finally:
        server.shutdown()
        server.server_close()


class Server:
    """Answers as a replica does. Its responses are its own number, again and again."""

    def __init__(self, number: int) -> None:
        self.number, self.weights_id, self.num_generated = number, "", 0
        self.failures = 0  # requests that are still to fail
        self.unavailable = False
        self.special: Callable[[int], object] = lambda seed: None  # another answer for a seed

    def answer(self, path: str, body: dict | None) -> tuple[int, object]:
        if self.unavailable or self.failures > 0:
            self.failures -= 1
            return UNAVAILABLE
        if path == "/inference/v1/generate":
            self.num_generated += 1
            logprobs = {"content": [{"logprob": -1.0}] * 2}
            tokens = [self.number, self.number]
            choice = {"finish_reason": "stop", "token_ids": tokens, "logprobs": logprobs}
            special = self.special(body["sampling_params"]["seed"])
            return 200, special or {"choices": [choice]}
        if path == "/collective_rpc" and body["method"] == "rlzoo_load":
            self.weights_id = body["args"][2]
            result = {"version": body["args"][1], "weights_id": self.weights_id, "unset": []}
            return 200, {"results": [result]}
        return 200, {"results": [{"weights_id": self.weights_id}], "success": True}


def synced(addresses: list[str], folder: Path, **options: object) -> VLLMServerEngine:
    """An engine whose replicas hold its weights."""
    engine = VLLMServerEngine(
        str(TINY), [0], addresses=addresses, folder=str(folder), concurrency=2, **LENGTHS | options
    )
    engine.load_weights(load_policy("tiny").named_parameters(), 0)
    return engine
