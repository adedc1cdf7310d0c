"""`sampler=auto` with a part left out, for the study."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from rlzoo.samplers import Auto
from rlzoo.samplers.auto import Difficulty
from rlzoo.types import Prompt


class AnyLength(Auto):
    """Goes by p (1 - p) alone."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.difficulty = OfOneLength()


class OfOneLength(Difficulty):
    def predict(self, prompts: Sequence[Prompt]) -> tuple[np.ndarray, np.ndarray]:
        return super().predict(prompts)[0], np.ones(len(prompts))
