"""The messages of a score record hold only what a checkpoint can store."""

import numpy as np

from rlzoo.rewards.records import plain_data


def test_numbers_stay_numbers_and_other_objects_become_text():
    messages = [{"content": (np.float32(1.5), np.int64(2), True, None, range(3))}]
    assert repr(plain_data(messages)) == repr([{"content": (1.5, 2, True, None, "range(0, 3)")}])
