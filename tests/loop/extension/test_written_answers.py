"""A text that is given as a response has the tokens that `algo=sft` trains on."""

import numpy as np
import pytest

from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.rewards.parts import strict_match
from rlzoo.types import Prompt
from tests.helpers.zoo import build
from tests.loop.extension.counting import TEMPLATE, Steps
from tests.loop.supervised.chat_models import (
    HABITS,
    STRIPPING,
    TEXT,
    THOUGHT,
    assistant,
    data_from,
    template,
    tiny_tokenizer,
    tokenizer_with,
    user,
    write_rows,
)

pytestmark = pytest.mark.slow

LIMIT = 200
CHANNEL = template("[final]" + TEXT)
TEMPLATES = {  # each with the token that ends a turn
    **{name: (template(**arguments), end) for name, (arguments, end) in HABITS.items()},
    "none": (None, "<|end|>"),
    "text alone": (template(TEXT), "<|end|>"),
    "names a channel": (CHANNEL, "<|end|>"),
    "strips thoughts": (STRIPPING, "<|end|>"),
    "closes the thought": (template(TEXT, opening="<think></think>"), "<|end|>"),
    "ends with text": (template(TEXT, end=" END"), "<|end|>"),
}
TEXTS = ["3+4=7", "<think>\nHm.</think>7", "Hm.</think>\n\n7", "7<|end|>"]
THINKING = [assistant("7", reasoning_content="Hm.")]
QUESTION = Prompt("q", "Sum?", "7")


def given(tokenizer, prompt, response, logprobs=None, **changes):
    """The text of a given response's tokens."""

    def hook(own, generator):
        new = generator.new_prompt(prompt, "new", **changes)
        return generator.from_responses([new], [response], [logprobs])

    steps = Steps(tokenizer=tokenizer, template=PromptTemplate(), limit=LIMIT)
    return tokenizer.decode(steps.step(hook).responses[0])


@pytest.mark.parametrize("name", TEMPLATES)
@pytest.mark.parametrize("is_chat", [False, True])
def test_given_tokens_are_those_of_sft(tmp_path, name, is_chat):
    source, end = TEMPLATES[name]
    tokenizer = tokenizer_with(tmp_path, source, end)
    solutions = [*TEXTS, THINKING] if THOUGHT in (source or "") else TEXTS
    rows = [
        {"question": [user(f"Sum {i}?")] if is_chat else f"Sum {i}?", "solution": solution}
        for i, solution in enumerate(solutions)
    ]
    data = data_from(write_rows(tmp_path, rows), tokenizer)
    prompts = [example.prompt for example in data.corpus]
    steps = Steps(tokenizer=tokenizer, template=data.source.template, limit=LIMIT)
    rollouts = steps.step(lambda _, g: g.from_responses(prompts, [x.solution for x in prompts]))
    assert len(rollouts) == len(rows)
    for example, row in zip(data.corpus, rollouts.rows(), strict=True):
        (expected,) = data.encode(example)
        if expected.prompt_ids == row.prompt_ids:
            assert row.response_ids.tolist() == expected.response_ids.tolist()
        else:  # SFT trains on another prompt than the policy reads
            assert name in ("rewrites the start", "strips thoughts", "closes the thought")
            text = example.prompt.solution
            assert tokenizer.decode(row.response_ids) in (text, text + end)


def test_token_across_the_end_of_the_prompt_is_split(tmp_path):
    tokenizer = tokenizer_with(tmp_path, template(opening="<think>\n"))
    tokenizer.add_tokens(["\n\n"])  # as in Qwen's vocabulary
    assert given(tokenizer, QUESTION, "7") == "\n</think>7<|end|>"


def test_answer_ends_with_a_token_at_which_the_engine_stops(tmp_path):
    tokenizer = tokenizer_with(tmp_path, template("[final]" + TEXT, end="<|system|>\n"))
    assert given(tokenizer, QUESTION, "7") == "[final]7<|end|>"


def test_sampled_tokens_and_own_prompts_bypass_the_template(tmp_path):
    tokenizer = tokenizer_with(tmp_path, CHANNEL)
    assert given(tokenizer, QUESTION, tokenizer.encode("7")) == "7"
    assert given(tokenizer, QUESTION, "7", [-1.0, -1.0]) == "7<|end|>"
    assert given(tokenizer, QUESTION, "7", token_ids=[20, 21]) == "7<|end|>"


