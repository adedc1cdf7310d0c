"""1, 2 and 4 gloo processes draw the same responses for the same weights, each its own share."""

from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from rlzoo.engines.base import ServerError
from rlzoo.rollouts.queue import QueuedStep, RolloutQueue
from rlzoo.utils.ranks import Barrier, rank_status
from tests.helpers import forked
from tests.rollouts.generators import BUDGETS, PROMPTS, Recording, drawer_of

pytestmark = pytest.mark.slow

STREAMS = ("pilot", "train")  # the second is shared out by the mean length of the first


def drawn() -> list[dict]:
    """What this rank returns of each stream, and what its engine was asked for."""
    engine = Recording()
    generator = drawer_of(engine)
    found = []
    for stream, step in zip(STREAMS, (0, 1), strict=True):
        rollouts = generator.generate(PROMPTS, BUDGETS, stream, step)
        found.append({**vars(rollouts), "prompts": [p.id for p in rollouts.prompts]})
        found[-1]["sources_without_verdicts"] = [*rollouts.sources_without_verdicts]
        found[-1]["attached"] = [*rollouts.attached]
        found[-1]["score_records"] = [tuple(record) for record in rollouts.score_records]
        found[-1]["pilot_counts"] = [x and tuple(x) for x in rollouts.pilot_counts]
        found[-1] |= {"seeds": engine.seeds[-1], "expected": generator.mean_length()}
    return found


def draw_on_a_rank(rank: int, folder: str) -> None:
    torch.set_num_threads(1)
    for size in (4, 2):  # the same processes, since starting one takes seconds
        if rank < size:
            store = f"file://{folder}/store{size}"
            dist.init_process_group("gloo", init_method=store, rank=rank, world_size=size)
            torch.save(drawn(), f"{folder}/{size}_{rank}.pt")
            Path(f"{folder}/errors{size}_{rank}").write_text(" ".join(server_errors(rank)))
            Path(f"{folder}/status{size}_{rank}").write_text(status_at_a_barrier())
            dist.destroy_process_group()


def status_at_a_barrier() -> str:
    barrier = Barrier()
    barrier.is_passed()
    status = str(rank_status)
    barrier.wait()
    return status


def server_errors(rank: int) -> list[str]:
    """What this rank raises if the servers fail for the last rank alone, first while a rollout step
    is generated and then while one is generated ahead."""

    def fail(*_: object) -> None:
        raise ServerError("no-server-answers")

    engine, found = Recording(), []
    if rank == dist.get_world_size() - 1:
        engine.generate = fail
    generator = drawer_of(engine)
    queue = RolloutQueue(generator)

    def generate_ahead() -> None:
        queue.steps.append(QueuedStep(0, PROMPTS[:2], BUDGETS[:2]))
        queue.start(queue.steps[0], is_due=False)
        queue.collect()

    for generate in (
        lambda: generator.generate(PROMPTS[:2], BUDGETS[:2], "val", 0),
        generate_ahead,
    ):
        try:
            generate()
        except ServerError as error:
            found.append(str(error))
    return found


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `draw_on_a_rank` has written."""
    folder: Path = tmp_path_factory.mktemp("ranks")
    forked.on_ranks(draw_on_a_rank, (str(folder),), 4)
    return folder


@pytest.fixture(scope="module")
def by_size(folder: Path) -> dict[int, list[list[dict]]]:
    """By number of ranks, then rank, then stream."""
    load = lambda size, rank: torch.load(folder / f"{size}_{rank}.pt", weights_only=True)  # noqa: E731
    return {1: [drawn()]} | {size: [load(size, rank) for rank in range(size)] for size in (2, 4)}


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("stream", range(2), ids=STREAMS)
def test_ranks_draw_the_responses_of_one_but_for_near_ties(by_size, stream, size):
    alone = by_size[1][0][stream]
    assert len(alone["responses"]) == sum(BUDGETS) and alone["num_near_ties"] <= 10
    assert len({tuple(r.tolist()) for r in alone["responses"]}) > sum(BUDGETS) / 2
    for rank in range(size):
        one = by_size[size][rank][stream]
        assert one["prompts"] == alone["prompts"]
        assert one["group_ids"].tolist() == alone["group_ids"].tolist()
        assert len(one["responses"]) == sum(BUDGETS)
        same = [
            a.tolist() == b.tolist()
            for a, b in zip(one["responses"], alone["responses"], strict=True)
        ]
        assert same.count(False) <= max(one["num_near_ties"], alone["num_near_ties"])
        for i in (i for i, is_same in enumerate(same) if is_same):
            assert one["rewards"][i] == alone["rewards"][i]
            assert one["truncated"][i] == alone["truncated"][i]
            gap = one["engine_logprobs"][i] - alone["engine_logprobs"][i]
            assert gap.abs().max() < 1e-5


@pytest.mark.parametrize("size", [2, 4])
@pytest.mark.parametrize("stream", range(2), ids=STREAMS)
def test_each_response_is_generated_by_one_rank(by_size, stream, size):
    asked = [by_size[size][rank][stream]["seeds"] for rank in range(size)]
    alone = by_size[1][0][stream]["seeds"]
    flat = [seed for share in asked for seeds in share for seed in seeds]
    assert sorted(flat) == sorted(seed for seeds in alone for seed in seeds)
    assert len(set(flat)) == sum(BUDGETS)
    large = set(max(alone, key=len))
    assert all(any(large & set(seeds) for seeds in share) for share in asked)


def test_every_rank_returns_the_same_and_expects_the_same_length(by_size):
    for size in (2, 4):
        first, *others = by_size[size]
        for other in others:
            for one, two in zip(first, other, strict=True):
                assert one["expected"] == two["expected"]
                assert one["num_near_ties"] == two["num_near_ties"]
                for name in ("responses", "engine_logprobs"):
                    assert all(map(torch.equal, one[name], two[name], strict=True))


@pytest.mark.parametrize("size", [2, 4])
def test_servers_that_fail_for_one_rank_raise_the_error_on_all(folder, size):
    for rank in range(size):
        raised = (folder / f"errors{size}_{rank}").read_text().split()
        assert raised == ["no-server-answers"] * 2


def test_rank_at_a_barrier_reports_that_it_waits(folder):
    assert "waits for the others" in (folder / "status2_0").read_text()
