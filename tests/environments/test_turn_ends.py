"""A base model stops where its chat template ends a turn."""

import json
import shutil
from pathlib import Path

import pandas as pd
import pytest
from transformers import GenerationConfig

import rlzoo
from rlzoo.config.assembly.parts import build_parts
from rlzoo.config.composition import compose_config
from rlzoo.data.templates import PromptTemplate
from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.environments.turn_ends import episode_stop_ids
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.models.tokenizer import load_tokenizer
from tests.data.shared_data import needs_data
from tests.environments.call_templates import CHANNELS, PUBLISHED, TEMPLATES, tokenizer_with
from tests.environments.calling import OPTIONS, rollouts
from tests.helpers import warm

TINY_TOKENIZER = load_tokenizer("tiny")
END, PAD = TINY_TOKENIZER.convert_tokens_to_ids(["<|end|>", "<|pad|>"])
CHAT = "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}ENDING{% endfor %}"


@pytest.fixture
def base_model(tmp_path) -> Path:
    """The tiny policy, whose files name another EOS token than the one that ends its turns."""
    folder = Path(shutil.copytree(TINY, tmp_path / "base"))
    for name in ("config.json", "generation_config.json", "tokenizer_config.json"):
        eos = {"eos_token": "<|pad|>"} if name.startswith("tokenizer") else {"eos_token_id": PAD}
        (folder / name).write_text(json.dumps(json.loads((folder / name).read_text()) | eos))
    return folder


def added_tokens(tokenizer, eos: str) -> list[str]:
    eos_ids = [tokenizer.convert_tokens_to_ids(eos)]
    return tokenizer.convert_ids_to_tokens(
        episode_stop_ids(PromptTemplate(), tokenizer, eos_ids)[1:]
    )


@pytest.mark.parametrize(
    "ending, expected",
    [
        ("<|end|>\n", ["<|end|>"]),
        ("\n</answer> <|end|>", ["<|end|>"]),
        ("{{ '<|end|>' + '<|pad|>' * loop.last }}", ["<|end|>"]),  # Phi-3
        ("", ["<|user|>"]),  # GLM
        ("<|end|><|pad|>", []),
    ],
)
def test_token_that_ends_an_answer_is_found(ending, expected):
    tokenizer = load_tokenizer("tiny")
    tokenizer.add_tokens(["</answer>"])
    tokenizer.chat_template = CHAT.replace("ENDING", ending)
    assert added_tokens(tokenizer, "<|pad|>") == expected


def test_end_of_a_call_is_added_but_not_that_of_a_thought():
    tokenizer, _ = tokenizer_with("channels")
    assert tokenizer.chat_template == CHANNELS
    assert added_tokens(tokenizer, "<|return|>") == ["<|call|>"]


def test_closing_tag_of_a_call_does_not_end_the_turn():
    tokenizer = load_tokenizer("tiny")
    tokenizer.add_tokens(["</call>"], special_tokens=True)
    ending = "{{ '<|system|>' if m.tool_calls else '<|end|>' }}{% endfor %}{% if add"
    template = TEMPLATES["json in tags"]
    tokenizer.chat_template = template.replace("<|end|>{% endfor %}{% if add", ending)
    assert added_tokens(tokenizer, "<|end|>") == ["<|system|>"]


@pytest.mark.slow
@needs_data
@pytest.mark.parametrize("name", PUBLISHED)
def test_published_end_tokens_follow_from_the_template(name):
    tokenizer, end_ids = tokenizer_with(name)
    # These tokens occur beside the end of a turn, and must not be taken for it.
    others = ['<|"|>', "<tool_call|>", "</tool_call>", "<|start|>", "<|im_start|>"]
    tokenizer.add_tokens(others, special_tokens=True)
    # This version of Gemma 4's template ends a call as it ends any other turn.
    expected = end_ids[:1] if name == "gemma-4-E2B-it" else end_ids
    assert episode_stop_ids(PromptTemplate(), tokenizer, [PAD]) == [PAD, *expected]
    assert episode_stop_ids(PromptTemplate(), tokenizer, end_ids) == end_ids


