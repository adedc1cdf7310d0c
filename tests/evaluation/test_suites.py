"""Suites: every file of conf/eval, what it says of sampling, and what it finds."""

from pathlib import Path

import pytest
from hydra.utils import instantiate

from rlzoo.cli.evaluate import configuration, find_copy
from rlzoo.config.answers import adapt_suites
from rlzoo.engines.base import SamplingParams
from rlzoo.errors import UserError
from rlzoo.evaluation.suites import FEW, MANY, ask
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.conf_folder import conf_dir

SHARED = Path(__file__).parents[2].parent / "shared" / "data"
NAMES = sorted(path.stem for path in (conf_dir() / "eval").glob("*.yaml") if path.stem != "shared")
QUESTIONS = {
    "aime24": 30,
    "amc23": 40,
    "arithmetic": 512,
    "letter_counting": 1000,
    "gsm8k": 1319,
    "math500": 500,
    "minerva": 272,
    "olympiad": 675,
    "svamp": 1000,
}


@pytest.mark.slow
@pytest.mark.sweep("aime24", "arithmetic", "file")
@pytest.mark.parametrize("name", NAMES)
def test_every_suite_finds_its_questions(name):
    """Of local copies, where this machine has them."""
    for suite, node in configuration([f"eval={name}"]).eval.items():
        if suite in QUESTIONS and (SHARED.is_dir() or suite in ("arithmetic", "letter_counting")):
            node.path = find_copy(suite, str(SHARED), node.files) if node.files else None
            found = instantiate(node).data.load(node.split)
            assert len(found) == QUESTIONS[suite]
            assert set(node.by) <= {column for prompt in found for column in prompt.row}
        else:
            node.path = "mine.jsonl" if suite == "file" else None  # which has no data of its own
            assert instantiate(node).data.load  # the others' are on the hub


@pytest.mark.slow
def test_settings_of_one_suite_override_those_of_all():
    arguments = [
        "eval=[gvm,arithmetic]",
        "temperature=0.5",
        "eval.amc23.temperature=0.7",
        "top_k=9",
    ]
    found = configuration(arguments).eval
    assert (found.amc23.temperature, found.aime24.temperature) == (0.7, 0.5)
    assert (found.aime24.k, found.aime24.top_k, found.arithmetic.top_k) == (8, 9, 9)
    asked = {
        questions: ask("arithmetic", instantiate(node), load_tokenizer("tiny"))
        for questions in (99, 100)
        for node in [configuration(["eval=arithmetic"]).eval.arithmetic]
        if [node.data.__setitem__("num_test", questions)]
    }
    assert [asked[n].k for n in (99, 100)] == [MANY, FEW]
    assert asked[99].params == SamplingParams(0.8, 1024, 0.9, 0)  # the model's context


@pytest.mark.slow
@pytest.mark.parametrize("greedy", ["temperature=0", "top_k=1"])
@pytest.mark.parametrize("k, warns", [("k=null", False), ("k=1", False), ("k=4", True)])
def test_greedy_sampling_generates_one_response_to_each_question(caplog, greedy, k, warns):
    node = configuration(["eval=arithmetic", greedy, k]).eval.arithmetic
    assert ask("arithmetic", instantiate(node), load_tokenizer("tiny")).k == 1
    assert (f"k=4, because all responses are identical with {greedy}" in caplog.text) == warns


@pytest.mark.slow
@pytest.mark.parametrize("limit, warns", [("null", False), ("32768", True)])
def test_only_a_requested_length_warns_of_the_context(caplog, limit, warns):
    node = configuration(["eval=arithmetic", f"max_response_tokens={limit}"]).eval.arithmetic
    suite = ask("arithmetic", instantiate(node), load_tokenizer("tiny"))
    assert suite.params.max_response_tokens == 1024
    assert ("leave fewer than 32,768" in caplog.text) == warns


@pytest.mark.slow
def test_a_template_is_every_suites_but_where_one_has_its_own():
    own = "data/template@eval.amc23.data.template=user_boxed"
    found = configuration(["eval=[aime24,amc23]", "template=plain", own]).eval
    assert found.aime24.data.template.user_suffix == ""
    assert "output the final answer" in found.amc23.data.template.user_suffix
    with pytest.raises(UserError, match="qwen_boxed"):
        configuration(["eval=aime24", "template=qwen_boxd"])


@pytest.mark.slow
def test_a_question_that_leaves_no_room_for_a_response_is_named():
    tokenizer = load_tokenizer("tiny")
    tokenizer.token_limits = tokenizer.token_limits._replace(longest=4)
    node = configuration(["eval=arithmetic"]).eval.arithmetic
    with pytest.raises(
        UserError, match="eval.arithmetic: question .* no room for a response"
    ) as told:
        ask("arithmetic", instantiate(node), tokenizer)
    assert "datamodule" not in str(told.value)


def test_a_local_copy_is_found_by_name_and_never_guessed(tmp_path):
    for name in ("a/gsm8k/test.jsonl", "a/gsm8k/train.jsonl", "b/math500.parquet"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert find_copy("gsm8k", str(tmp_path), ["gsm8k/test"]).endswith("a/gsm8k/test.jsonl")
    for suffix in ("jsonl", "md", "py", "jsonl.metadata"):
        (tmp_path / "b" / f"svamp.{suffix}").touch()
    assert find_copy("svamp", str(tmp_path), ["SVAMP/test"]).endswith("b/svamp.jsonl")
    (tmp_path / "a" / "math500.jsonl").touch()
    with pytest.raises(UserError, match="several copies of math500"):
        find_copy("math500", str(tmp_path), ["math500"])


def test_a_copy_behind_links_is_found_once(tmp_path):
    copies = tmp_path / "copies"
    store = tmp_path / "store"
    copies.mkdir()
    store.mkdir()
    (store / "math500.jsonl").touch()
    for link, target in {copies / "a": store, copies / "b": store, store / "back": copies}.items():
        link.symlink_to(target)
    assert find_copy("math500", str(copies), ["math500"]) == str(copies / "a" / "math500.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize(("before", "expected"), [(None, "any"), ("any", "any"), ("auto", "auto")])
def test_suite_reads_answers_for_the_reward_unless_run_began_otherwise(before, expected):
    cfg = configuration(["eval=mine.jsonl", "reward=tests.helpers.number_run.share_of_digits"])
    (name,) = cfg.eval
    adapt_suites(cfg, before and {"eval": {name: {"data": {"answer_format": before}}}})
    data = cfg.eval[name].data
    assert (data.answer_column, data.answer_format) == ("optional", expected)
