"""A server that records its requests."""

import json
import threading
from collections.abc import Callable
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

LENGTHS = {"max_prompt_tokens": 64, "max_response_tokens": 64}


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
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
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
