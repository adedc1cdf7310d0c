from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure
from matplotlib.image import imread

from rlzoo.errors import UserError
from rlzoo.evaluation.report.plots import plot_panels, plot_run
from rlzoo.logs.loggers import CSVLogger, read_metrics


def write_metrics(run_dir: Path, num_steps: int, k: int = 8, later_k: int | None = None) -> None:
    """Rows of a run that validates every other step with k responses, and from step 3 on, resumed,
    with later_k."""
    logger = CSVLogger(run_dir)
    for i in range(num_steps + 1):
        row: dict[str, float] = {"rollout_step": i, "responses": 256 * i}
        if i > 0:
            row["accept_rate"] = 0.2 + 0.1 * i
        if i % 2 == 0:
            row_k = later_k if later_k and i > 2 else k
            row |= {f"val/avg_at_{row_k}": 0.25 + 0.1 * i, f"val/pass_at_{row_k}": 0.5 + 0.1 * i}
            row |= {"val/pass_at_1": 0.25 + 0.1 * i}
        logger.log_metrics(row)


def curves(figure: Figure, title: str) -> dict[str, tuple[list[float], list[float]]]:
    """The curves of a panel by label."""
    (axes,) = [axes for axes in figure.axes if axes.get_title() == title]
    return {line.get_label(): tuple(map(list, line.get_data())) for line in axes.get_lines()}


@pytest.mark.slow
def test_a_run_has_a_picture_that_is_not_blank(tmp_path: Path):
    write_metrics(tmp_path, num_steps=6)
    path = plot_run(tmp_path, {"algo": "grpo", "seed": 0})
    assert path == tmp_path / "learning.png"
    assert np.ptp(imread(path)[..., :3]) > 0.5


def test_validation_is_plotted_where_it_took_place(tmp_path: Path):
    write_metrics(tmp_path, num_steps=4)
    figure = plot_panels([("run", read_metrics(tmp_path))], "responses")
    assert curves(figure, "Accuracy") == {
        "validation, k = 8": ([0, 512, 1024], pytest.approx([25, 45, 65])),
        "training": ([256, 512, 768, 1024], pytest.approx([30, 40, 50, 60])),
    }
    assert curves(figure, "pass@k").keys() == {"validation, k = 8"}, "pass@1 is avg@k"


def test_a_run_resumed_with_another_k_has_a_curve_for_each(tmp_path: Path):
    write_metrics(tmp_path, num_steps=6, later_k=2)
    accuracy = curves(plot_panels([("run", read_metrics(tmp_path))], "responses"), "Accuracy")
    assert accuracy["validation, k = 8"] == ([0, 512], pytest.approx([25, 45]))
    assert accuracy["validation, k = 2"] == ([1024, 1536], pytest.approx([65, 85]))


@pytest.mark.slow
def test_many_runs_share_one_legend(tmp_path: Path):
    """The legends of all panels would hide the curves."""
    write_metrics(tmp_path, num_steps=4)
    names = [f"2026-12-22_grpo_seed={i}" for i in range(24)]
    metrics = read_metrics(tmp_path)
    figure = plot_panels([(name, metrics) for name in names], "responses")
    (legend,) = figure.legends
    assert [text.get_text() for text in legend.get_texts()] == names
    assert not any(axes.get_legend() for axes in figure.axes)
    colors = {line.get_color() for line in legend.get_lines()}
    assert len(colors) == 24
    figure.savefig(tmp_path / "figure.png")  # places them
    box = legend.get_window_extent()
    assert box.x0 >= 0 and box.x1 <= figure.bbox.width
    assert not any(box.overlaps(axes.get_tightbbox()) for axes in figure.axes)
    (accuracy,) = [axes for axes in figure.axes if axes.get_title() == "Accuracy"]
    assert accuracy.get_xlabel() == "solid: validation, k = 8; dotted: training"
    few = plot_panels([(name, metrics) for name in names[:8]], "responses")
    assert not few.legends and all(axes.get_legend() for axes in few.axes)


def test_a_run_without_rows_is_a_user_error(tmp_path: Path):
    for _ in range(2):  # without the file, then with an empty one
        with pytest.raises(UserError, match="metrics.csv is missing or has no rows.*logger=csv"):
            plot_run(tmp_path)
        (tmp_path / "metrics.csv").write_text("responses\n")
