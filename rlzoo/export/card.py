"""The model card of an exported policy: how it was trained, at what cost, and how to use it."""

import html
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from huggingface_hub import ModelCardData

from rlzoo.data.files import is_hub_name
from rlzoo.export.settings import write_settings
from rlzoo.logs.loggers import AVG, VAL_REWARD, first_comparable_row, read_rows
from rlzoo.logs.scores import VAL_AGREEMENT, score_history
from rlzoo.models.adapter_paths import split_base
from rlzoo.utils.own_files import foreign_files, has_record, write_text
from rlzoo.utils.plain_values import plain_value, unescape, value_at

CARD = """\
---
{metadata}
---

# {base}, trained with {algorithm}

This model was trained with rlzoo, by {method}.

| | |
|---|---|
{rows}

```python
from transformers import pipeline

generate = pipeline("text-generation", "{name}")  # the name on the hub, or the folder
question = "What is 12 + 30?"
{prompt}
options = {{"max_new_tokens": {max_tokens}, "tokenizer": generate.tokenizer}}  # for stop strings
{arguments}print(generate(prompt, return_full_text=False, **options)[0]["generated_text"])
```

`rlzoo run --config rlzoo_config.yaml` repeats the run with the settings in this folder.
An upload lacks the directories of local files and the arguments of custom components, such as
rewards, so add those yourself.
"""


def write_card(
    folder: Path, config: Mapping[str, Any], summary: Mapping[str, Any], name: str = "."
) -> None:
    """Writes the model card and the run's settings into a model's folder; see `write_readme`."""
    write_readme(folder, config, summary, name)
    write_settings(folder, config)


def write_readme(
    folder: Path, config: Mapping[str, Any], summary: Mapping[str, Any], name: str
) -> None:
    """Writes the model card, README.md, into a model's folder.

    A README.md that the user has edited in a run's `policy/` is not overwritten.

    Args:
        config, summary: the run's settings, and its costs and scores as in `summary.json`.
        name: the hub name or path with which the card's example code loads the model.
    """
    card = model_card(config, summary, name)
    # rlzoo keeps a list of the files that it has written, and this is the model card's entry. The
    # path is relative to the run directory, which holds the list. The list is not in `policy/`,
    # because people upload that folder.
    card_name = "policy/README.md"
    if folder.name != "policy" or not has_record(folder.parent):
        (folder / "README.md").write_text(card, encoding="utf-8")
    elif not foreign_files(folder.parent, [card_name]):
        write_text(folder.parent, card_name, card)


def data_name(config: Mapping[str, Any]) -> str:
    """Names the training data for the model card.

    The name consists of the data sets' names, the file names, or the class that generates the data.
    """
    if sources := value_at(config, "data.sources"):
        return ", ".join(
            html.escape(unescape(x["name"])).replace("|", r"\|") for x in sources.values()
        )
    path = value_at(config, "data.path") or target_name(config, "data")
    paths = [path] if isinstance(path, str) else path
    return ", ".join(Path(name).name for name in paths)


def model_card(config: Mapping[str, Any], summary: Mapping[str, Any], name: str) -> str:
    """Returns the text of the model card; see `write_readme`."""
    _, base = split_base(str(value_at(config, "model.path")))
    data = value_at(config, "data.path")
    dataset = data if isinstance(data, str) and is_hub_name(data) else None
    algorithm = target_name(config, "algo")
    max_tokens = "datamodule.max_response_tokens"
    # Only the data module of supervised training has a `batch_size`.
    is_supervised = algorithm == "SFT" or value_at(config, "datamodule.batch_size") is not None
    metadata = ModelCardData(
        base_model=base if is_hub_name(base) else None,
        datasets=dataset,
        library_name="transformers",
        pipeline_tag="text-generation",
        tags=["rlzoo", *([] if is_supervised else ["reinforcement-learning"])],
    )
    facts = {
        "base model": base if is_hub_name(base) else "/".join(Path(base).parts[-2:]),
        "data": dataset or data_name(config),
        "algorithm": algorithm,
        "reward": "" if is_supervised else reward_text(config),
        "sampler": target_name(config, "sampler"),
        "seed": value_at(config, "seed"),
        **costs(summary),
        **validation(summary),
    }
    return CARD.format(
        metadata=metadata.to_yaml(),
        name=name,
        base=facts["base model"],
        algorithm=algorithm,
        method="supervised training" if is_supervised else "reinforcement learning",
        rows="\n".join(f"| {title} | {x} |" for title, x in facts.items() if x not in ("", None)),
        prompt=prompt_code(value_at(config, "data.template") or {}),
        arguments=arguments_code(value_at(config, "data.template") or {}),
        max_tokens=value_at(config, max_tokens) or 1024,
    )


