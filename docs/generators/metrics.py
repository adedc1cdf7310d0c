"""The page of the columns of metrics.csv."""

from rlzoo.logs.metric_table import metric_table

from .markdown import code, contents, document, relink, table

INTRODUCTION = """\
These are the columns of a run's `metrics.csv`; [loggers](../output.md#loggers) get the same names.
A run has only the columns that it computes. In a name, `...` and words in capitals stand for any
text. Unless a table says otherwise, a value is the mean over the training responses of a rollout
step, or over their tokens. Log-probs, KL and entropy are in nats per token."""


def page() -> str:
    declared = metric_table()
    parts = [INTRODUCTION, contents(declared.sections)]
    for heading, metrics in declared.sections.items():
        rows = [(code(*metric.names), relink(metric.meaning)) for metric in metrics]
        note = relink(declared.notes.get(heading, ""))
        parts += [f"## {heading}", note, table(("column", "meaning"), rows)]
    return document("Metrics", "`rlzoo/logs/metrics.yaml`", parts)
