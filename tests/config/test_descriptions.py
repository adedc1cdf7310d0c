"""A record notices another argument of a reward, in whatever form it is passed."""

import re
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch

from rlzoo.records.comparison import compare
from rlzoo.records.effects import Caller
from rlzoo.records.record import keys_of_outputs, make_record
from rlzoo.records.user_code import ModuleCode


def reward(words, completions):
    return [0.0 for _ in completions]


@dataclass
class Reward:
    words: Any

    def __call__(self, completions):
        return reward(self.words, completions)


FORMS = {
    "keyword": lambda value: partial(reward, words=value),
    "positional": lambda value: partial(reward, value),
    "field": Reward,
}
VALUES = {
    "text": str,
    "set": lambda word: {word, "a"},
    "long list": lambda word: [*"a" * 16, word],
    "nested": lambda word: {"a": [{word}]},
    "pattern": re.compile,
    "bytes": str.encode,
    "array": lambda word: np.array([word]),
    "tensor": lambda word: torch.tensor([len(word)], dtype=torch.bfloat16),
    "dataclass": Reward,
}


def record(form, value):
    return make_record({"reward": FORMS[form](value)}, Caller.EXACT)


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_other_data_is_a_difference_and_other_objects_are_none(form):
    for name, make in VALUES.items():
        first, same, other = (record(form, make(word)) for word in ("secret", "secret", "other"))
        assert compare(first, other) and not compare(first, same), name
        assert "secret" not in str(first), name
    assert not compare(record(form, [object()]), record(form, [object()]))


def test_positional_argument_is_the_same_setting_as_its_keyword():
    assert not compare(record("positional", "a"), record("keyword", "a"))


def test_a_script_s_reward_that_calls_eval_does_not_depend_on_the_call_that_trains():
    code = ModuleCode(b"def score(x): return eval(x)\nrun = train(score)", is_script=True)
    assert len([*code.use("score")]) == 1


def test_number_that_names_the_run_dir_is_no_output():
    assert keys_of_outputs({"kl_coef": 0.1, "cache": "0.1/judge"}, "0.1") == ["cache"]
