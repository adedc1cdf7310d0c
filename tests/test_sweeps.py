"""The cases of each sweep that CI runs."""

import pytest

OPTIONS = ("-p", "tests.helpers.sweeps", "--disable-plugin-autoload", "-W", "ignore")
TESTS = """
import pytest

@pytest.fixture(scope="module", params=["qwen2", "qwen2_moe", "llama"])
def family(request):
    return request.param

@pytest.mark.slow
@pytest.mark.sweep("qwen2")
@pytest.mark.parametrize("lora", [False, True])
def test_trained(family, lora): ...

@pytest.mark.sweep
@pytest.mark.parametrize("n", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_sizes(n): ...

@pytest.mark.slow
@pytest.mark.parametrize("scenario", range(2))
def test_no_sweep(scenario): ...
"""
COMMON = {
    "test_trained[qwen2-False]",
    "test_trained[qwen2-True]",
    "test_sizes[0]",
    "test_no_sweep[0]",
    "test_no_sweep[1]",
}


def collect(pytester, *arguments):
    """Names of the tests that pytest selects."""
    hooks = pytester.inline_run("--collect-only", *OPTIONS, *arguments)
    return {item.name for item in hooks.getcall("pytest_collection_finish").session.items}


def test_rare_cases_are_left_out_only_on_request(pytester):
    pytester.makepyfile(test_families=TESTS)
    assert len(collect(pytester)) == 6 + 2 + 2
    assert collect(pytester, "--common-cases") == COMMON


@pytest.mark.slow
@pytest.mark.parametrize(
    "folder, marks, words",
    [
        ("models", "sweep('gpt'), mark.parametrize('x', ['gpt2'])", "['gpt'] names none"),
        ("models", "sweep(), mark.slow, mark.parametrize('x', 'ab')", "Name a common one"),
        ("models", "sweep()", "not parametrized"),
        ("models", "sweep('a', shares=2), mark.parametrize('x', 'ab')", "not ['shares']"),
        ("compatibility", "sweep('a'), mark.parametrize('x', 'ab')", "always run"),
    ],
)
def test_wrong_marker_is_an_error(folder, marks, words, pytester):
    code = f"from pytest import mark\npytestmark = [mark.{marks}]\ndef test_wrong(x): ..."
    pytester.makepyfile(**{f"{folder}/test_wrong": code})
    result = pytester.runpytest_inprocess(*OPTIONS)
    result.assert_outcomes(errors=1)
    assert words in result.stdout.str()
