"""Chats of public data sets as prompts and as worked solutions, whatever their keys and roles."""

import json
from pathlib import Path
from typing import Any

import pytest

from rlzoo.data.chats import is_chat
from rlzoo.data.messages import missing_part
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.types import Prompt

ADD = {"role": "system", "content": "Add."}
ASK = {"role": "user", "content": "1+1"}
SHAREGPT = [
    {"from": "system", "value": "Add."},
    {"from": "human", "value": "1+1"},
    {"from": "gpt", "value": "It is 2."},
]


def load(
    folder: Path, rows: list[dict[str, Any]], supervised: bool = False, **options: Any
) -> list[Prompt]:
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    source = FilePrompts(str(folder / "rows.jsonl"), val_fraction=0.0, **options)
    source.needs_solution = supervised
    return list(source.load("train"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "chat",
    [
        SHAREGPT[:2],
        json.dumps(SHAREGPT[:2]),
        str([{"value": turn["value"], "from": turn["from"]} for turn in SHAREGPT[:2]]),
        [turn | {"role": None, "content": None} for turn in SHAREGPT[:2]],  # of joined files
        [ADD, ASK | {"role": "human"}],
    ],
)
def test_chat_of_sharegpt_is_a_prompt(tmp_path: Path, chat: Any) -> None:
    (prompt,) = load(tmp_path, [{"prompt": chat, "answer": 2}])
    assert (prompt.turns, prompt.answer) == ((ADD, ASK), "2")


SUPERVISED: dict[str, dict[str, Any]] = {
    "ShareGPT": {"conversations": SHAREGPT},
    "other names of roles": {
        "conversations": [SHAREGPT[0], SHAREGPT[1] | {"from": "user"}]
        + [SHAREGPT[2] | {"from": "assistant"}]
    },
    "a column for the system message": {"system": "Add.", "conversations": SHAREGPT[1:]},
    "a message of its own": {"system": "Subtract.", "conversations": SHAREGPT},
    "prompt and completion": {"prompt": SHAREGPT[:2], "completion": SHAREGPT[2:]},
    "TRL's prompt and completion": {
        "prompt": [ADD, ASK],
        "completion": [{"role": "assistant", "content": "It is 2."}],
    },
}


@pytest.mark.parametrize("name", SUPERVISED)
def test_supervised_training_learns_the_answer_of_a_chat(tmp_path: Path, name: str) -> None:
    (prompt,) = load(tmp_path, [SUPERVISED[name]], supervised=True)
    assert (prompt.turns, prompt.solution) == ((ADD, ASK), "It is 2.")


def test_chat_with_its_answer_is_asked_without_it(tmp_path: Path) -> None:
    for column in ("messages", "conversations"):
        (prompt,) = load(tmp_path, [{column: SHAREGPT, "answer": 2}])
        assert (prompt.turns, prompt.answer, prompt.solution) == ((ADD, ASK), "2", "It is 2.")
        (prompt,) = load(tmp_path, [{column: SHAREGPT[:2], "ground_truth": "2"}])  # RLVR-GSM
        assert (prompt.turns, prompt.answer, prompt.solution) == ((ADD, ASK), "2", None)


def test_unknown_role_is_named(tmp_path: Path) -> None:
    call = {"from": "narrator", "value": "Later"}
    with pytest.raises(UserError, match="line 1: column 'prompt' .*the role 'narrator'"):
        load(tmp_path, [{"prompt": [SHAREGPT[1], call], "answer": 2}])


FUNCTIONS = [{"name": "add", "arguments": {"a": a}} for a in (1, 2)]
TOOL_TURNS = {
    "ms-swift": (
        [
            {"role": "assistant", "content": "Wait."},
            *({"role": "tool_call", "content": json.dumps(x)} for x in FUNCTIONS),
        ],
        [{"role": "tool_response", "content": '{"sum": 3}'}],
    ),
    "LLaMA-Factory": (
        [
            {"from": "gpt", "value": "Wait."},
            {"from": "function_call", "value": json.dumps(FUNCTIONS)},
        ],
        [{"from": "observation", "value": '{"sum": 3}'}],
    ),
    "Responses": (
        [
            {"type": "message", "role": "assistant", "content": "Wait."},
            *({"type": "function_call"} | x for x in FUNCTIONS),
        ],
        [{"type": "function_call_output", "output": {"sum": 3}}],
    ),
    "Anthropic": (
        [
            {
                "role": "assistant",
                "content": [
                    {"type": "text", "text": "Wait."},
                    *({"type": "tool_use", "name": "add", "input": {"a": a}} for a in (1, 2)),
                ],
            }
        ],
        [{"role": "user", "content": [{"type": "tool_result", "content": '{"sum": 3}'}]}],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", TOOL_TURNS)
@pytest.mark.parametrize("write", [list, json.dumps])
def test_tool_calls_of_any_layout_give_the_same_chat(tmp_path: Path, layout: str, write) -> None:
    calls, results = TOOL_TURNS[layout]
    tool_calls = [{"type": "function", "function": x} for x in FUNCTIONS]
    turn = {"role": "assistant", "content": "Wait.", "tool_calls": tool_calls}
    (prompt,) = load(tmp_path, [{"messages": write([ASK, *calls, *results, *calls]), "answer": 3}])
    assert prompt.turns == (ASK, turn, {"role": "tool", "content": '{"sum": 3}'})
    assert prompt.completion == (turn,)


@pytest.mark.parametrize(
    ("result", "text"),
    [
        (22, "22"),
        ([{"type": "city"}], '[{"type": "city"}]'),
        ([{"type": "text", "text": "a"}], "a"),
    ],
)
def test_tool_result_may_be_data(tmp_path: Path, result: Any, text: str) -> None:
    chat = [ASK, {"role": "tool", "content": result}]
    (prompt,) = load(tmp_path, [{"prompt": chat, "answer": 3}])
    assert prompt.turns == (ASK, {"role": "tool", "content": text})


@pytest.mark.parametrize("others", [{}, {"question": "1"}])
@pytest.mark.parametrize(
    "chat",
    [{"input": [ADD | {"role": "developer"}, ASK]}, {"instructions": "Add.", "input": "1+1"}],
)
def test_request_of_nemo_gym_is_a_chat_with_tools(tmp_path: Path, chat, others) -> None:
    request = chat | {"tools": [{"type": "function", "name": "multiply"}]}
    row = {"responses_create_params": request, "expected_answer": "B"} | others
    (prompt,) = load(tmp_path, [row | {"options": [{"A": "1"}, {"B": "2"}]}])
    assert (prompt.turns, prompt.answer) == ((ADD, ASK), "B")
    schema = {"type": "function", "function": {"name": "multiply"}}
    assert prompt.template_arguments == {"tools": [schema]}


@pytest.mark.parametrize("layout", TOOL_TURNS)
def test_reasoning_item_joins_the_next_turn(tmp_path: Path, layout: str) -> None:
    calls, results = TOOL_TURNS[layout]
    thought = {"type": "reasoning", "summary": [{"type": "summary_text", "text": "Hm."}]}
    (prompt,) = load(tmp_path, [{"prompt": [ASK, thought, *calls, *results], "answer": 3}])
    assert [turn.get("reasoning_content") for turn in prompt.turns] == [None, "Hm.", None]
    assert prompt.turns[1]["content"] == "Wait."


def test_fix_of_a_chat_with_its_answer_works(tmp_path: Path) -> None:
    """TRL continued the last message of such prompts until October 2025, and now does not."""
    row = {"prompt": SHAREGPT, "answer": 2}
    with pytest.raises(UserError, match=r"'prompt' .*as in messages\.:-1.*continue_final_message"):
        load(tmp_path, [row])
    (prompt,) = load(tmp_path, [row], question_column="prompt.:-1")
    assert prompt.turns == (ADD, ASK)


@pytest.mark.slow
@pytest.mark.parametrize("place", [1, 250])  # among the rows by which columns are detected, or not
def test_chat_without_an_answer_is_no_example(tmp_path: Path, place: int) -> None:
    rows = [
        {"conversations": [{"from": "human", "value": f"{i}+1"}, SHAREGPT[2]]} for i in range(300)
    ]
    rows[place]["conversations"] = SHAREGPT[:2]
    cause = "column 'conversations.-1' .* from user .* assistant"
    with pytest.raises(UserError, match=f"line {place + 1}: {cause}"):
        load(tmp_path, rows, supervised=True, on_bad_row="error")
    prompts = load(tmp_path, rows, answer_column=None)
    assert (prompts[place].turns, prompts[place].solution) == ((ADD, ASK), None)
    assert prompts[0].turns == ({"role": "user", "content": "0+1"},)


@pytest.mark.parametrize("role", ["system", "user"])
def test_template_may_rewrite_a_turn_but_not_cut_it(role: str) -> None:
    messages = [{"role": role, "content": 'Be "brief". /no_think'}]

    def missing(write: Any) -> str | None:
        text = write(messages[0]["content"])
        return missing_part(messages, text, lambda chat: write(chat[0]["content"]))

    assert missing(lambda text: text.replace("/no_think", "")) is None
    assert missing(json.dumps) is None
    assert missing(lambda text: text[:18]) == missing(lambda text: text[-18:]) == f"the {role} turn"


@pytest.mark.slow
@pytest.mark.parametrize("write", [json.dumps, str])
@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ({"name": "Ann", **ASK}, {"tool_calls": None, "role": "assistant", "content": "2"}),
        ({"from": "Human", "value": "1+1"}, SHAREGPT[2]),
        (ASK, {"role": "Assistant", "content": "2"}),
    ],
)
def test_messages_as_text_are_read_like_a_list(tmp_path, write, question, answer):
    def read(convert):
        folder = tmp_path / convert.__name__
        folder.mkdir()
        row = {"prompt": convert([question]), "completion": convert([answer])}
        (prompt,) = load(folder, [row], supervised=True)
        return prompt.turns, prompt.solution, prompt.completion

    assert read(write) == read(list)


def test_other_lists_stay_text():
    assert not is_chat('[{"name": "Ann", "role": "user"}]')
    assert not is_chat('[{"from": "Ann", "value": 5}]')
    assert not is_chat('[{"name": "Ann"}] has how many items?')
