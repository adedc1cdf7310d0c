"""Generated arguments of every type, written by a chat template, reach the tool unchanged."""

import json
import random
from typing import Any, Literal

import pytest

from rlzoo.environments import Environment
from rlzoo.environments.calls.detection import detect_calls
from rlzoo.environments.chat import USER, Call, ToolFormat
from rlzoo.environments.examples import calculator
from rlzoo.environments.tools import make_schema
from rlzoo.rewards.parts import by_response
from tests.data.shared_data import needs_data
from tests.environments.agents.scripted import ScriptedEngine, ask, num_sequences, play
from tests.environments.call_templates import PUBLISHED, TEMPLATES, pairs, template, tokenizer_with

NAMES = [
    *TEMPLATES,
    "channels",
    *(pytest.param(x, marks=[pytest.mark.slow, needs_data]) for x in PUBLISHED),
]
ANALYSIS = "<|channel|>analysis<|message|>Perhaps {:.25} {{}}<|end|><|start|>assistant"
TEXTS = ["", "a b", " x\n", "\n", "12", "1.50", "False", "true", '"q"', "it's", "[1]", "é\\n", "{"]
TEXTS += ["a</parameter>", "</parameter>\n</function>b", "a</call>", "<call>", "<think>"]
TEXTS += ["f('a')", 'f("a"), b', "a}", "</think>", "def f():\n    return [1,\n2]\n"]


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
    keys = rng.sample(["a", "b c", "12", "name", "é"], rng.randrange(3))
    table = {key: rng.choice([*scalars, items, {"inner": items}]) for key in keys}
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
    names = rng.sample([*choices], rng.randrange(len(choices)))
    return {name: rng.choice(choices[name]) for name in names}


def make_format(name: str) -> ToolFormat:
    tokenizer, stop_ids = tokenizer_with(name)
    return ToolFormat(tokenizer, [make_schema(tool), make_schema(calculator)], {}, stop_ids)


def written_answer(format_: ToolFormat, message: dict[str, Any], thought: str = "") -> str:
    """Returns a message as the policy would write it after the prompt, without its end token."""
    prompt = format_._render([USER], True)
    if thought and format_.thoughts.key:
        message = message | {format_.thoughts.key: thought}
    text = format_._render([USER, message], False)
    header = format_._render([USER, {"role": "assistant", "content": "@"}], False).split("@")[0]
    text = text.removeprefix(prompt if text.startswith(prompt) else header)
    return min([text.partition(stop)[0] for stop in format_.stops], key=len)


def spelled(calls: list[Call]) -> str:
    """Returns calls as a text in which types differ, and the order of keys does not."""
    return json.dumps(calls, sort_keys=True)


def test_recipient_is_no_part_of_the_content():
    text = 'So. to=tool<|body|><calls>\n<do name="tool">\n<p name="text">12</p>\n</do>\n</calls>'
    assert make_format("xml to a recipient").split(text) == ("So. ", [Call("tool", {"text": "12"})])


def test_text_reaches_no_parameter_that_takes_none():
    """Any text but the empty one would be true for a `bool`."""
    format_ = make_format("xml, json")
    written = "<function=tool><parameter={}>\n{}\n</parameter></function>".format
    for name in ("flag", "count", "ratio", "items", "table", "maybe_flag"):
        assert format_.parse(written(name, "")) == [Call("tool", {})]
        for text in ("no", "FALSE", '"false"'):
            (call,) = format_.parse(written(name, text))
            assert call.error.startswith(f"the argument {name} must be ")


@pytest.mark.parametrize("items", ["[1 2]", "[1.5 e3]", "[[1] [2]]"])
def test_values_without_a_comma_are_not_joined(items):
    (call,) = make_format("own quotes").parse("<|do>call:tool{items:" + items + "}<do|>")
    assert call.error == "the value of items cannot be read"


@pytest.mark.parametrize("name", ["own quotes", "json alone"])
def test_a_call_is_found_after_one_that_is_cut_off(name):
    format_ = make_format(name)
    call = Call("tool", {"items": [1, {"a": [2]}]})
    text = written_answer(format_, format_.calls.style.message([call]))
    for end in range(text.index("[1"), len(text)):
        assert format_.parse(f"{text[:end]} Again: {text}")[-1] == call, text[:end]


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


def check_round_trips(format_: ToolFormat, num_answers: int) -> None:
    rng = random.Random(0)
    thought = ANALYSIS if format_.thoughts.needs_parts else "<think>{}</think>"
    for _ in range(num_answers):
        count = rng.randint(1, 3) if format_.calls.takes_several else 1
        calls = [Call("tool", arguments(rng)) for _ in range(count)]
        text = written_answer(format_, format_.calls.style.message(calls))
        prefix = rng.choice(["", "I call it.\n", thought.format(text.replace("think", ""))])
        assert spelled(format_.parse(prefix + text)) == spelled(calls), prefix + text


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_rendered_calls_are_read_back(name):
    format_ = make_format(name)
    assert format_.native
    check_round_trips(format_, 40)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_offered_names_may_have_any_character(name):
    keys = ["$filter", "page[size]", "file name"]
    properties = dict.fromkeys(keys, {"type": "string", "description": "-"})
    function = {"name": "fs/read", "description": "-"}
    function["parameters"] = {"type": "object", "properties": properties, "required": keys}
    tokenizer, stop_ids = tokenizer_with(name)
    format_ = ToolFormat(tokenizer, [{"type": "function", "function": function}], {}, stop_ids)
    call = Call("fs/read", dict.fromkeys(keys, "a b"))
    assert format_.parse(written_answer(format_, format_.calls.style.message([call]))) == [call]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_call_that_is_cut_off_does_not_run(name):
    format_ = make_format(name)
    call = Call("tool", {"count": 120, "text": "abc", "items": [1, "a"]})
    text = written_answer(format_, format_.calls.style.message([call]))
    for end in range(len(text)):
        assert all(x == call or x.error for x in format_.parse(text[:end])), text[:end]


