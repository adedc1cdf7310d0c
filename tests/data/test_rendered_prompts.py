"""Prompts that the data has already rendered reach the policy once."""

import pytest

from rlzoo.data.targets import TargetEncoder
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt
from tests.data.loaded_rows import load

pytestmark = pytest.mark.slow

CHATML = (
    "{% if messages[0].role != 'system' %}<|im_start|>system\nHelp.<|im_end|>\n{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
INST = "<s>{% for m in messages %}[INST] {{ m.content }} [/INST]{% endfor %}"
R1 = "<s>{% for m in messages %}<｜User｜>{{ m.content }}{% endfor %}<｜Assistant｜>"
TURN = "<|im_start|>user\n1+1?<|im_end|>\n<|im_start|>assistant\n"
RENDERED = [
    (CHATML, TURN),
    (CHATML, f"{TURN}<think>"),
    (CHATML, f"<|im_start|>system\nBe brief.<|im_end|>\n{TURN}"),
    (INST, "[INST] 1+1? [/INST]"),
    (INST, "<s>[INST] 1+1? [/INST] "),
    (R1, "<｜User｜>What is 1+1?<｜Assistant｜><think>"),
]


def tokenizer_with(template):
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = template
    return tokenizer


def as_chat(text):
    return [{"role": "user", "content": text}]


def model_input(prompts, tokenizer, **settings):
    (prompt,) = PromptTemplate(**settings).encode(prompts, tokenizer, 500)
    return tokenizer.decode(prompt.token_ids), prompt.opens_think


@pytest.mark.parametrize("cell", [str, as_chat])
@pytest.mark.parametrize(("template", "text"), RENDERED, ids=range(len(RENDERED)))
def test_rendered_prompt_is_used_unchanged(tmp_path, template, text, cell, caplog):
    prompts = load(tmp_path, [{"prompt": cell(text), "answer": 2}])
    result = model_input(prompts, tokenizer_with(template), user_suffix=" Box it.")
    assert result == (text, text.endswith("<think>"))
    assert "template=raw" not in caplog.text


@pytest.mark.parametrize(
    "question", [f"What is wrong with {TURN}?", "<|im_start|> and <|im_end|> mean what?"]
)
def test_question_that_quotes_a_marker_is_rendered(question):
    text, _ = model_input([Prompt("a", question, "2")], tokenizer_with(CHATML))
    assert text.endswith(TURN.replace("1+1?", question))


def test_raw_template_accepts_a_single_user_message(tmp_path):
    prompts = load(tmp_path, [{"prompt": as_chat("Q: 1+1?\nA: "), "answer": 2}])
    text, _ = model_input(prompts, load_tokenizer("tiny"), apply_chat_template=False)
    assert text == "Q: 1+1?\nA: "


def test_marker_in_an_answer_gets_no_warning(tmp_path, caplog):
    prompts = load(tmp_path, [{"question": "1+1?", "answer": "2<|or|>two"}])
    model_input(prompts, load_tokenizer("tiny"))
    assert "template=raw" not in caplog.text


@pytest.mark.parametrize("cell", [str, as_chat])
def test_solution_continues_a_rendered_prompt(tmp_path, cell):
    text = "<|user|>1+1?<|assistant|><think>"
    row = {"prompt": cell(text), "solution": "<think>Add.</think>2", "answer": 2}
    tokenizer = load_tokenizer("tiny")
    encoder = TargetEncoder(PromptTemplate(system="Box it."), tokenizer, "last", "template")
    (example,) = encoder.encode(*load(tmp_path, [row]))
    context, target = map(tokenizer.decode, example[:2])
    assert (context, target) == (text, f"Add.</think>2{tokenizer.eos_token}")


def test_tools_are_not_silently_left_out_of_a_rendered_prompt():
    template = PromptTemplate()
    template.add_tools([], "Call add(a, b).")
    with pytest.raises(UserError, match="already rendered.*environment.describe=false"):
        template.encode([Prompt("a", TURN, "2")], tokenizer_with(CHATML), 500)
