"""Who may ask a replica for what, who sends it a key, and who can read weights on their way."""

import asyncio
import contextlib
import os
import stat
from collections import Counter
from pathlib import Path

import pytest

from rlzoo.engines.base import ServerError
from rlzoo.engines.servers.command import serve_command
from rlzoo.engines.servers.guard import RequireKey
from rlzoo.engines.servers.http import Replicas
from rlzoo.engines.servers.scoring import ScoringServer
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.servers.weight_transfer import sync_client
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.conf_folder import conf_dir
from tests.engines.servers.recording_server import LENGTHS, recorder

KEY = "a key that nobody guesses"


def make(addresses: list[str], folder: Path, **options: object) -> VLLMServerEngine:
    return VLLMServerEngine(
        str(TINY), [0], addresses=addresses, folder=str(folder), **LENGTHS | options
    )


def test_few_responses_are_drawn_by_all_replicas():
    asked = Counter()

    class CountingReplicas(Replicas):
        @contextlib.asynccontextmanager
        async def session(self):
            yield None

        async def request(self, session, url, *_):
            asked[url] += 1
            await asyncio.sleep(0)
            return {}

    replicas = CountingReplicas([f"http://gpu{i}" for i in range(4)], 600, None, "")
    replicas.alive = list(replicas.addresses)

    answered = []
    add = lambda index, answer: answered.append(index)  # noqa: E731
    replicas.post_all("/generate", [{}] * 32, 128, add)
    assert sorted(answered) == list(range(32))
    assert [*asked.values()] == [8] * 4


# --- the server's side ----------------------------------------------------------------------------


def status(path: str, client: str | None, authorization: str | None) -> int:
    """What a guarded server answers: 200 from the application, 401 from the guard."""
    told = []

    async def app(scope: dict, receive: object, send: object) -> None:
        told.append(200)

    async def send(message: dict) -> None:
        told.append(message.get("status"))

    headers = [(b"authorization", authorization.encode())] if authorization else []
    scope = {"type": "http", "path": path, "headers": headers}
    scope["client"] = (client, 4711) if client else None
    asyncio.run(RequireKey(app)(scope, None, send))
    return told[0]


