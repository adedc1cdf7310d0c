"""Trains the algorithm under test on two local ranks, and compares it with a one-process run."""

import multiprocessing
import os
import pickle
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, NamedTuple

import torch
from lightning.fabric.plugins.environments.lightning import find_free_network_port

from rlzoo.strategies import FSDP, ddp
from rlzoo.strategies.deepspeed import DeepSpeed
from rlzoo.testing.findings import BrokenLaw, Undecided, describe_error
from rlzoo.testing.run_laws import weight_difference
from rlzoo.testing.runs import CheckedLoop, Subject, quiet_process
from rlzoo.testing.state import Weights

STRATEGIES: dict[str, Callable[..., Any]] = {
    "ddp": ddp,
    "fsdp": FSDP,
    "deepspeed_zero1": partial(DeepSpeed, stage=1),
    "deepspeed_zero2": partial(DeepSpeed, stage=2),
    # With the default `persistence_threshold`, ZeRO stage 3 would not shard any weight of the tiny
    # test policy.
    "deepspeed_zero3": partial(DeepSpeed, stage=3, persistence_threshold=0),
}
TIMEOUT = 180.0  # seconds that a rank waits for the other
# The final weights of a two-rank run and a one-process run may differ by this fraction of the
# distance that training moved them.
TOLERANCE = 2e-3
NOT_IMPORTABLE = "Other processes cannot import the class or an argument. Define it in a module."


class Outcome(NamedTuple):
    """The result of a two-rank run with one distributed strategy.

    `weights` is empty if the run failed.
    """

    weights: Weights
    problems: list[str]  # errors and warnings


def check_ranks(
    run: CheckedLoop, subject: Subject, folder: Path, strategy: str, outcome: Outcome
) -> None:
    if outcome.problems:
        raise BrokenLaw(f"With {strategy}: {' '.join(outcome.problems)}")
    difference = weight_difference(run, outcome.weights, TOLERANCE)
    if difference is None:
        return
    control = CheckedLoop(tokens_per_microbatch=1)
    control.fit(subject, subject.build(), folder)
    if weight_difference(run, control.final_weights, TOLERANCE):
        raise Undecided(
            f"With {strategy}, {difference}, but changing the microbatches also changes the result."
        )
    raise BrokenLaw(
        f"With {strategy}, {difference}. The loss only sees the responses on its own rank, so"
        " collect statistics in `compute_advantages`. ZeRO and FSDP shard the weights, so use"
        " self.reset_reference(rate=...) to average them, and don't modify them directly under"
        " ZeRO."
    )


def train_on_ranks(subject: Subject, strategies: Sequence[str], folder: Path) -> dict[str, Outcome]:
    """Trains the class on two ranks with each strategy, and returns the outcomes.

    One pair of processes runs all strategies, since starting it takes longer than a run. After a
    failure, a new pair continues with the remaining strategies.
    """
    try:
        pickled = pickle.dumps(subject)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise Undecided(NOT_IMPORTABLE) from error
    outcomes: dict[str, Outcome] = {}
    while remaining := [name for name in strategies if name not in outcomes]:
        run_pair(pickled, remaining, folder)
        if not (folder / "imported").exists():
            raise Undecided(f'{NOT_IMPORTABLE} A script needs `if __name__ == "__main__":`.')
        for name in remaining:
            outcomes[name] = read_outcome(folder, name)
            if not outcomes[name].weights:
                break
    return outcomes


def read_outcome(folder: Path, strategy: str) -> Outcome:
    files = sorted(folder.glob(f"{strategy}.rank?"))
    by_rank: list[Outcome] = [pickle.loads(file.read_bytes()) for file in files]
    problems = [*dict.fromkeys(problem for x in by_rank for problem in x.problems)]
    if len(by_rank) == 2 and all(x.weights for x in by_rank):
        return Outcome(by_rank[0].weights, problems)
    advice = "`select` and `compute_advantages` must return the same results on all ranks."
    return Outcome({}, problems or [f"A rank has died. {advice}"])


def run_pair(pickled: bytes, strategies: Sequence[str], folder: Path) -> None:
    """Starts two ranks, and waits until both have ended or one has failed."""
    context = multiprocessing.get_context("spawn")
    arguments = (find_free_network_port(), pickled, strategies, folder)
    ranks = [context.Process(target=run_rank, args=(rank, *arguments)) for rank in range(2)]
    try:
        for process in ranks:
            process.start()
        running = ranks
        while running and not any(process.exitcode for process in ranks):
            wait([process.sentinel for process in running])
            running = [process for process in ranks if process.is_alive()]
    finally:
        for process in ranks:
            if process.is_alive():
                process.kill()
                process.join()


def run_rank(rank: int, port: int, pickled: bytes, strategies: Sequence[str], folder: Path) -> None:
    os.environ.update(
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT=str(port),
        NODE_RANK="0",
        LOCAL_RANK=str(rank),
        WORLD_SIZE="2",
        DS_ACCELERATOR="cpu",
        CUDA_VISIBLE_DEVICES="",
    )
    subject: Subject = pickle.loads(pickled)
    (folder / "imported").touch()
    with quiet_process():
        for name in strategies:
            outcome = train_rank(subject, name, folder)
            # Write to a temporary file and then rename it, since the process may be killed while it
            # writes.
            unfinished = folder / f"rank{rank}"
            unfinished.write_bytes(pickle.dumps(outcome))
            unfinished.rename(folder / f"{name}.rank{rank}")
            if not outcome.weights:
                os._exit(1)  # A regular exit would wait for the other rank.
            torch.distributed.barrier()
        torch.distributed.destroy_process_group()


def train_rank(subject: Subject, strategy: str, folder: Path) -> Outcome:
    algo = subject.build()
    loop = CheckedLoop()
    try:
        loop.fit(subject, algo, folder, devices=2, strategy=STRATEGIES[strategy](timeout=TIMEOUT))
        outcome = Outcome(loop.final_weights, [])
    except Exception as error:  # The class under test may raise any exception.
        outcome = Outcome({}, [describe_error(error)])
    mistakes = [text for x, text in algo.warn_once.mistakes().items() if x.law == "ranks"]
    return outcome._replace(problems=[*mistakes, *outcome.problems])
