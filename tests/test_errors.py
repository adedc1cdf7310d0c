"""An error is reported at the line of the user's code that led to it."""

import json
import shlex

import numpy as np
import pytest
import yaml

from rlzoo.errors import check_at_least, convert_text, describe_raised

CALLS = {
    "own code": lambda: 1 / 0,
    "standard library": lambda: json.loads("{"),
    "installed package": lambda: yaml.safe_load("{"),
    "compiled package": lambda: np.random.default_rng(0).choice([]),
    "rlzoo": lambda: check_at_least("k", 0, 1),
    "code without a file": lambda: eval("1 / 0"),
}


@pytest.mark.parametrize("name", CALLS)
def test_innermost_line_of_the_user_is_named(name):
    with pytest.raises((ArithmeticError, ValueError, yaml.YAMLError)) as raised:
        CALLS[name]()
    line = CALLS[name].__code__.co_firstlineno
    assert describe_raised(raised.value).endswith(f"({__file__}, line {line})")


def test_conversion_command_names_the_file_as_one_word():
    file = "Ann's rows (1).csv"
    assert file in shlex.split(convert_text(file))


def test_last_line_is_named_if_all_code_is_installed():
    with pytest.raises(ValueError) as raised:
        json.loads("{")
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert json.decoder.__file__ in describe_raised(error)
