"""A tensor does not depend on one that only gives it a dtype or a shape."""

import pytest
import torch

from rlzoo.learning.dependents import Dependents, Influenced


@pytest.mark.parametrize("tracker", [Dependents, Influenced])
@pytest.mark.parametrize("method", ["to", "type_as", "expand_as", "view_as", "reshape_as"])
def test_conversion_depends_only_on_the_converted_tensor(tracker, method):
    source = torch.ones(2)
    other = torch.ones(2, dtype=torch.float64)
    with tracker(source) as tracked:
        assert getattr(other, method)(source) not in tracked
        assert getattr(source, method)(other) in tracked
