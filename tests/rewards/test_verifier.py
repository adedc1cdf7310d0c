"""The pool: verdicts, limits, order, and processes that are ended and replaced."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from omegaconf import OmegaConf

import rlzoo
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.errors import UserError
from rlzoo.logs.machine import start_time
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.verifier import MathReward, VerifierPool
from rlzoo.rewards.pool import WorkerPool
from rlzoo.types import TOLERANCE, Prompt
from rlzoo.utils.conf_folder import conf_dir

RIGHT, WRONG, UNVERIFIABLE = Verdict.RIGHT, Verdict.WRONG, Verdict.UNVERIFIABLE
LIMIT = 0.5  # seconds per answer

ENDLESS = [  # each takes longer than any limit
    "10^{10^{10}}",
    "9^{9^{9^9}}",
    "(10^9)!",
    r"\binom{10^9}{5\cdot 10^8}",
    "(" * 400 + "1" + ")" * 400,
    r"\sum_{n=1}^{10^9} n^{n}",
]
BROKEN = ["9" * 100_000, "{" * 3000, r"\frac{1}{", "}}}}", "\0", "a\0b", "\ud800", "", "\\"]


def boxed(answer: str) -> str:
    return rf"\boxed{{{answer}}}"


@pytest.fixture(scope="module")
def pool() -> Iterator[VerifierPool]:
    with VerifierPool(seconds_per_answer=LIMIT) as pool:
        pool.verify(["1"], [boxed("1")])  # started
        yield pool


@pytest.fixture
def patient_pool() -> Iterator[VerifierPool]:
    """For tests that are not about time: a busy machine may take long over any answer."""
    with VerifierPool(seconds_per_answer=60.0) as pool:
        pool.verify(["1"], [boxed("1")])  # started
        yield pool


def is_alive(pid: int) -> bool:
    return start_time(pid) is not None


def wait_until_gone(pids: list[int], seconds: float = 10.0) -> None:
    deadline = time.monotonic() + seconds
    while any(map(is_alive, pids)) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert not any(map(is_alive, pids))


def with_rlzoo() -> dict[str, str]:
    """This environment, for a program in another folder that imports rlzoo."""
    return os.environ | {"PYTHONPATH": str(Path(rlzoo.__file__).parents[1])}


def worker_pids(pool: VerifierPool) -> list[int]:
    return [worker.pid for worker in pool._workers]


def test_verdicts_have_the_order_of_the_answers(pool: VerifierPool):
    reference_answers = [str(i) for i in range(300)]
    responses = [boxed(f"{i + (i % 3 == 0)}.0") for i in range(300)]
    expected = [WRONG if i % 3 == 0 else RIGHT for i in range(300)]
    assert pool.verify(reference_answers, responses) == expected


def test_a_prompt_sets_the_tolerance_of_its_answer():
    prompts = [Prompt("a", "", "4.2", row={TOLERANCE: "0.1"}), Prompt("b", "", "4.2")]
    with MathReward(num_workers=1) as reward:
        scores = reward(prompts, [boxed("4.25")] * 2, [False] * 2)
    assert scores.verdicts.tolist() == [RIGHT, WRONG]


@pytest.mark.slow
def test_hostile_answers_change_no_other_verdict(pool: VerifierPool):
    reference_answers, responses, expected = [], [], []
    for i, hostile in enumerate(ENDLESS + BROKEN):
        reference_answers += [str(i), "-1", str(i)]
        responses += [boxed(f"{i}.0"), boxed(hostile), boxed(f"{i}.5")]
        expected += [RIGHT, UNVERIFIABLE if hostile in ENDLESS else None, WRONG]

    start = time.monotonic()
    verdicts = pool.verify(reference_answers, responses)
    seconds = time.monotonic() - start

    assert seconds < (len(ENDLESS) + len(BROKEN)) * LIMIT / pool.num_workers + 5
    assert [v for v, e in zip(verdicts, expected, strict=True) if e is not None] == [
        e for e in expected if e is not None
    ]
    assert RIGHT not in verdicts[1::3]


@pytest.mark.slow
def test_hostile_answers_outside_a_box_are_wrong(pool: VerifierPool):
    hostile = [f"the answer is ${answer}$" for answer in ENDLESS + BROKEN]
    verdicts = pool.verify(["-1"] * (len(hostile) + 1), [*hostile, "it is -1."])
    assert RIGHT not in verdicts[:-1]
    assert verdicts[-1] is RIGHT


@pytest.mark.slow
def test_only_a_hostile_reference_answer_is_unverifiable(pool: VerifierPool):
    verdicts = pool.verify(["10^{10^{10}}", "2.0"], [boxed("1.0"), boxed("2")])
    assert verdicts == [UNVERIFIABLE, RIGHT]


def test_endless_reference_answers_equal_themselves(pool: VerifierPool):
    assert pool.verify(ENDLESS, [boxed(f" {answer}.") for answer in ENDLESS]) == [RIGHT] * 6


@pytest.mark.slow
def test_answer_over_the_memory_limit_is_unverifiable_early():
    with VerifierPool(memory_mb=16, seconds_per_answer=30) as pool:
        pool.verify(["1"], [boxed("1")])
        start = time.monotonic()
        # One huge number asked for at once: math-verify alone takes the MemoryError for wrong.
        verdicts = pool.verify(["5.0", "5.0"], [boxed(r"\frac{2^{10^{11}}}{3}"), boxed("5")])
    assert verdicts == [UNVERIFIABLE, RIGHT]
    assert time.monotonic() - start < 15


def test_the_length_limit_applies_to_the_box_or_the_end():
    with VerifierPool(max_answer_chars=50) as pool:
        thoughts = "thinking " * 1000
        responses = [thoughts + boxed("7.0"), thoughts + "it is 7.", boxed("7" * 60), "it is 7."]
        assert pool.verify(["7"] * 4, responses) == [RIGHT, RIGHT, UNVERIFIABLE, RIGHT]
        assert pool.verify(["7"], [thoughts]) == [WRONG]  # cut off while it was thinking


@pytest.mark.slow
def test_a_delay_in_the_main_program_changes_no_verdict():
    with VerifierPool(seconds_per_answer=0.4) as pool:
        pool.verify(["1"], [boxed("1")])
        verdicts = pool.verify(
            ["3"] * 8, [boxed("3.0")] * 8, on_progress=lambda done: time.sleep(0.6)
        )
    assert verdicts == [RIGHT] * 8


@pytest.mark.slow
def test_progress_rises_to_the_number_of_answers(pool: VerifierPool):
    progress: list[int] = []
    pool.verify(["5"] * 100, [boxed("5.0")] * 99 + ["9" * 30_000], progress.append)
    assert progress == sorted(progress)
    assert progress[-1] == 100
    assert len(set(progress)) > 3


def test_progress_counts_answers_that_are_all_too_long():
    progress: list[int] = []
    assert (
        VerifierPool().verify(["5"] * 3, [boxed("9" * 30_000)] * 3, progress.append)
        == [UNVERIFIABLE] * 3
    )
    assert progress == [3]


def test_killed_idle_workers_are_replaced(pool: VerifierPool):
    killed = worker_pids(pool)
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    wait_until_gone(killed)
    assert pool.verify(["5"] * 40, [boxed("5.0")] * 40) == [RIGHT] * 40
    assert not set(killed) & set(worker_pids(pool))


@pytest.mark.parametrize("end", [VerifierPool.close, lambda pool: pool.verify(["5"], ["5.0"])])
def test_pid_of_an_ended_worker_gets_no_signal(
    end: Callable[[VerifierPool], object],
):
    with VerifierPool(num_workers=1) as pool:
        pool.verify(["1"], [boxed("1.0")])
        (worker,) = pool._workers
        os.kill(worker.pid, signal.SIGKILL)
        wait_until_gone([worker.pid])
        with subprocess.Popen(["sleep", "60"]) as heir:
            worker.pid = heir.pid  # as if the system had given the number out again
            end(pool)
            time.sleep(0.2)
            has_survived = heir.poll() is None
            heir.kill()
    assert has_survived


@pytest.mark.slow
def test_a_killed_or_closed_server_is_started_again(own_server, patient_pool: VerifierPool):
    server = patient_pool._server._process
    killed = [server.pid, *worker_pids(patient_pool)]
    server.kill()
    wait_until_gone(killed)
    assert patient_pool.verify(["5"] * 40, [boxed("5.0")] * 40) == [RIGHT] * 40

    closed = [patient_pool._server._process.pid, *worker_pids(patient_pool)]
    patient_pool.close()
    wait_until_gone(closed)
    assert patient_pool.verify(["5"], [boxed("5.0")]) == [RIGHT]


GRADER_OF_LATE_WORKERS = """
import os, time

