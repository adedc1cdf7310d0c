import re
from pathlib import Path

import numpy as np
import pytest
import torch
from hydra import compose, initialize_config_dir
from hydra.utils import instantiate
from lightning.pytorch.loggers import TensorBoardLogger
from lightning.pytorch.utilities.rank_zero import rank_zero_only

from rlzoo.errors import UserError
from rlzoo.logs.loggers import CSVLogger, read_metrics
from rlzoo.logs.panels import tensorboard_layout
from rlzoo.utils.atomic_files import atomic_write
from rlzoo_bench.helpers._equal import equal_but_time

CONF = Path(__file__).parents[2] / "conf"
ROWS = [
    {"rollout_step": 0, "val/avg_at_8": 0.25},
    {"rollout_step": 1, "reward": 0.1 + 0.2, "time/seconds": 1.5},
    {"rollout_step": 2, "reward": 1 / 3, "val/avg_at_8": 0.5, "time/seconds": 2.5},
    {"rollout_step": 3, "new": 1.0},
]


def write(run_dir: Path, rows: list[dict] = ROWS) -> CSVLogger:
    logger = CSVLogger(run_dir)
    for row in rows:
        logger.log_metrics(row, step=row.get("rollout_step"))
    return logger


def test_columns_have_the_order_of_first_appearance(tmp_path: Path):
    write(tmp_path)
    assert (tmp_path / "metrics.csv").read_text() == (
        "rollout_step,val/avg_at_8,reward,time/seconds,new\n"
        "0,0.25,,,\n"
        "1,,0.30000000000000004,1.5,\n"
        "2,0.5,0.3333333333333333,2.5,\n"
        "3,,,,1.0\n"
    )


def test_tensors_and_numpy_scalars_are_written_as_numbers(tmp_path: Path):
    row = {
        "rollout_step": torch.tensor(3),
        "b": np.float64(0.1),
        "c": torch.tensor(0.5),
        "d": True,
        "e": None,
    }
    write(tmp_path, [row])
    assert (tmp_path / "metrics.csv").read_text() == "rollout_step,b,c,d,e\n3,0.1,0.5,1,\n"


def test_metrics_between_two_rows_are_columns_of_the_next(tmp_path: Path):
    """LearningRateMonitor logs at each update."""
    logger = write(tmp_path, [{"rollout_step": 0}, {"lr-AdamW": 0.1}, {"lr-AdamW": 0.2}])
    logger.log_metrics({"rollout_step": 1, "reward": 0.5})
    logger.log_metrics({"rollout_step": 2, "reward": 0.75})
    expected = "rollout_step,reward,lr-AdamW\n0,,\n1,0.5,0.2\n2,0.75,\n"
    assert (tmp_path / "metrics.csv").read_text() == expected


def test_every_float_reads_back_as_itself(tmp_path: Path):
    values = np.random.default_rng(0).normal(size=100) * 10.0 ** np.arange(-50, 50)
    write(tmp_path, [{"rollout_step": float(value)} for value in values])
    lines = (tmp_path / "metrics.csv").read_text().splitlines()[1:]
    assert [float(line) for line in lines] == values.tolist()


@pytest.mark.parametrize("saved_after", range(len(ROWS) + 1))
def test_a_resumed_file_is_byte_equal_to_an_uninterrupted_one(tmp_path: Path, saved_after: int):
    write(tmp_path / "whole")
    state = write(tmp_path / "cut", ROWS[:saved_after]).state_dict()
    write(tmp_path / "cut", [*ROWS[:saved_after], {"rollout_step": 99, "lost": 1.0}])
    with (tmp_path / "cut" / "metrics.csv").open("a") as file:
        file.write("100,0.")  # killed in the middle of a row

    resumed = CSVLogger(tmp_path / "cut")
    resumed.load_state_dict(state)
    for row in ROWS[saved_after:]:
        resumed.log_metrics(row)
    resumed.finalize("success")

    assert (tmp_path / "cut" / "metrics.csv").read_bytes() == (
        tmp_path / "whole" / "metrics.csv"
    ).read_bytes()
    assert [path.name for path in (tmp_path / "cut").glob("metrics*")] == ["metrics.csv"]


