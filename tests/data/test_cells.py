"""A cell means the same after pandas or NumPy has written it as text."""

from itertools import product

import numpy as np
import pytest

from rlzoo.types import TOLERANCE, Prompt
from rlzoo.types.cells import parse_literal

TEXTS = ["a", "", " ", "np.array([1], dtype=int)", '"a" "b"', "'a', 'b'", "'\"\\", "} {\n%s"]


@pytest.mark.slow
@pytest.mark.parametrize("to_cell", [list, np.array, lambda items: [*np.array(items)]])
def test_list_survives_as_text(to_cell):
    lists = [[*pair] for pair in product(TEXTS, repeat=2)]
    chats = [[{"role": "user", "content": text} for text in texts] for texts in lists]
    for items in [*lists, *chats, [["a", "b"], ["c", "d"]], [2.5]]:
        assert parse_literal(str(to_cell(items))) == items
        assert parse_literal(str({"text": to_cell(items)})) == {"text": items}


@pytest.mark.parametrize("text", [str(np.arange(2000)), "['a' ... 'b']", "[1 000, 2]", "['a"])
def test_incomplete_or_ambiguous_list_is_refused(text):
    with pytest.raises(ValueError, match="Expecting"):
        parse_literal(text)


@pytest.mark.parametrize("cell", [None, ""])
def test_empty_tolerance_is_zero(cell):
    assert Prompt("id", "?", "1", row={TOLERANCE: cell}).tolerance == 0
