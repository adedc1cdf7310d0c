"""Generated arguments of every type, written by a chat template, reach the tool unchanged."""

import json
import random
from typing import Any, Literal

import pytest

from rlzoo.environments.chat import USER, Call, ToolFormat
from rlzoo.environments.tools import make_schema
from rlzoo.models.tokenizer import load_tokenizer

TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | tojson }}<|end|>{% endif %}"
    "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{% for c in m.tool_calls or [] %}CALL"
    "{% endfor %}<|end|>{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
XML = (
    "<function={{ c.function.name }}>{% for k, v in c.function.arguments | items %}"
    "<parameter={{ k }}>\n{{ VALUE }}\n</parameter>{% endfor %}</function>"
)
CALLS = {
    "json in tags": "<call>{{ c.function | tojson }}</call>",
    "json alone": "{{ c.function | tojson }}",
    "xml, python": XML.replace("VALUE", "v"),
    "xml, json": XML.replace("VALUE", "v if v is string else v | tojson"),
}
TEXTS = ["", "a b", " x\n", "\n", "12", "1.50", "False", "true", '"q"', "it's", "[1]", "é\\n", "{"]
TEXTS += ["a</parameter>", "</parameter>\n</function>b", "a</call>", "<call>", "<think>"]


def tool(
    text: str,
    flag: bool,
    count: int,
    ratio: float,
    items: list,
    table: dict,
    maybe_text: str | None,
    maybe_flag: bool | None,
    flag_or_text: bool | str,
    list_or_text: list[int] | str,
    choice: Literal["1", "None", 2],
    anything: Any,
) -> None:
    pass


tool.__doc__ = "A tool.\n\nArgs:\n" + "".join(f"    {x}: -\n" for x in tool.__annotations__)


def arguments(rng: random.Random) -> dict[str, Any]:
    """Without texts that XML writes exactly as another value that the parameter allows."""
    scalars = [True, False, None, rng.randint(-99, 99), rng.uniform(-1, 1) * 1e-7]
    items = rng.sample([*scalars, *TEXTS], rng.randrange(4))
    table = {rng.choice(TEXTS): rng.choice([*scalars, items]) for _ in range(rng.randrange(3))}
    choices = {
        "text": [*TEXTS, "None", "null"],
        "flag": scalars[:2],
        "count": [scalars[3]],
        "ratio": [scalars[4], 2.0],
        "items": [items],
        "table": [table],
        "maybe_text": [None, rng.choice(TEXTS)],
        "maybe_flag": scalars[:3],
        "flag_or_text": [True, False, "12", "None", '"q"', "[1]"],
        "list_or_text": [[1, 2], "12", "true", '"q"'],
        "choice": ["1", "None", 2],
        "anything": [*scalars, items, table, "a b", '"q"', "1, 2"],
    }
    return {name: rng.choice(values) for name, values in choices.items()}


def changed_values(format_: ToolFormat, num_calls: int = 50) -> list[tuple[str, Any, Any]]:
    """(parameter, written, read) of the values that differ, in type too."""
    rng = random.Random(0)
    changed = []
    for _ in range(num_calls):
        written = arguments(rng)
        calls = [{"type": "function", "function": {"name": "tool", "arguments": written}}]
        answer = {"role": "assistant", "content": "", "tool_calls": calls}
        call = format_.parse(format_._render([USER, answer], False))[-1]
        read = {name: call.arguments.get(name, call.error) for name in written}
        changed += [(k, x, read[k]) for k, x in written.items() if repr(x) != repr(read[k])]
    return changed


def make_format(name: str) -> ToolFormat:
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = TEMPLATE.replace("CALL", CALLS[name])
    return ToolFormat(tokenizer, [make_schema(tool)], {}, [tokenizer.eos_token_id])


def test_text_reaches_no_parameter_that_takes_none():
    """Any text but the empty one would be true for a `bool`."""
    format_ = make_format("xml, json")
    written = "<function=tool><parameter={}>\n{}\n</parameter></function>".format
    for name in ("flag", "count", "ratio", "items", "table", "maybe_flag"):
        assert format_.parse(written(name, "")) == [Call("tool", {})]
        for text in ("no", "FALSE", '"false"'):
            (call,) = format_.parse(written(name, text))
            assert call.error.startswith(f"the argument {name} must be ")


def test_quoted_value_in_json_gets_the_type_of_its_parameter():
    format_ = make_format("json alone")

    def read(written):
        (call,) = format_.parse(json.dumps({"name": "tool", "arguments": written}))
        return call

    rng = random.Random(0)
    names = ("flag", "count", "ratio", "items", "table", "maybe_flag")
    for spell in [json.dumps, repr] * 10:
        values = {name: x for name, x in arguments(rng).items() if name in names}
        call = read({name: spell(x) for name, x in values.items()})
        assert repr(call.arguments) == repr(values)
    unchanged = {"ratio": "1/2", "count": "[1]", "maybe_text": "null", "flag_or_text": "false"}
    assert read(unchanged).arguments == unchanged
    assert read({"flag": "no"}).error.startswith("the argument flag must be ")


@pytest.mark.parametrize("name", CALLS)
def test_no_argument_changes(name):
    format_ = make_format(name)
    assert format_.native
    assert changed_values(format_) == []