def test_loading_a_state_cuts_the_file_at_once(tmp_path: Path):
    state = write(tmp_path, ROWS[:1]).state_dict()
    write(tmp_path)
    CSVLogger(tmp_path).load_state_dict(state)
    assert (tmp_path / "metrics.csv").read_text() == "rollout_step,val/avg_at_8\n0,0.25\n"


def test_state_before_the_first_row_removes_the_file(tmp_path: Path):
    state = CSVLogger(tmp_path).state_dict()
    logger = write(tmp_path)
    logger.load_state_dict(state)
    assert not (tmp_path / "metrics.csv").exists()
    logger.log_metrics({"rollout_step": 1})
    assert (tmp_path / "metrics.csv").read_text() == "rollout_step\n1\n"


def older(state: dict) -> dict:
    """A state as it was before checkpoints held the cells."""
    return {name: state[name] for name in ("rows", "columns")}


def test_old_checkpoint_refuses_a_file_with_fewer_rows(tmp_path: Path):
    state = older(write(tmp_path).state_dict())
    text = (tmp_path / "metrics.csv").read_text()
    (tmp_path / "metrics.csv").write_text(text[:-3])  # the last row, torn, no longer counts
    with pytest.raises(UserError, match="has 3 rows,.* saved after 4 rows"):
        CSVLogger(tmp_path).load_state_dict(state)


def test_old_checkpoint_refuses_a_missing_or_other_file(tmp_path: Path):
    state = older(write(tmp_path).state_dict())
    CSVLogger(tmp_path).load_state_dict(state)
    with pytest.raises(UserError, match="has 0 rows"):
        CSVLogger(tmp_path, "ledger.csv").load_state_dict(state)
    write(tmp_path, [{"rollout_step": 1, "other": 1}] * 4)
    with pytest.raises(UserError, match="another run"):
        CSVLogger(tmp_path).load_state_dict(state)


def spreadsheet(text: str) -> bytes:
    return b"\xef\xbb\xbf" + text.replace(",", ";").replace("\n", "\r\n").encode("utf-8")


@pytest.mark.parametrize(
    "touch",
    [
        lambda path: path.unlink(),
        lambda path: path.write_text("a,b\n1,2\n"),
        lambda path: path.write_text(path.read_text().replace("0.5", "0.9")),
        lambda path: path.write_bytes(spreadsheet(path.read_text())),
        lambda path: path.write_bytes(b"\xff\xfe\x00 no csv \x00"),
    ],
)
def test_edited_file_is_renamed_and_restored(tmp_path: Path, touch):
    path = tmp_path / "metrics.csv"
    state = write(tmp_path).state_dict()
    whole = path.read_bytes()
    touch(path)
    edited = path.read_bytes() if path.exists() else None
    CSVLogger(tmp_path).load_state_dict(state)
    assert path.read_bytes() == whole
    renamed = [p.read_bytes() for p in tmp_path.glob("metrics.edited-*.csv")]
    assert renamed == ([] if edited is None else [edited])


def test_a_file_saved_over_while_the_run_writes_loses_no_row(tmp_path: Path):
    logger = write(tmp_path, ROWS[:2])
    (tmp_path / "edited").write_text("rollout_step\n0\n")
    (tmp_path / "edited").rename(tmp_path / "metrics.csv")
    logger.log_metrics({"rollout_step": 2, "reward": 1 / 3})
    assert (tmp_path / "metrics.csv").read_text().splitlines()[-1] == "2,,0.3333333333333333,"
    assert (tmp_path / "metrics.edited-1.csv").read_text() == "rollout_step\n0\n"


def test_new_run_replaces_an_old_file_with_its_first_row(tmp_path: Path):
    write(tmp_path)
    fresh = CSVLogger(tmp_path)
    assert "val/avg_at_8" in (tmp_path / "metrics.csv").read_text()
    fresh.log_metrics({"rollout_step": 1})
    assert (tmp_path / "metrics.csv").read_text() == "rollout_step\n1\n"


