"""The settings of the algorithms, from the signatures and docstrings of their classes."""

from hydra.utils import get_class

from rlzoo.algos.base.needs import declared_needs
from rlzoo.cli.usage import algorithm_comments
from rlzoo.config.algorithm_nodes import BASE, class_files, class_node, nearest_class
from rlzoo.records.effects import declared_effects, effect_of
from rlzoo.utils.plain_values import leaves

from .markdown import code, escape
from .setting_rows import Row, change_text, default_text, settings_table


def rows_of(path: str) -> dict[str, Row]:
    """The row of each key that the node of a class has."""
    algorithm = get_class(path)
    meanings = {key: x for _, texts in algorithm_comments(path) for key, x in texts.items() if x}
    effects = {f"algo.{name}": x for name, x in declared_effects(algorithm).items()}
    needs = declared_needs(algorithm)
    rows = {}
    for name, default in leaves(class_node(path)):
        if name in ("_target_", "policy") or name.endswith("._partial_"):
            continue
        key = f"algo.{name}"
        meaning = escape(meanings.get(key) or meanings.get(key.removesuffix("._target_"), ""))
        if name in needs:
            remark = f"It needs `{needs[name]}`" if needs[name] else "It has no effect here"
            meaning = f"{meaning.removesuffix('.')}. {remark}."
        rows[key] = Row(default_text(default), meaning, change_text(effect_of(key, effects)))
    return rows


def class_section(path: str) -> list[str]:
    """The paragraphs for a class, with the settings in which it differs from its parent."""
    parent = nearest_class(get_class(path).__bases__[0])
    inherited = rows_of(parent)
    rows = rows_of(path)
    heading = f"### `algo={class_files()[path]}`"
    subject = f"The class {code(path.rpartition('.')[2])} has"
    if not rows.keys() >= inherited.keys():
        return [heading, f"{subject} only these settings:", settings_table(rows)]
    source = "shared settings" if parent == BASE else f"settings of `algo={class_files()[parent]}`"
    if own := {name: row for name, row in rows.items() if row != inherited.get(name)}:
        return [heading, f"{subject} the {source}, and these:", settings_table(own)]
    return [heading, f"{subject} the {source}."]


def algorithm_sections() -> list[str]:
    parts = ["### Shared settings of the algorithms", settings_table(rows_of(BASE))]
    for path in class_files():
        parts += [] if path == BASE else class_section(path)
    return parts
