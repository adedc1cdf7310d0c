"""The helpers of the tests that check something, or that stand between a test and a library."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rlzoo.config.composition import compose_config, hydra_config
from tests.helpers import documented, offline, warm


def test_a_quick_test_is_refused_the_hub_and_fails_for_asking():
    resolver = mock.Mock()
    resolve = offline.guarded(resolver)
    with pytest.raises(AssertionError, match="asked for huggingface.co"), offline.offline():
        with pytest.raises(socket.gaierror):
            resolve("huggingface.co", 443)
        resolve("localhost", 80)
    offline.attempts.clear()  # of this test
    resolver.assert_called_once_with("localhost", 80)


def test_an_undocumented_column_fails_the_session(tmp_path, monkeypatch):
    monkeypatch.delenv(documented.LIST)  # and puts the session's own back
    check = documented.OutputCheck()
    (tmp_path / "metrics.csv").write_text("rollout_step,surprise\n")
    (tmp_path / "notes.txt").touch()
    (tmp_path / "rollouts").mkdir()
    columns = {"reward/short": [0.5], "lr": [0.1]}  # a metric is no column of these files
    pq.write_table(pa.table(columns), tmp_path / "rollouts/step_000000.parquet")
    documented.note_outputs(tmp_path)
    session = SimpleNamespace(exitstatus=pytest.ExitCode.OK)
    check.pytest_sessionfinish(session)
    assert check.undocumented == ["column lr", "file notes.txt", "metric surprise"]
    assert session.exitstatus == pytest.ExitCode.TESTS_FAILED


def test_configurations_of_the_same_choices_share_nothing():
    first = compose_config(["algo=ppo", "algo.updates=7"], "train")
    first.algo.passes = 9
    second = compose_config(["algo=ppo", "seed=3"], "train")
    assert (first.algo.updates, second.seed) == (7, 3)
    assert first.seed != 3 and second.algo.updates != 7 and second.algo.passes != 9


def test_a_configuration_follows_files_that_a_test_changes(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults: [part, _self_]")
    for value in (1, 2):
        (tmp_path / "part.yaml").write_text(f"key: {value}")
        with hydra_config([], "main", tmp_path) as cfg:
            assert cfg.key == value


def test_a_list_of_defaults_may_refer_to_another_choice(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults:\n- first: a\n- second: ${first}\n- _self_")
    for group in ("first", "second"):
        (tmp_path / group).mkdir()
        for name in "ab":
            (tmp_path / group / f"{name}.yaml").write_text(f"name: {name}")
    with hydra_config(["first=b"], "main", tmp_path) as cfg:
        assert cfg.second.name == "b"


def test_shared_server_forks_for_one_thread_at_a_time(monkeypatch):
    events = []

    def slow_fork(server):
        events.append("request")
        time.sleep(0.02)
        events.append("reply")

    monkeypatch.setattr(warm.WorkerServer, "__init__", lambda *arguments: None)
    monkeypatch.setattr(warm.WorkerServer, "fork", slow_fork)
    server = warm.KeptServer("grader", 1024, None)
    with ThreadPoolExecutor(4) as threads:
        for _ in range(4):
            threads.submit(server.fork)
    assert events == 4 * ["request", "reply"]