def with_calculator(client, prompt):
    while (message := ask(client, prompt, tools=TOOLS).choices[0].message).tool_calls:
        prompt.append(message)
        for call in message.tool_calls:
            result = calculator(**json.loads(call.function.arguments))
            prompt.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return message.content


TOOLS = [make_schema(calculator)]


@by_response
def says_done(prompts, texts, truncated):
    return [float(text.strip().endswith("Done.")) for text in texts]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES[-len(PUBLISHED) - 3 :] + ["name in id, json as text"])
def test_tools_and_agents_play_the_same_episode(name):
    format_ = make_format(name)
    answers = [
        format_.calls.style.message([Call("calculator", {"expression": "557+583"})]),
        format_.calls.style.message([Call("calculator", {"expression": "1140*7"})]),
        {"role": "assistant", "content": "Done."},
    ]
    texts = [written_answer(format_, message, "Hm.") for message in answers]
    engines = []
    for environment in (Environment(tools=[calculator]), with_calculator):
        turns = iter(texts)
        engines.append(ScriptedEngine(lambda *_, turns=turns: next(turns), format_.tokenizer))
        settings = {"reward": says_done, "limit": 2000, "stop_ids": format_.stop_ids}
        rollouts = play(environment, engines[-1], count=1, **settings)
        assert rollouts.rewards.tolist() == [1] and num_sequences(rollouts) == [1]
    assert [x[:2] for x in engines[0].calls] == [x[:2] for x in engines[1].calls]
    assert "7980" in format_.tokenizer.decode(engines[0].calls[-1][0])


@pytest.mark.parametrize(
    "header",
    [
        " to=functions.calculator<|channel|>commentary json",
        "<|channel|>commentary to=functions.calculator <|constrain|>json",
        "<|channel|>analysis to=functions.calculator code",
    ],
)
def test_a_recipient_may_follow_its_channel(header):
    format_ = make_format("channels")
    call = header + '<|message|>{"expression": "1"}'
    thought = "<|channel|>analysis<|message|>Or to=functions.tool {}?<|end|><|start|>assistant"
    assert format_.parse(thought + call) == [Call("calculator", {"expression": "1"})]
    text = format_.tokenizer.decode(format_.continuation([("calculator", "1")]))
    assert text == "<|start|>calculator<|message|>1<|end|><|start|>assistant"


UNREADABLE = {
    "name last": template("<do>{{ f.arguments | tojson }} for {{ f.name }}</do>"),
    "lossy": template("<do>{{ f.name }}(" + pairs("{{ k }}=<{{ v | string | lower }}>") + ")</do>"),
}


@pytest.mark.slow
@pytest.mark.parametrize("source", UNREADABLE.values(), ids=UNREADABLE)
@pytest.mark.parametrize("is_agent", [False, True])
def test_the_start_names_an_unreadable_format(source, is_agent, caplog):
    tokenizer, _ = tokenizer_with("json alone")
    tokenizer.chat_template = source
    environment = with_calculator if is_agent else Environment(tools=[calculator])
    engine = ScriptedEngine(lambda *_: "Done.", tokenizer)
    play(environment, engine, count=1)
    assert "cannot parse, such as '<do>" in caplog.text
    assert "<tool_call>" in tokenizer.decode(engine.calls[0][0])


def test_transformers_reads_a_format_that_the_tokenizer_declares():
    tokenizer, stop_ids = tokenizer_with("json alone")
    tokenizer.chat_template = template(
        "<do>{{ {'input': f.arguments, 'tool': {'name': f.name}} | tojson }}</do>"
    )
    assert detect_calls(tokenizer).problem
    function = {"name": "{content.tool.name}", "arguments": "{content.input}"}
    field = {"open": "<do>", "close": "</do>", "content": "json", "repeats": True}
    field["transform"] = {"type": "function", "function": function}
    tokenizer.response_template = {"start_anchor": "<|assistant|>", "fields": {"tool_calls": field}}
    format_ = ToolFormat(tokenizer, TOOLS, {}, stop_ids)
    text = '<do>{"input": {"expression": "1"}, "tool": {"name": "calculator"}}</do>'
    assert format_.parse(text) == [Call("calculator", {"expression": "1"})]
    assert format_.parse("<do>{</do>")[0].error


def test_numbered_results_count_the_earlier_calls():
    tokenizer, stop_ids = tokenizer_with("json in tags")
    number = "{{ m.content }}{{ loop.index if m.role == 'tool' }}"
    tokenizer.chat_template = tokenizer.chat_template.replace("{{ m.content }}", number)
    format_ = ToolFormat(tokenizer, TOOLS, {}, stop_ids)
    added = format_.continuation([("calculator", "x")], num_earlier=2)
    assert tokenizer.decode(added) == "<|tool|>x7<|end|><|assistant|>"
