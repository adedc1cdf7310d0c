"""Prompts that are texts for other frameworks, and chat templates as public models have them."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from rlzoo.config.assembly.templates import choose_template
from rlzoo.config.python_overrides import configured_by
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt
from tests.helpers.overrides import compose

pytestmark = pytest.mark.slow

QUESTION = [Prompt("a", "1+1?", "2")]
START = "<|user|>1+1?<|assistant|>"


@pytest.fixture
def tokenizer() -> PreTrainedTokenizerBase:
    return load_tokenizer("tiny")


def render(tokenizer: PreTrainedTokenizerBase, **settings: Any) -> str:
    """The prompt of QUESTION as the policy reads it."""
    (prompt,) = PromptTemplate(**settings).encode(QUESTION, tokenizer, 500)
    return str(tokenizer.decode(prompt.token_ids))


def add_bos(tokenizer: PreTrainedTokenizerBase, bos: str) -> None:
    """Lets the tokenizer begin each text with a token."""
    tokenizer.bos_token = bos
    tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
        single=f"{bos} $A", special_tokens=[(bos, tokenizer.bos_token_id)]
    )


# --- text without a chat template


def raw_prompts(folder: Path, rows: list[dict[str, Any]], **settings: Any) -> FilePrompts:
    path = folder / "data.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    template = PromptTemplate(apply_chat_template=False)
    return FilePrompts(str(path), template=template, val_fraction=0, test_fraction=0, **settings)


@pytest.mark.parametrize(
    "text",
    [
        "Q: 2 + 3\nA:",
        "  Once upon a time ",
        "<|user|>Make 24.<|assistant|>Let me solve this.\n<think>",
        "User: 2 + 3?\nAssistant: <think>\n",
    ],
)
@pytest.mark.parametrize("other", [{}, {"question": "2 + 3"}, {"choices": ["4", "5"]}])
def test_raw_prompt_is_the_text_of_the_data(
    tmp_path: Path, tokenizer: PreTrainedTokenizerBase, text: str, other: dict[str, Any]
) -> None:
    rows = [{"prompt": f"{i}{text}", "answer": "5"} | other for i in range(3)]
    rows += [{"prompt": text, "answer": "5"} | other]
    source = raw_prompts(tmp_path, rows)
    encoded = source.template.encode(source.load("train"), tokenizer, 500)
    assert [prompt.token_ids for prompt in encoded] == [
        tuple(tokenizer(row["prompt"]).input_ids) for row in rows
    ]
    assert encoded[-1].opens_think == ("<think>" in text)
    assert encoded[-1].question == text  # what reward functions get


@pytest.mark.parametrize("name", ["a.txt", "a.csv"])
def test_raw_prompt_of_a_text_file_keeps_its_spaces(tmp_path: Path, name: str) -> None:
    header = {"a.txt": "", "a.csv": "prompt\n"}[name]
    (tmp_path / name).write_text(header + " Once \n\nTwice  \n")
    template = PromptTemplate(apply_chat_template=False)
    options: dict[str, Any] = {"val_fraction": 0, "test_fraction": 0, "answer_column": None}
    source = FilePrompts(str(tmp_path / name), template=template, **options)
    assert [prompt.question for prompt in source.load("train")] == [" Once ", "Twice  "]


def test_raw_prompt_begins_with_one_bos_token(tokenizer: PreTrainedTokenizerBase) -> None:
    add_bos(tokenizer, "<|user|>")
    template = PromptTemplate(apply_chat_template=False)
    prompts = [Prompt("a", "1+1?", ""), Prompt("b", START, "")]
    texts = [tokenizer.decode(p.token_ids) for p in template.encode(prompts, tokenizer, 500)]
    assert texts == ["<|user|>1+1?", START]


def test_first_word_after_bos_is_that_of_the_tokenizer() -> None:
    """Sentencepiece marks the first word of a text, but not one after a special token."""
    vocabulary = {token: i for i, token in enumerate(["<s>", "</s>", "▁", *"Q:1+?"])}
    backend = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>", bos_token="<s>")
    add_bos(tokenizer, "<s>")
    (prompt,) = PromptTemplate().encode(QUESTION, tokenizer, 500)  # a base model
    assert prompt.token_ids == tuple(tokenizer("1+1?").input_ids) == (0, 2, 5, 6, 5, 7)


def test_raw_template_refuses_a_chat(tokenizer: PreTrainedTokenizerBase) -> None:
    chat = Prompt("a", "1+1?", "2", turns=({"role": "user", "content": "1+1?"},) * 2)
    with pytest.raises(UserError, match="'a' is a chat.*data/template"):
        PromptTemplate(apply_chat_template=False).encode([chat], tokenizer, 500)


@pytest.mark.parametrize(
    "text", ["[INST] 1+1? [/INST]", "<｜User｜>1+1?<｜Assistant｜>", "Q: 1+1?\nA: <think>\n"]
)
def test_warning_about_special_tokens_names_raw(
    tokenizer: PreTrainedTokenizerBase, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    prompts = [Prompt("a", text.strip(), "2")]
    PromptTemplate(apply_chat_template=False).encode(prompts, tokenizer, 500)
    assert "chat template tokens" not in caplog.text  # nothing adds them again
    PromptTemplate().encode(prompts, tokenizer, 500)
    assert "data/template=raw" in caplog.text


def test_raw_is_a_choice_of_python_and_command_line() -> None:
    assert compose("data/template=raw").data.template.apply_chat_template is False
    with configured_by([], {"template": "raw"}) as cfg:
        assert cfg.data.template.apply_chat_template is False


def test_run_from_a_policy_that_read_raw_text_does_too(tmp_path: Path) -> None:
    shutil.copytree(TINY, tmp_path / "policy", ignore=shutil.ignore_patterns("rlzoo_config.yaml"))
    settings = {"model.path": str(tmp_path / "policy"), "data": "file", "data.path": "a.jsonl"}
    for value in ("true", "false"):
        config = f"datamodule: {{}}\ndata: {{template: {{apply_chat_template: {value}}}}}\n"
        (tmp_path / "config.yaml").write_text(config)
        with configured_by([], settings) as cfg:
            choose_template(cfg, None)
        assert cfg.data.template.apply_chat_template is (value == "true")


# --- arguments of chat templates

SWITCHES = {  # how public templates read a switch: (end of the prompt if off, if on)
    "is false": ("{% if x is defined and x is false %}off{% endif %}", "off", ""),  # Qwen3
    "is true": ("{% if x is true %}on{% endif %}", "", "on"),
    "not": ("{% if x is defined and not x %}off{% endif %}", "off", ""),
    "default off": ("{% if x %}on{% endif %}", "", "on"),  # DeepSeek V3.1, Granite
    "default filter": ("{% if x | default(true) == true %}on{% endif %}", "", "on"),
}


@pytest.mark.parametrize("kind", SWITCHES)
def test_switch_is_off_however_it_is_spelled(tokenizer: PreTrainedTokenizerBase, kind: str) -> None:
    source, if_off, _ = SWITCHES[kind]
    tokenizer.chat_template += source
    for off in ("no", "off", "False", 0, False):
        assert render(tokenizer, arguments={"x": off}) == START + if_off, off


@pytest.mark.parametrize("kind", SWITCHES)
def test_switch_is_on_however_it_is_spelled(
    tokenizer: PreTrainedTokenizerBase, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    source, _, if_on = SWITCHES[kind]
    tokenizer.chat_template += source
    for on in ("yes", "on", "true", 1, True):
        assert render(tokenizer, arguments={"x": on}) == START + if_on, on
    assert caplog.text == ""  # the default, said aloud, is no mistake


@pytest.mark.parametrize("value", ["off", "no", 0, 1, "low"])
def test_argument_that_the_template_writes_is_unchanged(
    tokenizer: PreTrainedTokenizerBase, value: Any
) -> None:
    tokenizer.chat_template += "{{ x }}"
    assert render(tokenizer, arguments={"x": value}) == f"{START}{value}"
    tokenizer.chat_template += f"{{% if x == {value!r} %}}!{{% endif %}}"
    assert render(tokenizer, arguments={"x": value}) == f"{START}{value}!"


@pytest.mark.parametrize("value", ["hihg", "no", True, None, 3])
def test_argument_without_effect_is_named(
    tokenizer: PreTrainedTokenizerBase, value: Any, caplog: pytest.LogCaptureFixture
) -> None:
    tokenizer.chat_template += "{% if x == 'high' %}!{% endif %}"
    assert render(tokenizer, arguments={"x": value}) == START
    assert f"data.template.arguments.x={value!r}" in caplog.text


def test_switch_that_a_system_prompt_turns_off_is_named(
    tokenizer: PreTrainedTokenizerBase, caplog: pytest.LogCaptureFixture
) -> None:
    """Granite 3 asks for thoughts in its own system prompt alone."""
    tokenizer.chat_template = (
        "{% if messages[0].role != 'system' and x %}Think.{% endif %}" + tokenizer.chat_template
    )
    assert render(tokenizer, arguments={"x": True}) == f"Think.{START}"
    assert caplog.text == ""
    render(tokenizer, arguments={"x": True}, system="Add.")
    assert "data.template.arguments.x=True has no effect" in caplog.text
