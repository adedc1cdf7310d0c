"""The page of all settings."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rlzoo.cli.usage import choices
from rlzoo.config.effects import effect_of
from rlzoo.declarations import Effect

from .algorithm_settings import algorithm_sections
from .config_files import ConfigFile, read_config
from .markdown import code, contents, document, escape, table
from .setting_rows import (
    Row,
    change_text,
    changes_table,
    default_text,
    settings_table,
    value_text,
)

INTRODUCTION = """\
Write a setting as `KEY=VALUE`, and choose among the files of a group as `GROUP=CHOICE`. A short name
such as `kl_coef` is enough if it is unique. [Settings](../settings.md) has the rules and examples."""
CHANGES = """\
The last column of each table says what `rlzoo run` does if a [resume](../resuming.md) changes the
setting, and names the kind of change. `resume=weights` there means that only this kind of resume,
which starts the optimizer anew, allows it."""
GROUPS = {  # with what a reader must know besides their files
    "model": "`model=NAME` or `model=DIRECTORY` is short for `model=hf model.path=...`. The model"
    " also sets the defaults that the tables give as `tiny` and `hf`.",
    "data": "`data=PATH` is short for `data=file data.path=PATH`.",
    "data/template": "`template=NAME` is short for `data/template=NAME`.",
    "reward": "`reward=MODULE.FUNCTION` names your own, and `reward=[A,B]` adds rewards up. The"
    " other choices have the settings of `reward=math` too.",
    "algo": "`algo=MODULE.CLASS` names your own.",
    "sampler": "`sampler=MODULE.CLASS` names your own.",
    "datamodule": "The algorithm chooses the data module.",
    "environment": "By default, a run has none.",
    "engine": "`engine=auto` has the settings of both engines, as `engine.vllm.KEY` and"
    " `engine.transformers.KEY`; `engine.KEY` is short for either.",
    "trainer": "",
    "strategy": "",
    "callbacks": "The algorithm chooses the callbacks. `+callbacks.NAME._target_=MODULE.CLASS` adds"
    " your own.",
    "logger": "",
}
MODELS = ("tiny", "hf")  # the files that `sizes` come from; "declared" is made by `model=DIRECTORY`
READERS = {"lr": "algo.optimizer.lr", "critic_lr": "algo.critic_lr"}  # of keys of the model's file
SIZE = re.compile(r"\$\{(sizes\.\w+)\}")


def is_setting(key: str, file: ConfigFile) -> bool:
    """Whether a key is for users: it has a comment, and does not say how to build an object."""
    is_internal = key.startswith(("hydra.", "sizes.")) or key.endswith(("_partial_", "_target_"))
    is_removal = file.values[key] is None and ".parts." in key and key.count(".") == 2
    return bool(file.comments.get(key)) and not is_internal and not is_removal


def new_keys(file: ConfigFile) -> list[str]:
    return [key for key in file.values if is_setting(key, file) and key not in file.inherited]


def default_by_choice(values: Mapping[str, Any]) -> str:
    """The default of a key, or that of each choice if they differ."""
    texts = {name: describe_default(value) for name, value in values.items()}
    if len({*texts.values()}) == 1:
        return next(iter(texts.values()))
    return "; ".join(f"{name}: {text}" for name, text in texts.items())


def describe_default(value: Any) -> str:
    if size := SIZE.fullmatch(str(value)):
        return default_by_choice({x: read_config(f"model/{x}").values[size[1]] for x in MODELS})
    return default_text(value)


def rows_of(files: Mapping[str, ConfigFile]) -> dict[str, Row]:
    """The rows of the settings that some choices introduce; all of them have the same keys."""
    first = next(iter(files.values()))
    effects = first.effects() | dict.fromkeys(READERS.values(), Effect.OPTIMIZER)
    rows = {}
    for key in new_keys(first):
        default = default_by_choice({name: file.values[key] for name, file in files.items()})
        meaning = max((file.comments[key] for file in files.values()), key=len)
        change = change_text(effect_of(READERS.get(key, key), effects))
        rows[key] = Row(default, escape(meaning), change)
    return rows


def what_it_sets(file: ConfigFile, is_algorithm: bool = False) -> str:
    """The choices of other groups that a file makes, and the inherited values that it changes."""
    changed = {
        key: value
        for key, value in file.values.items()
        if is_algorithm or (file.inherited.get(key, value) != value and "_target_" not in key)
    }
    return code(*(f"{key}={value_text(x)}" for key, x in (file.choices | changed).items()))


def choices_table(group: str, files: Mapping[str, ConfigFile]) -> str:
    default = read_config("train").choices.get(f"/{group}")
    header = ("choice", "what it is", "sets")
    rows = [
        (
            code(name) + " (default)" * (name == default),
            escape(choices(group)[name]),
            ", ".join(filter(None, (base_text(file), what_it_sets(file, group == "algo")))),
        )
        for name, file in files.items()
    ]
    width = 3 if any(row[2] for row in rows) else 2
    return table(header[:width], [row[:width] for row in rows])


def base_text(file: ConfigFile) -> str:
    return f"all of {code(*file.bases)}" if file.bases else ""


def choice_sections(group: str, files: Mapping[str, ConfigFile]) -> Iterator[str]:
    """A table for each choice with settings of its own; equal choices share one."""
    equal: dict[Any, dict[str, ConfigFile]] = {}
    for name, file in files.items():
        targets = [value for key, value in file.values.items() if key.endswith("_target_")]
        if keys := new_keys(file):
            equal.setdefault((*targets, *keys), {})[name] = file
    has_bases = {key: any(x.bases for x in same.values()) for key, same in equal.items()}
    for key in sorted(equal, key=has_bases.__getitem__):  # what others inherit comes first
        yield f"### {code(*(f'{group}={name}' for name in equal[key]))}"
        yield settings_table(rows_of(equal[key]))


def group_section(group: str) -> list[str]:
    files = {name: read_config(f"{group}/{name}") for name in choices(group)}
    sections = algorithm_sections() if group == "algo" else choice_sections(group, files)
    return [GROUPS[group], choices_table(group, files), *sections]


def list_of_choices(group: str) -> str:
    rows = [(code(name), escape(about)) for name, about in choices(group).items()]
    return table(("choice", "what it is"), rows)


def file_rows(name: str) -> dict[str, Row]:
    return rows_of({name: read_config(name)})


def run_sections() -> dict[str, Sequence[str]]:
    rows = file_rows("train")
    limits = {key: row for key, row in rows.items() if key.startswith("limits.")}
    others = {key: row for key, row in rows.items() if key not in limits}
    note = read_config("train").comments["limits"]
    return {
        "Run": [settings_table(others)],
        "Limits": [f"{note[0].upper()}{note[1:]}.", settings_table(limits)],
    }


def eval_section() -> list[str]:
    rows = {x.replace("eval.", "eval.NAME."): row for x, row in file_rows("eval/shared").items()}
    return [
        "`eval=[A,B]` chooses [benchmarks](../evaluation.md), for validation or `rlzoo evaluate`.",
        list_of_choices("eval"),
        "Each benchmark has these settings. Where one is null, `rlzoo evaluate` takes"
        " [its own](#rlzoo-evaluate), and a validation takes that of training.",
        settings_table(rows),
    ]


def curate_section() -> list[str]:
    stages = {
        key: row
        for name in choices("curate")
        if f"curate.{name}._target_" in read_config(f"curate/{name}").values
        for key, row in file_rows(f"curate/{name}").items()
    }
    return [
        "[Curation](../curation.md) takes the settings of [`data`](#data), and these:",
        settings_table(file_rows("curate"), with_changes=False),
        "`curate=[A,B]` chooses the stages, in their order:",
        list_of_choices("curate"),
        settings_table(stages, with_changes=False),
    ]


def page() -> str:
    sections = run_sections() | {code(group): group_section(group) for group in GROUPS}
    sections |= {
        "`eval`": eval_section(),
        "`experiment`": [
            "`experiment=NAME` applies a recipe; `--cfg job` prints its settings.",
            list_of_choices("experiment"),
        ],
        "`rlzoo evaluate`": [
            "[Evaluation](../evaluation.md) takes the groups `eval`, `reward`, `engine` and"
            " `environment`, and these settings:",
            settings_table(file_rows("evaluate"), with_changes=False),
        ],
        "`rlzoo curate`": curate_section(),
        "Changes on resume": [CHANGES, changes_table()],
    }
    parts = [INTRODUCTION, contents(sections)]
    for heading, paragraphs in sections.items():
        parts += [f"## {heading}", *paragraphs]
    source = "the comments in `conf/`, and the signatures and docstrings of the classes"
    return document("All settings", source, parts)
