"""A variant of GVM that shows what its gradient norms do."""

import numpy as np

from rlzoo.samplers import GVM


class WithoutNorms(GVM):
    """Budgets from pass rates alone: G = 1 for every prompt."""

    def prompt_weights(
        self, accept_rates: np.ndarray, grad_norms: np.ndarray, lengths: np.ndarray
    ) -> np.ndarray:
        ones = np.ones_like(grad_norms)
        return super().prompt_weights(accept_rates, ones, ones)