def wait_for_the_end_of(server):
    while os.getppid() == server:
        time.sleep(0.01)

def start():
    server = os.getpid()
    os.register_at_fork(after_in_child=lambda: wait_for_the_end_of(server))

def grade():
    return b""
"""


@pytest.mark.slow
def test_a_worker_ends_if_its_server_was_killed_before_it_first_ran(
    own_server, tmp_path, monkeypatch
):
    (tmp_path / "late_workers.py").write_text(GRADER_OF_LATE_WORKERS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    limits = {"seconds": 60.0, "memory_mb": 1024, "recycle_after": 10}
    with WorkerPool("late_workers", num_workers=1, **limits) as pool:
        pool.start()
        pool._server._process.kill()
        wait_until_gone(worker_pids(pool))


def test_workers_are_replaced_after_recycle_after_answers():
    with VerifierPool(num_workers=1, recycle_after=10) as pool:
        pids = set()
        for _ in range(3):
            assert pool.verify(["5"] * 10, [boxed("5.0")] * 10) == [RIGHT] * 10
            pids |= set(worker_pids(pool))
            assert pool.verify(["5"], [boxed("5.0")]) == [RIGHT]
            pids |= set(worker_pids(pool))
    assert len(pids) >= 3


def test_ctrl_c_reaches_neither_server_nor_workers(pool: VerifierPool):
    pool.verify(["1"], [boxed("1.0")])
    server, workers = pool._server._process.pid, worker_pids(pool)
    for pid in [server, *workers]:
        assert os.getsid(pid) != os.getsid(0)
        os.kill(pid, signal.SIGINT)
    time.sleep(0.1)
    assert pool.verify(["5"] * 40, [boxed("5.0")] * 40) == [RIGHT] * 40
    assert (pool._server._process.pid, worker_pids(pool)) == (server, workers)


def test_the_pool_works_from_another_thread(pool: VerifierPool):
    verdicts: list[Verdict] = []
    reference_answers, responses = ["5"] * 3, [boxed("5.0"), boxed(ENDLESS[0]), boxed("6")]
    thread = threading.Thread(
        target=lambda: verdicts.extend(pool.verify(reference_answers, responses))
    )
    thread.start()
    thread.join(timeout=20)
    assert verdicts == [RIGHT, UNVERIFIABLE, WRONG]


def test_an_interrupted_call_leaves_no_reports_to_the_next(patient_pool: VerifierPool):
    def interrupt(done: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        patient_pool.verify(["5"] * 100, [boxed("6.0")] * 100, interrupt)
    assert patient_pool.verify(["5"] * 100, [boxed("5.0")] * 100) == [RIGHT] * 100


ENDLESS_PROGRAM = r"""
import json, os, signal, threading
from rlzoo.rewards.math.verifier import VerifierPool