@pytest.mark.parametrize(
    "path", ["/collective_rpc", "/update_weights", "/inference/v1/generate", "/"]
)
def test_a_key_guards_every_path(path, monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    assert status(path, "10.0.0.9", f"Bearer {KEY}") == 200
    for wrong in (None, f"Bearer {KEY}x", KEY, "Bearer "):
        assert status(path, "127.0.0.1", wrong) == 401
    assert status("/health", "10.0.0.9", None) == 200


@pytest.mark.parametrize("variable", [None, ""])
def test_without_a_key_this_machine_alone_is_answered(variable, monkeypatch):
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    if variable is not None:
        monkeypatch.setenv("VLLM_API_KEY", variable)
    for client, expected in {"127.0.0.1": 200, "::1": 200, "10.0.0.9": 401, None: 200}.items():
        assert status("/collective_rpc", client, None) == expected


def test_replicas_listen_on_this_machine_behind_the_guard():
    command = serve_command("tiny", 8000, 128)
    assert command[command.index("--host") + 1] == "127.0.0.1"
    assert command[command.index("--middleware") + 1] == "rlzoo.engines.servers.guard.RequireKey"


# --- the trainer's side ---------------------------------------------------------------------------


def answer(path: str, body: dict | None) -> tuple[int, object]:
    return 200, {"results": [{"version": 5, "unset": []}], "success": True}


@pytest.mark.vllm
def test_the_key_goes_with_every_request_and_is_written_nowhere(tmp_path, monkeypatch):
    monkeypatch.setenv("MY_KEY", KEY)
    with recorder(answer) as server:
        engine = make([server.address], tmp_path, api_key_variable="MY_KEY")
        engine.load_weights(load_policy("tiny").named_parameters(), 5)
        sync_client(server.address, 30.0, KEY).start_weight_update()
        assert server.keys == 3 * [f"Bearer {KEY}"]
        engine.close()
        monkeypatch.delenv("VLLM_API_KEY", raising=False)
        make([server.address], tmp_path).load_weights(load_policy("tiny").named_parameters(), 5)
        assert server.keys[3:] == [None, None]
    assert "api_key:" not in (conf_dir() / "engine" / "vllm_server.yaml").read_text()


@pytest.mark.slow
def test_teacher_gets_only_its_own_key(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    monkeypatch.delenv("RLZOO_TEACHER_API_KEY", raising=False)
    tokenizer = load_tokenizer("tiny")
    for expected in (None, "Bearer other"):
        with recorder(lambda path, body: (401, {"error": "Unauthorized"})) as server:
            with pytest.raises(ServerError, match="status 401.*as RLZOO_TEACHER_API_KEY"):
                ScoringServer(server.address, tokenizer)
            assert set(server.keys) == {expected}
        monkeypatch.setenv("RLZOO_TEACHER_API_KEY", "other")


def test_key_in_place_of_its_variable_is_refused_unprinted(tmp_path):
    with pytest.raises(UserError, match="not the key itself") as error:
        make(["http://127.0.0.1:1"], tmp_path, api_key_variable="sk-123")
    assert "sk-123" not in str(error.value)


@pytest.mark.slow
def test_a_server_that_rejects_the_key_is_named(tmp_path):
    with recorder(lambda path, body: (401, {"error": "Unauthorized"})) as server:
        engine = make([server.address], tmp_path)
        with pytest.raises(ServerError, match=f"{server.address}.*status 401 Unauthorized"):
            engine.load_weights(load_policy("tiny").named_parameters(), 5)


def test_a_replica_that_needs_no_key_is_recognized(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    guarded = recorder(lambda path, body: (401, {"error": "Unauthorized"}))
    with recorder(answer) as opened, guarded as closed:
        monkeypatch.setenv("http_proxy", opened.address)  # rollout servers are reached without one
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        engine = make([opened.address, closed.address], tmp_path)
        assert engine._is_open(opened.address) and not engine._is_open(closed.address)
        assert opened.keys == closed.keys == [None]
    monkeypatch.delenv("VLLM_API_KEY")
    assert not make([opened.address], tmp_path)._is_open(opened.address)  # on loopback


@pytest.mark.slow
def test_all_replicas_are_asked_at_once(tmp_path):
    import threading

    together = threading.Barrier(3)

    def wait(path: str, body: dict | None) -> tuple[int, object]:
        together.wait(timeout=20)
        return answer(path, body)

    with recorder(wait) as one, recorder(wait) as two, recorder(wait) as three:
        engine = make([s.address for s in (one, two, three)], tmp_path)
        engine.load_weights(load_policy("tiny").named_parameters(), 5)
        assert engine.version == 5 and len(engine.replicas.alive) == 3


# --- weights on their way -------------------------------------------------------------------------


@pytest.mark.slow
def test_file_of_weights_is_private(tmp_path):
    seen = []

    def look(path: str, body: dict | None) -> tuple[int, object]:
        if body:
            file = Path(body["args"][0])
            modes = [stat.S_IMODE(p.stat().st_mode) for p in (file.parent, file)]
            seen.append((file, modes))
        return answer(path, body)

    umask = os.umask(0)
    try:
        with recorder(look) as server:
            for _ in range(2):
                engine = make([server.address], tmp_path)
                engine.load_weights(load_policy("tiny").named_parameters(), 5)
                assert not seen[-1][0].exists()  # gone as soon as all have read it
                engine.close()
    finally:
        os.umask(umask)
    (one, modes), (two, again) = seen
    assert modes[0] == again[0] == 0o700 and one.parent != two.parent
    assert modes[1] & 0o077 == 0
    assert not list(tmp_path.iterdir())
