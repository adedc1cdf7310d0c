"""The page of all settings."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rlzoo.cli.usage import choices
from rlzoo.declarations import Effect
from rlzoo.records.effects import effect_of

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
Write a setting as `KEY=VALUE`, and choose among the files of a group as `GROUP=CHOICE`. A short
name such as `kl_coef` is enough if it is unique. [Settings](../settings.md) has the rules and
examples, and [the last section](#changes-on-resume) explains the last column. "Paper" or "released
code" at the end of a meaning names the source of the default."""
CHANGES = """\
The last column of each table says what `rlzoo run` does if a [resume](../resuming.md) changes the
setting, and names the kind of change. `resume=weights` there means that only this kind of resume,
which resets the optimizer state, allows it."""
GROUPS = {  # with what a reader must know besides their files
    "model": "`model=NAME` or `model=DIRECTORY` is short for `model=hf model.path=...`. The model"
    " also sets the defaults that the tables give as `tiny` and `hf`.",
    "data": "`data=PATH` is short for `data=file data.path=PATH`.",
    "data/template": "`template=NAME` is short for `data/template=NAME`.",
    "reward": "`reward=MODULE.FUNCTION` names your own, and `reward=[A,B]` adds rewards up. The"
    " other choices have the settings of `reward=math` too, and `reward.model` is short for"
    " `reward.parts.PART.model`.",
    "algo": "`algo=MODULE.CLASS` names your own. Where a meaning says None, write `null` on the"
    " command line.",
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
MODELS = ("tiny", "hf")  # the files that set `sizes`
LEARNING_RATES = ("lr", "critic_lr")  # a run passes them on to the optimizer
CONNECTION = re.compile(r"\$\{(run_dir|model|trainer\.(devices|num_nodes)|oc\.select:.*)\}")
SIZE = re.compile(r"\$\{(sizes\.\w+)\}")


def is_setting(key: str, file: ConfigFile) -> bool:
    """Whether a key is for users, and not one that only connects the components."""
    value = file.values[key]
    is_internal = key.startswith(("hydra.", "sizes.")) or key.endswith(("_partial_", "_target_"))
    is_connection = CONNECTION.fullmatch(str(value)) or is_removed_part(key, value)
    return bool(file.comments[key]) and not is_internal and not is_connection


def is_removed_part(key: str, value: Any) -> bool:
    return value is None and re.fullmatch(r"reward\.parts\.\w+", key) is not None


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
    effects = first.effects() | dict.fromkeys(LEARNING_RATES, Effect.OPTIMIZER)
    rows = {}
    for key in new_keys(first):
        default = default_by_choice({name: file.values[key] for name, file in files.items()})
        change = change_text(effect_of(key, effects))
        rows[key] = Row(default, escape(first.comments[key]), change)
    return rows


def is_change(key: str, file: ConfigFile) -> bool:
    """Whether a key tells a choice from the files that it includes, with a value worth showing."""
    value = file.values[key]
    is_part = is_removed_part(key, value) or re.fullmatch(r"reward\.parts\.\w+\._target_", key)
    if key.startswith("algo.") or (is_part and file.bases):
        return True
    is_computed = str(value).startswith("${")
    return file.inherited.get(key, value) != value and not is_computed and "_target_" not in key


def what_it_sets(file: ConfigFile) -> str:
    """The files that a choice includes, and how it differs from them."""
    changes = {key: value for key, value in file.values.items() if is_change(key, file)}
    overrides = [code(f"{key}={value_text(x)}") for key, x in (file.choices | changes).items()]
    return ", ".join([*(f"all of `{base}`" for base in file.bases), *overrides])


def choices_table(group: str, files: Mapping[str, ConfigFile]) -> str:
    default = read_config("train").choices.get(group)
    header = ("choice", "what it is", "sets")
    rows = [
        (
            code(name) + " (default)" * (name == default),
            escape(choices(group)[name]),
            what_it_sets(file),
        )
        for name, file in files.items()
    ]
    width = 3 if any(row[2] for row in rows) else 2
    return table(header[:width], [row[:width] for row in rows])


def choice_sections(group: str, files: Mapping[str, ConfigFile]) -> Iterator[str]:
    """A table for each choice with settings of its own; equal choices share one."""
    equal: dict[Any, dict[str, ConfigFile]] = {}
    for name, file in files.items():
        targets = [value for key, value in file.values.items() if key.endswith("_target_")]
        if keys := new_keys(file):
            equal.setdefault((*targets, *keys), {})[name] = file
    bases = {base for file in files.values() for base in file.bases}
    for same in sorted(equal.values(), key=bases.isdisjoint):  # what others inherit comes first
        yield f"### {code(*(f'{group}={name}' for name in same))}"
        yield settings_table(rows_of(same))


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
        "Each benchmark has these settings. If one is null, `rlzoo evaluate` uses"
        " [its own](#rlzoo-evaluate), and validation uses the training value.",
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
        "[Curation](../curation.md) accepts the settings of [`data`](#data), and these:",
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
            "[Evaluation](../evaluation.md) uses the groups `eval`, `reward`, `engine` and"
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