assert __name__ == "__main__", "the workers imported the main program again"
pool = VerifierPool(seconds_per_answer=1000)
pool.verify(["1"], [r"\boxed{1}"])
print(json.dumps([pool._server._process.pid, *[w.pid for w in pool._workers]]), flush=True)
threading.Timer(0.5, lambda: os.kill(os.getpid(), signal.SIGKILL)).start()
pool.verify(["1"] * 4, [r"\boxed{10^{10^{10}}}"] * 4)
"""


@pytest.mark.slow
def test_busy_workers_end_with_a_killed_main_program(tmp_path: Path):
    program = tmp_path / "main.py"
    program.write_text(ENDLESS_PROGRAM)
    ended = subprocess.run(
        [sys.executable, program], stdout=subprocess.PIPE, env=with_rlzoo(), timeout=60
    )
    assert ended.returncode == -signal.SIGKILL
    wait_until_gone(json.loads(ended.stdout))


@pytest.mark.slow
def test_results_do_not_depend_on_the_hash_seed_of_the_run(own_server, monkeypatch):
    """Generators and sympy iterate over sets of text."""
    reports = []
    for seed in ("1", "2"):
        monkeypatch.setenv("PYTHONHASHSEED", seed)
        limits = {"num_workers": 1, "seconds": 30, "memory_mb": 64, "recycle_after": 10}
        with WorkerPool("tests.rewards.hash_grader", **limits) as pool:
            reports += pool.run([("a text",)])
    assert reports[0] == reports[1] is not None


@pytest.mark.slow
def test_workers_import_no_torch():
    program = (
        "import sys, rlzoo.rewards.worker, rlzoo.rewards.math.verdicts;"
        "sys.exit('torch' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], env=with_rlzoo()).returncode == 0


@pytest.mark.parametrize("wrong", [0.0, -1.0])
def test_rewards_of_correct_wrong_and_unverifiable_answers(wrong: float):
    config = OmegaConf.load(f"{conf_dir()}/reward/math.yaml")
    changed = {"seconds_per_answer": LIMIT, "wrong": wrong, "processes": 1}
    reward = as_reward(OmegaConf.merge(config, {"parts": {"accuracy": changed}}))
    prompts = [Prompt(id=str(i), question="?", answer="5") for i in range(3)]
    texts = [boxed("5.0"), boxed("6"), boxed(ENDLESS[0])]
    scores = reward(prompts, texts, [False] * 3)
    reward.close()
    assert scores.verdicts.dtype == torch.int8 and scores.rewards.dtype == torch.float32
    assert scores.verdicts.tolist() == [RIGHT, WRONG, UNVERIFIABLE]
    assert scores.rewards.tolist() == [1.0, wrong, 0.0]


def test_answers_are_read_from_responses_with_any_verdict(pool: VerifierPool):
    texts = {
        boxed("5.0"): "5.0",
        r"\boxed{1} and \boxed{2}": "1, 2",
        boxed(ENDLESS[0]): ENDLESS[0][:200],
        "so it is 42.": "42",
        "so it is $x + 1$, I think": "x + 1",
        "Therefore the answer is (B).": "B",
        "I do not know.": None,
        boxed("9" * 300): "9" * 200,
    }
    pool.verify(["B" if "(B)" in text else "5" for text in texts], list(texts))
    assert pool.answers_read == list(texts.values())


@pytest.mark.parametrize(
    ("cores", "processes", "workers"), [(2, 1, 2), (128, 8, 16), (64, 8, 8), (4, 8, 1), (96, 1, 16)]
)
def test_workers_share_the_cores_of_the_machine(monkeypatch, cores, processes, workers):
    monkeypatch.setattr("rlzoo.rewards.pool.available_cores", lambda: cores)
    assert VerifierPool(processes=processes).num_workers == workers
    assert VerifierPool(num_workers=3, processes=processes).num_workers == 3


def test_no_responses_have_empty_scores():
    scores = MathReward()([], [], [])
    assert scores.rewards.shape == scores.verdicts.shape == (0,)


def test_a_paused_worker_keeps_its_processor_time():
    with VerifierPool(num_workers=1, seconds_per_answer=0.3) as pool:
        pool.verify(["1"], [boxed("1.0")])
        (pid,) = worker_pids(pool)
        os.kill(pid, signal.SIGSTOP)
        threading.Timer(0.6, lambda: os.kill(pid, signal.SIGCONT)).start()
        assert pool.verify(["x+1"], [boxed("1+x")]) == [RIGHT]
        assert worker_pids(pool) == [pid]


def test_a_worker_that_never_continues_is_replaced():
    with VerifierPool(num_workers=1, seconds_per_answer=0.1) as pool:
        pool.verify(["1"], [boxed("1.0")])
        os.kill(worker_pids(pool)[0], signal.SIGSTOP)
        assert pool.verify(["x+1"], [boxed("1+x")]) == [UNVERIFIABLE]


@pytest.mark.slow
def test_unparsed_reference_answers_are_no_limits():
    reference_answers = ["t(0,4]", "7", "5", "10^{10^{10}}", "t(0,4]", ""]
    responses = [boxed(a) for a in ("5", ENDLESS[0], "5", "1.5", "t(0,4]", "5")]
    prompts = [
        Prompt(id=f"p{i}", question="?", answer=reference_answer)
        for i, reference_answer in enumerate(reference_answers)
    ]
    reward = MathReward(num_workers=1, seconds_per_answer=LIMIT)
    verdicts = reward(prompts, responses, [False] * 6).verdicts.tolist()
    assert verdicts == [UNVERIFIABLE, UNVERIFIABLE, RIGHT, UNVERIFIABLE, RIGHT, UNVERIFIABLE]
    assert sorted(reward.unparsed_references) == ["p0", "p5"]
    assert reward.check_prompts(prompts) == [prompts[0], prompts[4], prompts[5]]
    reward.close()


def test_a_server_that_does_not_start_is_a_user_error(own_server, monkeypatch):
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    with pytest.raises(
        UserError, match="rewards.math.verdicts exited with code 1. See its output above"
    ):
        VerifierPool().verify(["1"], [boxed("1")])
