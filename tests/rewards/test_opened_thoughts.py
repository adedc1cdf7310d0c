"""A thought counts as a thought, whether the prompt or the response opens it."""

from contextlib import closing

import pytest

from rlzoo.data.templates import PromptTemplate
from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.evaluation.responses import answer_prompts
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.inputs import with_opening_tag
from rlzoo.rewards.judges.judge import visible_text
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.smoke_checks import made_up_table
from rlzoo.types import Prompt
from tests.environments.agents.scripted import RIGHT, ScriptedEngine, play, say
from tests.environments.tool_chats import CALL
from tests.helpers.overrides import compose
from tests.rewards.thought_formats import FORMATS

pytestmark = pytest.mark.slow

# The usual tags, which a template need not write anywhere else: (opening, closing, the history).
MARKERS = {name: (*text.split("{}")[:2], "m.content") for name, text in FORMATS.items()}
MARKERS |= {
    "first words": ("<think>\nOkay, so", "</think>", "m.content"),
    "dropped from the history": ("I ponder:", "[SAY]", "m.content.split('[SAY]')[-1]"),
    "from a key": ("<a>", "</a>", "'<a>' + m.get('reasoning', '') + '</a>' + m.content"),
}


def with_template(opening, history="m.content"):
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = (
        "{% for m in messages %}<|{{ m.role }}|>"
        f"{{{{ {history} if m.role == 'assistant' else m.content }}}}<|end|>{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<|assistant|>{opening}{{% endif %}}"
    )
    return tokenizer


def encode(opening, history="m.content", question="?"):
    tokenizer = with_template(opening, history)
    return PromptTemplate().encode([Prompt("p", question, "7")], tokenizer, 1000)[0]


def responses(end):
    """Returns an unfinished thought, a thought without an answer, and one with the answer 7."""
    return [r"\boxed{7}", rf"\boxed{{7}}{end}No idea.", rf"\boxed{{3}}{end}\boxed{{7}}"]


def test_a_judge_sees_no_thought_that_the_prompt_opens():
    for name, (opening, end, history) in MARKERS.items():
        prompt = encode(opening, history)
        texts = [visible_text(prompt, text) for text in responses(end)]
        assert texts == ["", "No idea.", r"\boxed{7}"], name
        assert not encode(opening + end, history).opens_think, name


def test_an_opened_thought_neither_scores_nor_votes():
    prompts = [encode(opening, history) for opening, _, history in MARKERS.values() for _ in "abc"]
    texts = [text for _, end, _ in MARKERS.values() for text in responses(end)]
    with closing(MajorityVote(num_workers=1)) as reward:
        for is_training in (False, True):
            scores = reward(prompts, texts, [], is_training=is_training)
            assert scores.rewards.tolist()[::3] == [0] * len(MARKERS)
        assert scores.parts["reference"].tolist() == [0, 0, 1] * len(MARKERS)
        reward.reads_opened_thought = True
        assert reward(prompts[:1], texts[:1], [], is_training=False).rewards.tolist() == [1]


@pytest.mark.parametrize(
    ("opening", "question"),
    [("", "Begin.\n<think>"), ("<answer>", "?"), ("<no_think>", "?"), ("Sure:", "?")],
)
def test_other_prompts_open_no_thought(opening, question):
    prompt = encode(opening, question=question)
    assert with_opening_tag(prompt, "7") == "7"


def test_made_up_responses_are_answers():
    """Otherwise the checks at the start would find that the reward gives nothing for any text."""
    table = made_up_table([encode("<think>")], 2, has_tools=False)
    assert all(map(visible_text, table.prompts, table.texts, strict=True))


def test_the_recipes_of_open_rs_keep_their_grading():
    assert compose("experiment=open_rs/exp3").reward.parts.accuracy.reads_opened_thought


def graded_texts(environment, opening, *answers):
    """Returns what a grader reads of an episode in which the policy gives these answers."""
    texts = []

    def reward(prompts, answers, truncated, messages):
        assert {key for x in messages[0] for key in x} <= {"role", "content", "tool_calls", "name"}
        texts.extend(map(visible_text, prompts, answers, strict=True))
        return [0.0] * len(prompts)

    turns = iter(answers)
    engine = ScriptedEngine(lambda *_: next(turns), with_template(opening))
    rollouts = play(environment, engine, count=1, reward=reward, limit=2000)
    if isinstance(environment, Environment):
        (rescored,) = answer_prompts(rollouts, engine.tokenizer)
        assert [visible_text(rescored, answers[-1])] == texts
    return texts


@pytest.mark.parametrize(
    ("opening", "expected"), [("[THINK]", ""), ("{{ '[THINK]' * (messages | length < 2) }}", RIGHT)]
)
def test_the_last_turn_of_an_episode_decides(opening, expected):
    call = f"<tool_call>{CALL}</tool_call>"
    tools = Environment(tools=[calculator])
    assert graded_texts(tools, opening, f"So.[/THINK]{call}", RIGHT) == [expected]
    assert graded_texts(tools, opening, call) == [""]


@pytest.mark.parametrize(("convert", "expected"), [(str, ""), (str.strip, ""), (str.upper, "SO 7")])
def test_only_the_policys_own_text_is_in_its_thought(convert, expected):
    def agent(client):
        return convert(say(client, "Hi"))

    assert graded_texts(agent, "<think>", "so 7\n") == [expected]
