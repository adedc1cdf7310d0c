"""Charts follow from the table of metrics."""

import re

from rlzoo.logs.metric_table import metric_table, name_pattern
from rlzoo.logs.panels import filled_panels


def test_each_curve_is_a_column_of_its_metric_and_each_panel_has_one():
    table = metric_table()
    for section in table.sections.values():
        for metric in section:
            pattern = "|".join(map(name_pattern, metric.names))
            for name in metric.curves:
                assert name in metric.names or re.fullmatch(pattern, name), name
    assert all(panel.columns for panel in table.panels)
    assert table.notes.keys() <= table.sections.keys()


def test_curves_have_their_positions_and_omitted_columns_are_not_drawn():
    names = ["val/pass_at_1", "val/pass_at_16", "reward/failed", "reward/short", "val/loss", "loss"]
    panels = filled_panels([{name: [1.0, 2.0] for name in names}])
    assert [(panel.title, [*panel.columns.items()]) for panel in panels] == [
        ("pass@k", [("val/pass_at_16", "validation, k = 16")]),
        ("Parts of the reward", [("reward/short", "short")]),
        ("Loss", [("loss", "training"), ("val/loss", "validation")]),
    ]
