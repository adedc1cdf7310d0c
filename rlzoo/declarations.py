"""`Annotated` metadata for settings, such as the effect of changing one in a run.

def __init__(self, timeout: Annotated[Positive, Effect.NOTHING] = 120.0)
"""

import typing
from enum import Enum
from typing import Annotated, Any


class Declaration:
    """Base class of `Annotated` metadata that describes, but does not constrain, a setting."""


class Effect(Declaration, Enum):
    """How changing a setting affects a run; `rlzoo.records.comparison` uses it to compare runs.

    An argument that declares no effect inherits that of the enclosing configuration node; see
    `rlzoo.records.effects`.
    """

    # No result depends on the setting.
    NOTHING = "nothing"
    # The setting controls how long a run lasts, what it reports or how it uses the machine. A
    # resume may change it, although some such settings, like `max_staleness`, affect the results.
    EXECUTION = "execution"
    # The setting selects the prompts or the model weights. When a run resumes, the prompts or
    # weights themselves are compared, not the setting's value.
    CONTENT = "content"
    # Changing the setting affects the results only through rounding.
    ROUNDING = "rounding"
    # Changing the setting changes training from that point on.
    TRAINING = "training"
    # The setting configures the optimizer or its schedule, as `lr` does. An exact resume cannot
    # change it, since the optimizer's saved state holds the old value.
    OPTIMIZER = "optimizer"
    # Changing the setting changes training, and makes earlier rewards incomparable with later ones.
    REWARDS = "rewards"
    # Changing the setting makes earlier accuracies and rewards incomparable with later ones. Most
    # such settings also change training.
    SCORES = "scores"
    # Changing the setting makes it a different run, which cannot resume from this run's
    # checkpoints.
    RUN = "run"
    # Marks a change in the user's code, or in a file named by a setting. No setting is annotated
    # with this effect.
    CODE = "code"


def declarations_in(annotation: Any) -> list[Declaration]:
    if typing.get_origin(annotation) is not Annotated:
        return []
    return [item for item in typing.get_args(annotation)[1:] if isinstance(item, Declaration)]


def without_declarations(annotation: Any) -> Any:
    """Removes the `Declaration` metadata from an annotation, and keeps its type and bounds."""
    if not declarations_in(annotation):
        return annotation
    kind, *metadata = typing.get_args(annotation)
    others = [item for item in metadata if not isinstance(item, Declaration)]
    return Annotated[(kind, *others)] if others else kind
