"""`rlzoo report --watch` serves a run only at the address that it prints."""

import re
from contextlib import closing
from http.client import HTTPConnection
from http.server import ThreadingHTTPServer
from threading import Thread
from urllib.parse import urlsplit

import pytest

from rlzoo.evaluation.report import __main__ as command
from tests.evaluation.report.generated import write_run

pytestmark = pytest.mark.slow


def get(port, path, host):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path, headers={"Host": host})
        reply = connection.getresponse()
        return reply.status, reply.read()


@pytest.fixture
def watch(monkeypatch, capsys):
    """Returns a function that starts the command's server in a thread, and returns its URL."""
    servers = []
    serve_forever = ThreadingHTTPServer.serve_forever

    def serve_in_thread(server):
        servers.append(server)
        Thread(target=serve_forever, args=[server, 0.02], daemon=True).start()

    def start(run):
        command.main([str(run), "--watch", "--port", "0"])
        return urlsplit(re.search(r"http://\S+", capsys.readouterr().out)[0])

    monkeypatch.setattr(ThreadingHTTPServer, "serve_forever", serve_in_thread)
    yield start
    for server in servers:
        server.shutdown()
        server.server_close()


def test_only_the_printed_token_opens_the_report(watch, tmp_path):
    run = write_run(tmp_path / "run", 0, [0.2, 0.4])
    url, other = watch(run), watch(run)
    # Through an SSH tunnel, the browser names another host and port.
    for host in (url.netloc, "localhost:9000"):
        status, page = get(url.port, f"/?{url.query}", host)
        assert status == 200 and len(page) > 20_000
    status, stamp = get(url.port, f"/stamp?{url.query}", url.netloc)
    assert status == 200 and len(stamp) < 200
    for path in ("/", "/stamp", "/?token=", "/?token=%C3%A9", f"/?{other.query}"):
        status, page = get(url.port, path, url.netloc)
        assert status == 403 and len(page) < 200
    assert url.query.partition("=")[2] not in (run / "report.html").read_text()