def test_rows_go_on_after_finalize(tmp_path: Path):
    logger = write(tmp_path, [{"rollout_step": 1}])
    logger.finalize("success")
    logger.log_metrics({"rollout_step": 2})
    assert (tmp_path / "metrics.csv").read_text() == "rollout_step\n1\n2\n"


def test_only_rank_0_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(rank_zero_only, "rank", 1)
    logger = write(tmp_path / "run")
    logger.load_state_dict({"rows": 4, "columns": ["a"]})
    assert not (tmp_path / "run").exists()


def test_equal_but_time_reports_all_differences_but_times(tmp_path: Path):
    write(tmp_path / "a")
    write(tmp_path / "b", [row | {"time/seconds": 9.0, "time/new": 1.0} for row in ROWS])
    write(tmp_path / "c", [*ROWS[:2], ROWS[2] | {"reward": 0.5, "extra": 1}])
    a, b, c = (tmp_path / name / "metrics.csv" for name in "abc")
    assert equal_but_time(a, b) == []
    assert equal_but_time(a, c) == [
        f"column new: only in {a}",
        f"column extra: only in {c}",
        "row 3, column reward: 0.3333333333333333 != 0.5",
        "rows: 4 != 3",
    ]


def loggers_of(choice: str, run_dir: Path) -> dict[str, object]:
    with initialize_config_dir(str(CONF.resolve()), version_base="1.3"):
        config = compose(f"logger/{choice}", overrides=[f"+run_dir={run_dir}"])
    return {name: instantiate(node) for name, node in config.get("logger", {}).items()}


@pytest.mark.slow
def test_each_logger_writes_to_the_run_directory(tmp_path: Path):
    default = loggers_of("default", tmp_path)
    assert default.keys() == {"csv", "tensorboard"}
    assert isinstance(default["csv"], CSVLogger)
    assert default["csv"].path == tmp_path / "metrics.csv"
    assert isinstance(default["tensorboard"], TensorBoardLogger)
    assert Path(default["tensorboard"].log_dir) == tmp_path / "tensorboard"
    default["tensorboard"].experiment.flush()
    (events,) = (tmp_path / "tensorboard").glob("events*")
    assert b"custom_scalars__config__" in events.read_bytes()
    assert loggers_of("csv", tmp_path).keys() == {"csv"}
    assert loggers_of("none", tmp_path) == {}


def test_failed_atomic_write_leaves_the_file_unchanged(tmp_path: Path):
    path = tmp_path / "folder" / "file.txt"
    with atomic_write(path) as temporary:
        temporary.write_text("complete")
    with pytest.raises(KeyboardInterrupt), atomic_write(path) as temporary:
        temporary.write_text("half")
        raise KeyboardInterrupt
    assert path.read_text() == "complete"
    assert [*path.parent.iterdir()] == [path]


def test_resume_keeps_the_later_cells_of_its_last_row(tmp_path):
    logger = CSVLogger(tmp_path)
    logger.log_metrics({"rollout_step": 1, "a": 1})
    logger.log_metrics({"rollout_step": 2})
    state = logger.state_dict()
    logger.add_to_row({"a": 20, "rollout_step": 9}, 2)
    assert logger.path.read_text() == "rollout_step,a\n1,1\n2,20\n"
    logger.add_to_row({"b": 3}, 2)
    logger.log_metrics({"rollout_step": 3, "c": 4})
    CSVLogger(tmp_path).load_state_dict(state)
    assert logger.path.read_text() == "rollout_step,a,b\n1,1,\n2,20,3\n"
    assert [*tmp_path.glob("*.csv")] == [logger.path]


def test_metrics_saved_by_a_spreadsheet_are_read(tmp_path: Path):
    (tmp_path / "metrics.csv").write_text("rollout_step,note\r\n1,good\r\n\r\n", "utf-8-sig")
    np.testing.assert_equal(read_metrics(tmp_path), {"rollout_step": [1], "note": [np.nan]})


def test_chart_in_tensorboard_has_only_its_own_columns():
    _, patterns = tensorboard_layout()["rlzoo"]["Reward"]
    names = ["reward", "reward/failed", "val/reward_restarted"]
    assert [name for name in names if re.match("|".join(patterns), name)] == ["reward"]