def target_name(config: Mapping[str, Any], group: str) -> str:
    """Returns the name of the class that a config group's `_target_` refers to."""
    return str(value_at(config, f"{group}._target_") or "").rpartition(".")[2]


def reward_text(config: Mapping[str, Any]) -> str:
    """Formats the reward as a weighted sum of functions, such as `MathReward + 0.5 short`.

    If data sets have their own rewards, the text is just `by source`.
    """
    if any((value_at(config, "reward_by_source") or {}).values()):
        return "by source"
    parts = value_at(config, "reward.parts") or {"": value_at(config, "reward")}
    texts = []
    for part in filter(None, parts.values()):
        weight = part.get("weight", 1)
        name = str(part.get("_target_")).rpartition(".")[2]
        texts.append(name if weight == 1 else f"{weight:g} {name}")
    return " + ".join(texts)


def prompt_code(template: Mapping[str, Any]) -> str:
    """Returns the line that applies the prompt template in the model card's example code."""
    texts = template.get("user_prefix") or "", template.get("user_suffix") or ""
    prefix, suffix = (repr(unescape(str(text))) if text else "" for text in texts)
    question = " + ".join(filter(None, (prefix, "question", suffix)))
    if not template.get("apply_chat_template", True):
        return f"prompt = {question}"
    system = unescape(str(template.get("system") or ""))
    first = f'{{"role": "system", "content": {system!r}}}, ' if system else ""
    return f'prompt = [{first}{{"role": "user", "content": {question}}}]'


def arguments_code(template: Mapping[str, Any]) -> str:
    """Returns the line of example code that passes the chat template's arguments, if any."""
    if not template.get("arguments"):
        return ""
    arguments = plain_value(template["arguments"])
    return f'options["tokenizer_encode_kwargs"] = {arguments!r}  # for the chat template\n'


def costs(summary: Mapping[str, Any]) -> dict[str, str]:
    """Returns the run's costs for the model card's table, as {row title: text}."""
    names = {
        "responses": "training responses",
        "tokens": "generated tokens",
        "updates": "optimizer steps",
    }
    rows = {title: f"{summary[name]:,.0f}" for name, title in names.items() if summary.get(name)}
    return rows | ({"hours": f"{summary['seconds'] / 3600:.2f}"} if "seconds" in summary else {})


def validation(summary: Mapping[str, Any]) -> dict[str, str]:
    """Returns the model card's table rows on validation accuracy before and after training.

    If the reward does not judge responses as correct or wrong, the mean reward is reported instead.
    """
    # `val_since` is set if a resume has changed what the score means.
    before = "earlier in the run" if summary.get("val_since") else "before"
    scores = {}
    for key, last in summary.items():
        if key.startswith("val_avg_at_") and key.endswith("_last"):
            k = key.removeprefix("val_avg_at_").removesuffix("_last")
            first = summary[key.replace("_last", "_first")]
            scores[f"validation accuracy, {k} responses to each question"] = (
                f"{first:.1%} {before}, {last:.1%} after training"
            )
    if "val_agreement_last" in summary:
        first = summary["val_agreement_first"]
        last = summary["val_agreement_last"]
        scores["agreement with the majority vote in validation"] = (
            f"{first:.1%} {before}, {last:.1%} after training"
        )
    if not scores and "val_reward_last" in summary:
        first = summary["val_reward_first"]
        last = summary["val_reward_last"]
        scores["mean reward in validation"] = f"{first:.3g} {before}, {last:.3g} after training"
    return scores


def summary_at(run_dir: Path, rollout_step: int) -> dict[str, float]:
    """Rebuilds a run's summary (costs and scores) from metrics.csv, up to `rollout_step`.

    It has scores only if the weights of that step were validated.
    """
    rows = read_rows(run_dir / "metrics.csv")
    rows = [x for x in rows if x.get("rollout_step") and int(x["rollout_step"]) <= rollout_step]
    if not rows:
        return {}
    metrics = {column: [float(x.get(column) or "nan") for x in rows] for column in rows[0]}
    steps = metrics["rollout_step"]
    summary = {"val_since": steps[first_comparable_row(metrics)]}
    for column, values in metrics.items():
        name = column.removeprefix("time/").replace("/", "_")
        is_score = column.startswith(AVG) or column in (VAL_REWARD, VAL_AGREEMENT)
        start = first_comparable_row(metrics, column) if is_score else 0
        history = score_history(steps[start:], values[start:])
        if not is_score and history.scores:
            summary[name] = history.scores[-1]
        elif history.trained and history.steps[-1] == rollout_step:
            summary[f"{name}_first"] = history.first
            summary[f"{name}_last"] = history.final()
    return summary
