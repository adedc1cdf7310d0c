"""Charts follow from the table of metrics."""

import re

from rlzoo.logs.metric_table import metric_table, name_pattern


def test_each_curve_is_a_column_of_its_metric_and_each_panel_has_one():
    table = metric_table()
    for section in table.sections.values():
        for metric in section:
            pattern = "|".join(map(name_pattern, metric.names))
            for name in metric.curves:
                assert name in metric.names or re.fullmatch(pattern, name), name
    assert all(panel.columns for panel in table.panels)
    assert table.notes.keys() <= table.sections.keys()
