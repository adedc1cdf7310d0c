"""Chooses the prompt template (`data/template=auto`) for training data and benchmarks.

conf/data/template/auto.yaml sets its keys to `${unless_trained:VALUE}`. Unless the user overrides
such a key, it gets the value that the policy was trained with, or VALUE if that is unknown.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from rlzoo.config.names import to_container
from rlzoo.config.placeholders import is_supervised, placeholder_arguments
from rlzoo.config.secrets import is_users_argument
from rlzoo.config.settings import Settings, add_settings
from rlzoo.config.source_nodes import data_nodes, is_mixture
from rlzoo.data.log import without_data_log
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.data.templates import PromptSource, has_answers
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import CALL_KEYS, escaped
from rlzoo.models.trained_template import (
    CLASS_NAME,
    NO_TEXTS,
    PLAIN,
    SOURCES,
    prompt_keys,
    template_in,
    trained_template,
)
from rlzoo.types.sources import naming_source
from rlzoo.utils.cluster import is_first
from rlzoo.utils.plain_values import unescape, value_at
from rlzoo.utils.targets import build, is_node

log = logging.getLogger(__name__)

Template = Mapping[str, Any]
DEFAULT_CLASS = "rlzoo.data.templates.PromptTemplate"


def choose_template(
    cfg: Settings, resumed: Mapping[str, Any] | None, trained: Template | None = None
) -> None:
    """Resolves the prompt template of every training data set and evaluation benchmark.

    Args:
        resumed: the configuration in the checkpoint that the run resumes.
        trained: the template that the policy was trained with, if its weights are no longer those
            in its files.
    """
    before = template_in(resumed)
    if known := before or trained:
        trained = prompt_keys(known)
    else:
        # Saved rollouts already contain rendered prompts, so a run that trains on them uses their
        # prompt template.
        rollouts = cfg.get("replay") or cfg.datamodule.get("rollouts")
        trained = trained_template(rollouts, cfg.init_from, cfg.model.path)
    nodes = data_nodes(cfg)
    for name, data in nodes.items():
        if data.get("template"):
            own = trained and trained.get(SOURCES, {}).get(name, trained)
            with naming_source(name, nodes):
                choose_data_template(cfg, data, own)
            if not resumed and is_first() and (change := difference(data.template, own)):
                owner = "this run" if name is None else f"source {name!r}"
                log.warning(f"The prompt template of {owner} has {change}.")
    if template := next(iter(nodes.values())).get("template"):
        trained = copy_of_template(cfg, template)
        # For a mixture of data sets, use the first data set's template as the run's template, which
        # is saved with the policy.
        if is_mixture(cfg.data):
            add_settings(cfg.data, {"template": trained})
    choose_suite_templates(cfg.get("eval") or {}, trained, (resumed or {}).get("eval") or {})


def copy_of_template(cfg: Settings, template: Settings) -> dict[str, Any]:
    """Copies the template of the first data set, to be used elsewhere in `cfg`.

    The arguments of a user's class may be secret, so the copy only refers to them.
    """
    data = f"data.sources.{next(iter(cfg.data.sources))}.data" if is_mixture(cfg.data) else "data"
    values = to_container(template, resolve=True)
    own = values.keys() - {*PLAIN, *CALL_KEYS} if is_node(values) else ()
    return values | {
        key: f"${{{data}.template.{key}}}" for key in own if is_users_argument(values, key)
    }


def choose_data_template(cfg: Settings, data: Settings, trained: Template | None) -> None:
    """Resolves the template of one data set."""
    resolve_template(data.template, trained, partial(trains_on_answers, cfg, data))
    if is_supervised(cfg):
        # In supervised training, every example has a solution.
        data.template.only_with_answer = False


def choose_suite_templates(
    suites: Mapping[Any, Any], trained: Template | None, resumed: Mapping[str, Any]
) -> None:
    """Sets each benchmark's `auto` prompt template to the template used in training.

    The suites of a resumed run keep their templates, so that their scores stay comparable.
    """
    for name, suite in suites.items():
        if template := value_at(suite, "data.template"):
            before = template_in(resumed.get(name))
            resolve_template(template, prompt_keys(before) if before else trained, lambda: True)


def resolve_template(
    template: Settings,
    trained: Template | None,
    asks_for_answers: Callable[[], bool],
    setting: str = "data.template",
) -> None:
    """Fills in an `auto` prompt template, keeping the keys that the user has set.

    Other templates are left unchanged.

    Args:
        trained: the template that the policy was trained with, or None if it is unknown.
        asks_for_answers: a function that returns whether the questions have reference answers or
            solutions. If they have none and `trained` is None, the prompt does not ask for a boxed
            answer.
        setting: the template's name in an error message.

    Raises:
        UserError: the policy was trained with a custom class, and the user has chosen none.
    """
    written = to_container(template, resolve=False)
    unset = set(placeholder_arguments(template, "unless_trained"))
    if not unset:
        return
    if trained is None:
        values = to_container(template, resolve=True) | {"only_with_answer": False}
        if template.only_with_answer and not asks_for_answers():
            values |= NO_TEXTS
    else:
        if trained.get(CLASS_NAME) and written["_target_"] == DEFAULT_CLASS:
            raise UserError(
                f"The model was trained with the template class {trained[CLASS_NAME]}, and rlzoo"
                " imports no class that a model's files name. To use it, set"
                f" {setting}._target_={trained[CLASS_NAME]}. To prompt without it, choose a"
                " template, such as template=plain."
            )
        values = PLAIN | {k: x for k, x in trained.items() if k not in (SOURCES, CLASS_NAME)}
    unset |= {key for key in values if key not in NO_TEXTS and written.get(key) is None}
    if written["_target_"] == DEFAULT_CLASS:
        unset.add("_target_")
    # Only a user's command can put a reference into the arguments of their own class.
    values |= {key: escaped(values[key]) for key in values.keys() & PLAIN.keys()}
    add_settings(template, {key: value for key, value in values.items() if key in unset})


def trains_on_answers(cfg: Settings, data: Settings) -> bool:
    """Returns whether a training data set has reference answers or solutions.

    Only the first prompts are checked, and chats do not count. For supervised training on a corpus
    or on saved rollouts, the result is always True.
    """
    if cfg.datamodule.get("corpus") or cfg.datamodule.get("rollouts"):
        return True
    source: PromptSource = build(data)
    apply_on_too_long(source, cfg.datamodule.get("on_too_long"))
    # Only the prompt datasets `FilePrompts` and `Mixture` have the method `require`.
    if hasattr(source, "require"):
        source.require(solution=is_supervised(cfg))
    with without_data_log():
        return has_answers(source.load("train"))


def difference(template: Template, trained: Template | None) -> str | None:
    """Describes how a prompt template differs from the one used in training; None if equal."""
    if trained is None:
        return None
    now = as_written(template)
    before = as_written(trained)
    keys = [key for key in PLAIN if key != "only_with_answer" and now[key] != before[key]]
    if not keys:
        return None
    own = ", ".join(f"{key}={now[key]!r}" for key in keys)
    return f"{own}; the model was trained with {', '.join(repr(before[key]) for key in keys)}"


def as_written(template: Template) -> dict[str, Any]:
    keys = prompt_keys(template)
    return keys | {key: unescape(keys[key]) for key in NO_TEXTS if keys[key]}