def test_template_without_an_end_token_is_an_error():
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    with pytest.raises(UserError, match="none of the model's EOS tokens .* Set tokenizer="):
        Environment(tools=[calculator]).prepare(PromptTemplate(), tokenizer, [END])


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting, expected",
    [
        ("seed=0", {PAD, END}),
        ("end_of_turn=eos_token", {PAD}),
        ("data.template.apply_chat_template=false", {PAD}),
        ("environment=calculator end_of_turn=eos_token", {PAD, END}),
        ("environment=guess_number", {PAD, END}),
        ("agent=tests.combinations.runs.second_thought", {PAD, END}),
    ],
)
def test_engine_stops_at_the_turns_end(base_model, setting, expected):
    cfg = compose_config([f"model={base_model}", "engine=transformers", *setting.split()], "train")
    parts = build_parts(cfg)
    assert {*parts.engine.eos_token_ids} == expected
    parts.reward.close()


@pytest.mark.parametrize("paper", ["gvm/grpo_uniform", "minimalist/grpo"])
@pytest.mark.slow
def test_paper_recipe_stops_only_at_eos_tokens(paper):
    cfg = compose_config([f"experiment={paper}_qwen25_math_15b"], "train")
    assert cfg.datamodule.end_of_turn == "eos_token"
    suites = compose_config([f"eval={paper.partition('/')[0]}"], "evaluate").eval.values()
    assert {suite.end_of_turn for suite in suites} == {"eos_token"}


@pytest.mark.slow
@pytest.mark.parametrize("end_of_turn", ["template", "eos_token"])
def test_evaluation_and_resume_stop_like_their_run(base_model, tmp_path, end_of_turn):
    settings = {"model": base_model, "run_dir": tmp_path / "run", "engine": "transformers"}
    settings |= {"responses_per_step": 8, "max_response_tokens": 48, "num_val": 1, "report": False}
    with warm.process_kept():
        rlzoo.train(**settings, max_responses=8, end_of_turn=end_of_turn)
        run = rlzoo.train(**settings, max_responses=16, ckpt_path="last")
        rows = [{"question": "What is 11 + 12?", "answer": "23"}]
        run.evaluate(rows, k=1, max_response_tokens=48, run_dir=tmp_path / "evaluation")
    (evaluated,) = (tmp_path / "evaluation").rglob("responses/*/*.parquet")
    for table in (run.rollouts, pd.read_parquet(evaluated)):
        goes_on = table["response"].str.contains(r"<\|end\|>.")
        assert goes_on.any() == (end_of_turn == "eos_token")


@pytest.mark.slow
@pytest.mark.heavy
def test_base_model_has_the_episodes_of_the_chat_model(base_model, tmp_path):
    chat, base = tmp_path / "chat", tmp_path / "run"
    settings = (*OPTIONS, "engine=transformers", "callbacks.validation=null")
    warm.passed(chat, *settings, small=False)
    settings += (f"model.path={base_model}",)
    warm.passed(base, *settings, "limits.max_responses=16", small=False)
    warm.passed(base, *settings, "ckpt_path=last", small=False)
    first_step = [rollouts(run_dir, "step_000000*") for run_dir in (chat, base)]
    assert first_step[0]["response"].tolist() == first_step[1]["response"].tolist()
    assert len(rollouts(base)) == 32 and rollouts(base)["tool_calls"].all()
    assert {*GenerationConfig.from_pretrained(base / "policy").eos_token_id} == {PAD, END}

    # The initial model lacks the token in its files, so an evaluation has to add it too.
    sizes = {"eval.arithmetic.data.num_test": 2, "eval.arithmetic.k": 1, "max_response_tokens": 96}
    initial = str(base / "config.yaml")
    rlzoo.load(base).evaluate("arithmetic", model=initial, reward="environment", **sizes)
    (responses,) = base.rglob("responses")
    assert pd.read_parquet(responses)["tool_calls"].all()