def test_sampled_response_keeps_its_tokens(tmp_path):
    tokenizer = tokenizer_with(tmp_path, template(opening="<think>"))
    assert given(tokenizer, QUESTION, "\n7", [-1.0] * 3) == "\n7<|end|>"
    assert given(tokenizer, QUESTION, np.array(tokenizer.encode("7"), np.uint16)) == "7"


def test_thoughts_belong_to_the_solution_of_the_data_alone(tmp_path):
    tokenizer = tokenizer_with(tmp_path, template())
    prompt = Prompt("q", "Sum?", "7", "7", completion=(*THINKING,))
    assert "Hm." in given(tokenizer, prompt, "7")
    assert given(tokenizer, prompt, "8") == "<think>\n\n</think>8<|end|>"
    assert given(tokenizer, prompt, "8", solution="8") == "<think>\n\n</think>8<|end|>"


@pytest.mark.parametrize(
    "messages, warning",
    [(THINKING, "reasoning_content"), ([assistant("6"), user("No."), assistant("7")], "several")],
)
def test_lost_part_of_a_solution_is_named(tmp_path, caplog, messages, warning):
    prompt = Prompt("q", "Sum?", "7", "7", completion=(*messages,))
    assert given(tokenizer_with(tmp_path, template(TEXT)), prompt, "7") == "7<|end|>"
    assert warning in caplog.text


def all_correct(completions):
    return [1.0] * len(completions)


def has_box(completions):
    return [float("\\boxed{1200}" in text) for text in completions]


def trained_by_luffy(folder, rows, reward=all_correct, tokenizer=None, **options):
    tokenizer = tokenizer or tiny_tokenizer()
    file = write_rows(folder, [{"question": f"Sum {i}?"} | row for i, row in enumerate(rows)])
    source = FilePrompts(str(file), val_fraction=0, test_fraction=0)
    prompts = TEMPLATE.encode([*source.load("train")], tokenizer, 99)
    algo = build("luffy", configure=False, **options)
    rollouts = Steps(reward, algo, tokenizer, limit=LIMIT).step(prompts=prompts)
    responses = rollouts.at(rollouts.is_given).responses
    return sorted(tokenizer.decode(ids[:-1]) for ids in responses)


WRAPPERS = ["@", "$@$", "\\boxed{@}", "#### @", "<answer>@</answer>", "The answer is **@**."]


@pytest.mark.parametrize(
    "answer, spelling", [("1200", "1,200"), ("12", "12.0"), ("\\frac{1}{2}",) * 2, ("B", "(B)")]
)
def test_luffy_leaves_out_bare_answers(tmp_path, answer, spelling):
    bare = [wrapper.replace("@", spelling) for wrapper in WRAPPERS]
    worked = [work + text for text in bare for work in ("3*4=", "4, 8, ")]
    rows = [{"answer": answer, "solution": text} for text in bare + worked]
    assert trained_by_luffy(tmp_path, rows) == sorted(worked)
    assert trained_by_luffy(tmp_path, rows, train_bare_answers=True) == sorted(bare + worked)


def test_luffy_trains_thoughts_before_a_bare_answer(tmp_path):
    rows = [{"answer": "7", "solution": THINKING}]
    tokenizer = tokenizer_with(tmp_path, template())
    assert trained_by_luffy(tmp_path, rows, tokenizer=tokenizer) == ["<think>\nHm.\n</think>7"]


@pytest.mark.parametrize("reward, end", [(strict_match, "#### 1200"), (has_box, "\\boxed{1200}")])
def test_gsm8k_solution_ends_as_the_reward_reads_it(tmp_path, reward, end):
    rows = [{"answer": "3*400=<<3*400=1200>>1200\n#### 1,200"}]
    assert trained_by_luffy(tmp_path, rows, reward) == [f"3*400=1200\n{end}"]


@pytest.mark.parametrize(
    "solution, advice",
    [("1200", "train_bare_answers"), ("3*400=1200", "reward="), ("1+" * LIMIT, "max_response_")],
    ids=["bare", "wrong", "long"],
)
def test_luffy_says_why_no_solution_trains(tmp_path, caplog, solution, advice):
    assert not trained_by_luffy(tmp_path, [{"answer": "1200", "solution": solution}], has_box)
    assert advice in caplog.messages[-1] and "algo=luffy" in caplog.messages[-1]
