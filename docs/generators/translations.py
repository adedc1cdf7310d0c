"""The page of the settings of TRL and verl."""

from rlzoo.config.other_libraries import tables
from rlzoo.utils.other_libraries import settings

from .markdown import contents, document

INTRODUCTION = """\
The names are those of `GRPOConfig` in TRL 1.20, and of verl 0.9.1 without `actor_rollout_ref.`. If
you pass one of them to `rlzoo run`, the error gives the translation for your value.
[Coming from TRL or verl](../coming_from.md) has a whole run, and the defaults that differ."""


def page() -> str:
    parts = [INTRODUCTION, contents(settings()), "\n".join(tables()).rstrip()]
    return document("Settings of TRL and verl", "`rlzoo/utils/other_libraries.yaml`", parts)
