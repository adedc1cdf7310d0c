"""The judge, against a server of this test on 127.0.0.1."""

import json
import math
import re
import threading
from collections import Counter
from functools import partial

import pytest

from rlzoo.config.assembly.rewards import as_reward
from rlzoo.errors import UserError
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.checks import MAX_CHECKED, try_reward
from rlzoo.rewards.judges.judge import Judge, proxy_for, read_score
from rlzoo.rewards.judges.ranking_judge import RankingJudge, read_ranking
from rlzoo.rewards.judges.rubric_judge import RubricJudge
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt
from tests.rewards.judges.judge_server import Server, judge
from tests.rewards.judges.judge_server import server as server

PROMPTS = [Prompt("a", "What is {response}?", "{answer}")] * 4


def test_missing_score_of_the_judge_is_unverifiable(server):
    texts = ["<think>bad</think>good", "bad", "half", "unclear"]
    scores = as_reward(judge(server))(PROMPTS, texts, [False] * 4)
    assert scores.rewards.tolist() == [1.0, 0.0, 0.5, 0.0]
    verdicts = [Verdict.RIGHT, Verdict.WRONG, Verdict.WRONG, Verdict.UNVERIFIABLE]
    assert scores.verdicts.tolist() == verdicts
    assert sorted(server.requests) == ["bad", "good", "half", "unclear"]
    assert server.keys == {"Bearer secret": 4}


def test_response_without_a_score_is_always_excluded(server):
    parts = {"accuracy": lambda prompts, texts, truncated: [1.0] * len(texts)}
    parts = {name: as_reward(part).parts[""] for name, part in parts.items()}
    parts["judge"] = as_reward(judge(server)).parts[""]
    scores = WeightedReward(parts)(PROMPTS, ["good", "bad", "half", "unclear"], [False] * 4)
    assert scores.verdicts.tolist() == [Verdict.RIGHT] * 3 + [Verdict.UNVERIFIABLE]
    assert scores.parts["judge/tokens"].tolist() == [10.0] * 4


def test_a_reply_that_was_cut_off_has_no_score(server, caplog):
    server.finish_reason = "length"
    assert judge(server)(PROMPTS[:1], ["good"], [False]).rewards.isnan().all()
    assert "finish_reason length" in caplog.text and "unclear" not in caplog.text


def test_equal_requests_are_sent_once_also_after_a_restart(server, tmp_path):
    texts = ["good", "good", "bad", "bad"]
    first = judge(server, cache=str(tmp_path))(PROMPTS, texts, [False] * 4)
    assert sorted(server.requests) == ["bad", "good"]
    server.scores = {}  # it would now find everything good
    (tmp_path / "data.jsonl").write_text('{"question": "?"}')
    with (tmp_path / "rank_0.jsonl").open("a") as file:
        file.write('\n{"request": "cut of')  # the run was killed here
    for _ in range(2):
        again = judge(server, cache=str(tmp_path))(PROMPTS, [*texts[:3], "new"], [False] * 4)
        assert again.rewards.tolist() == [*first.rewards.tolist()[:3], 1.0] == [1, 1, 0, 1]
    assert sorted(server.requests) == ["bad", "good", "new"]


@pytest.mark.parametrize(("name", "limit"), [("max_requests", 3), ("max_tokens", 30)])
def test_the_run_stops_at_a_limit_that_counts_over_restarts(server, tmp_path, name, limit):
    settings = {"cache": str(tmp_path), "concurrency": 1, name: limit}
    judge(server, **settings)(PROMPTS[:2], ["a", "b"], [False] * 2)
    with pytest.raises(UserError, match=rf"reward.parts.judge.{name}={limit}. Increase the limit"):
        judge(server, **settings)(PROMPTS, ["a", "b", "c", "d"], [False] * 4)
    assert sorted(server.requests) == ["a", "b", "c"]


def test_temporary_errors_are_retried_and_others_give_no_verdict(server):
    server.failures["good"] = 1
    used = judge(server)
    assert used(PROMPTS[:1], ["good"], [False]).rewards.tolist() == [1.0]
    server.status = 400
    assert used(PROMPTS[:1], ["bad"], [False]).rewards.isnan().all()
    server.error = "Your request exceeds the maximum context length"
    assert judge(server)(PROMPTS[:1], ["bad"], [False]).rewards.isnan().all()
    server.status = 401
    with pytest.raises(UserError, match="rejected the request: status 401.*variable JUDGE_KEY"):
        judge(server)(PROMPTS[:1], ["bad"], [False])


def test_refusals_of_the_first_request_give_the_reason(server):
    ask = lambda **options: judge(server, options=options)(PROMPTS[:1], ["good"], [False])  # noqa: E731
    server.refused_option = "temperature"  # as OpenAI's reasoning models do
    assert ask(temperature=0.0).rewards.tolist() == [1.0]
    server.refused_option = "max_tokens"
    with pytest.raises(UserError, match="status 400: .*Unsupported value: max_tokens.*and options"):
        ask(max_tokens=9)
    server.status, server.error, server.retry_after = 429, "daily quota", "7200"
    with pytest.raises(
        UserError, match="requests for the next 120 minutes: status 429 .*daily quota"
    ):
        ask()


def test_fields_in_questions_are_not_filled_in(server):
    request = judge(server).request(PROMPTS[0], "text")
    assert "What is {response}?" in request


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reply", "score"),
    [("Score: 1", 1), ("Score: 0\nno, `Score: 0.5`.", 0.5), ("SCORE = 0", 0), ("score 1 of 1", 1)]
    + [("Score (0 or 1): 1", 1), (r"Score: $\boxed{1}$", 1), ("Score: 0.5 / 1.0", 0.5)]
    + [("Score: 1/10", 0.1), ("Score: 0\nScore: 1 out of 5", 0.2), ("**Score:** 8 / 10", 0.8)]
    + [("Score: **7** out of 10.", 0.7), ("Rating: [[7]]/10", 0.7), ("[[0.7]]", 0.7)]
    + [("Score: 1 (out of 10)", 0.1), ("Score: 4 points out of 5", 0.8), ("Score: 1%", 0.01)]
    + [('{"score": 0.7, "reason": "short"}', 0.7), ('{"score": "7/10"}', 0.7)]
    + [('[{"score": 1}, {"score": 0}]\nScore: 0.5', 0.5), ("Score: 0\nConfidence score: 1", 0)]
    + [("Score: 0 (maximum score: 1)", 0), ("Score: 70 %", 0.7)]
    + [("Score (1-10): 7", 0.7), ("Score (part 2): 1", 1), ("Score: 7 on a scale of 1 to 10", 0.7)]
    + [('{"score": 1, "max_score": 10}', 0.1)],
)
def test_the_last_score_counts(reply, score):
    assert read_score(reply) == score


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply",
    ["", "Score: none", "Score: 7", "good", "Score: 1\nScore: none", "Score: -1"]
    + ["Score: 0,5", "[[7]]", "**Score:** 8", '{"score": 8}', "Score: 1-2", "Score: 1/0"]
    + ["Score: 11/10", "Score: 1 out of ten", '{"score": null}']
    + ["It fits Score 1: The response is wrong."]
    + ['{"score": 0.6, "criteria": [{"score": 1}, {"score": 0}]}']
    + ["<think>Perhaps Score: 1, but", "Score: 1?</think>I cannot tell."],
)
def test_replies_without_a_valid_score(reply):
    assert read_score(reply) != read_score(reply)  # NaN


def test_reply_without_a_clear_score_is_logged(server, caplog):
    server.scores = {"good": "Score: none", "bad": "Score: 8"}
    assert judge(server)(PROMPTS[:1], ["good"], [False]).rewards.isnan().all()
    assert not caplog.text
    assert judge(server)(PROMPTS[:1], ["bad"], [False]).rewards.isnan().all()
    assert "unclear reply: 'I think so. Score: 8'. It must end with `Score: N`" in caplog.text


# Proxies


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_judge_on_this_machine_needs_no_proxy(server, monkeypatch, host):
    proxy = Server()  # refuses everything
    proxy.status = 403
    threading.Thread(target=proxy.serve_forever, args=[0.02], daemon=True).start()
    monkeypatch.delenv("NO_PROXY")
    for name in ("http_proxy", "all_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.server_port}")
    used = Judge(f"http://{host}:{server.server_port}/v1", "model")
    assert used(PROMPTS[:1], ["good"], [False]).rewards.tolist() == [1.0]
    assert not proxy.requests
    used.proxy = f"http://me:secret@127.0.0.1:{proxy.server_port}"
    with pytest.raises(UserError, match=f"proxy 127.0.0.1:{proxy.server_port}.*403") as error:
        used(PROMPTS[:1], ["bad"], [False])
    assert "secret" not in str(error.value)
    proxy.shutdown()
    proxy.server_close()


@pytest.mark.parametrize(
    ("address", "is_direct"),
    [("10.1.2.3", True), ("192.168.0.9", True), ("172.17.0.1", True), ("::1", True)]
    + [("100.64.0.1", True), ("fd00::1", True), ("8.8.8.8", False), ("2001:4860::1", False)],
)
def test_only_public_addresses_take_the_proxy(address, is_direct, monkeypatch):
    monkeypatch.setattr(
        "rlzoo.rewards.judges.judge.getaddrinfo", lambda host, port: [(0, 0, 0, "", (address, 0))]
    )
    monkeypatch.setenv("http_proxy", "http://proxy:3128")
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    assert proxy_for("http://node7:8000/v1") == (None if is_direct else "http://proxy:3128")


# Placeholders


def with_row(**row) -> Prompt:
    return Prompt("a", "Q", "7", row=row)


@pytest.mark.parametrize(
    ("text", "filled"),
    [
        ("{hint}", "{level}"),
        ("{level} {two words} {info.tags} {info.tags.0}", '3 x ["ä"] ä'),
        ("""{info[tags][0]} {{ info['tags'] }} {info["tags"].0} {a[i]}""", 'ä ["ä"] ä {a[i]}'),
        ("[{nothing}]", "[]"),
        ("{{ level }} {{ answer }} {{ 1, 2 }}", "3 7 {{ 1, 2 }}"),
        (
            r"\boxed{N} \frac{a}{level} x^{n} \boxed{{answer}}",
            r"\boxed{N} \frac{a}{level} x^{n} \boxed{7}",
        ),
        (r"\boxed{answer} \frac{1}{answer} 2^{answer}", r"\boxed{7} \frac{1}{7} 2^{7}"),
        (r"\n{answer}\n{level} _{answer}_ \nu{level}", r"\n7\n3 _7_ \nu{level}"),
        ('{"score": 1} {0, 1} { other }', '{"score": 1} {0, 1} { other }'),
    ],
)
def test_any_column_is_a_placeholder(text, filled):
    row = {
        "hint": "{level}",
        "level": 3,
        "two words": "x",
        "info": {"tags": ["ä"]},
        "nothing": None,
    }
    asking = Judge("http://127.0.0.1", "model", instructions="{question}{response}" + text)
    assert asking.request(with_row(**row), "R") == f"QR{filled}"


def test_unknown_placeholder_is_refused_before_any_request(server):
    asking = judge(server, instructions="{question} {ground_truth} {rubric} {response}")
    with pytest.raises(
        UserError, match=r"instructions has the placeholder {ground_truth}.*{rubric}"
    ):
        asking([with_row(rubric="Be brief.")], ["good"], [False])
    assert not server.requests


# A judge that ranks


def shown(request: str) -> list[str]:
    return re.findall(r"<response \d+>\n(.*)\n", request)


def by_length(request: str) -> str:
    """Ranks longer responses higher."""
    lengths = dict(enumerate(map(len, shown(request)), 1))
    levels = sorted({*lengths.values()}, reverse=True)
    tiers = [" = ".join(str(i) for i in lengths if lengths[i] == level) for level in levels]
    return f"Ranking: {' > '.join(tiers)}" if "mute" not in request else "Hm."


def score_in_training(reward: WeightedReward, prompts: list[Prompt], texts: list[str]):
    table = ScoreTable(prompts, is_training=True)
    table.texts = texts
    reward.score(table, range(len(texts)), reward.call_order)
    return reward.total(table), table


def test_ranking_gives_the_share_of_the_group_that_a_response_beats(server):
    server.reply = by_length
    groups = {"a": ["x", "xxx", "xx", "yy", "x"], "b": ["same"] * 2, "c": ["mute", "z"]}
    prompts = [Prompt(name, "Q", "7") for name, texts in groups.items() for _ in texts]
    texts = [text for texts in groups.values() for text in texts]
    reward = as_reward(judge(server, RankingJudge))
    scores, table = score_in_training(reward, prompts, texts)
    assert reward.grouped and len(server.requests) == 2
    assert scores.rewards[:7].tolist() == [0.125, 1.0, 0.625, 0.625, 0.125, 0.5, 0.5]
    assert (scores.verdicts == Verdict.UNVERIFIABLE).tolist() == [False] * 7 + [True] * 2
    assert scores.parts["tokens"].sum() == 20
    assert not table.has_verdicts


def test_order_is_seeded_and_favours_no_response():
    texts = [*"abcd"]
    prompts = [Prompt(f"p{i}", "Q", "") for i in range(400)]
    one, other = (RankingJudge("http://127.0.0.1", "model", seed=seed) for seed in (0, 1))
    orders = [one.shuffle(prompt, texts) for prompt in prompts]
    assert orders == [one.shuffle(prompt, texts[::-1]) for prompt in prompts]
    assert orders != [other.shuffle(prompt, texts) for prompt in prompts]
    firsts = Counter(order[0] for order in orders)
    assert all(70 < firsts[text] < 130 for text in texts)


def test_validation_of_a_ranking_judge_scores_each_response(server):
    scores = as_reward(judge(server, RankingJudge))(PROMPTS[:2], ["good", "half"], [False] * 2)
    assert scores.rewards.tolist() == [1.0, 0.5]


@pytest.mark.parametrize(
    ("reply", "places"),
    [
        ("Ranking: 2 > 1 = 3", [1, 0, 1]),
        ("Ranking: 1 > 2 > 3? No.\n**Ranking:** Response 3 > [2] > **1**.", [2, 1, 0]),
        ("Final ranking:\n3, 1, 2", [1, 2, 0]),
        ("Ranking: 2 > 1", None),
        ("Ranking: 2 > 1 > 1", None),
        ("Ranking: 1 < 2 < 3", None),
        ("Ranking: 1 > 2 > 3 > 4", None),
        ("<think>Ranking: 1 > 2 > 3</think>Hm.", None),
    ],
)
def test_a_ranking_has_every_response_once(reply, places):
    assert read_ranking(reply, 3) == places


# A judge with a rubric

CRITERIA = [
    {"criterion": "Correct.", "points": 3},
    {"description": "Brief."},
    {"criterion": "Rude.", "weight": -2},
]


def decisions(words: str) -> str:
    return "\n".join(f"**Criterion {i}:** {word}" for i, word in enumerate(words.split(), 1))


@pytest.mark.parametrize(
    ("rubric", "reply", "score"),
    [
        ("Be brief.", "Score: 0.5", 0.5),
        (["Correct.", "Brief."], decisions("Yes no"), 0.5),
        (CRITERIA, decisions("yes no no"), 0.75),
        (json.dumps(CRITERIA), decisions("yes yes yes"), 0.5),
        (CRITERIA, decisions("no yes yes"), 0.0),
        (CRITERIA, decisions("yes yes"), math.nan),
        (CRITERIA, decisions("yes yes no") + " doubt that it is", math.nan),
    ],
)
def test_score_is_the_share_of_the_rubric(server, rubric, reply, score):
    server.reply = lambda request: reply if re.search("<rubric>[^<]*rief", request) else "?"
    scores = judge(server, RubricJudge, column="rules")([with_row(rules=rubric)], ["R"], [False])
    assert scores.rewards.tolist() == pytest.approx([score], nan_ok=True)


@pytest.mark.parametrize("rubric", [None, " ", [], [{"points": 1}], CRITERIA[2:], {"a": 1}])
def test_prompt_without_a_rubric_is_refused(rubric):
    with pytest.raises(UserError, match="column=rubric: the prompt a has"):
        RubricJudge("http://127.0.0.1", "model")([with_row(rubric=rubric)], ["R"], [False])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (RubricJudge, {}),
        (Judge, {"instructions": "{question} {response} {rubric}"}),
        (RankingJudge, {"instructions": "{question} {responses} {rubric}"}),
        (RankingJudge, {"val_instructions": "{question} {response} {rubric}"}),
    ],
)
def test_one_row_without_a_column_is_refused_at_the_start(server, kind, settings):
    prompts = [with_row(rubric="Be brief.")] * (2 * MAX_CHECKED)
    reward = as_reward(judge(server, kind, **settings))
    try_reward(reward, prompts)
    with pytest.raises(UserError, match="the prompt late has"):
        try_reward(reward, [*prompts, Prompt("late", "Q", "7")])


@pytest.mark.parametrize(
    "remark",
    [
        " (a correct one would score 1)",
        " (full marks are Score: 1)",
        ". A correct one would get Score: 1.",
        "\nCorrect answers score 1.",
        "\nThe reference has z-score = 1.",
        "\nReasons for the score:\n1. It has no unit.",
        "\n\n**Why this score:**\n\n1) **Unit:** missing",
        "\nIf it named the unit, Score: 1",
    ],
)
def test_remark_does_not_replace_the_score(remark):
    assert read_score(f"It is wrong.\nScore: 0{remark}") == 0


def test_remark_replaces_no_ranking_and_no_criterion(server):
    assert read_ranking("Ranking: 2 > 1 (by length, ranking: 1 > 2)", 2) == [1, 0]
    server.reply = lambda request: "Criterion 1: no (with a link, criterion 1: yes)"
    prompt = with_row(rubric=["Gives a source."])
    assert judge(server, RubricJudge)([prompt], ["a"], [False]).rewards.tolist() == [0]


@pytest.mark.parametrize("kind", [Judge, RankingJudge, RubricJudge])
def test_judge_reads_the_text_of_reset(server, kind):
    requests = []
    server.reply = lambda request: requests.append(request) or "Score: 1"
    prompt = Prompt("a", "Play.", "", row={"rubric": "Names it."}, observation=" Name a river.")
    judge(server, kind)([prompt] * 2, ["a", "b"], [False] * 2)
    assert requests and all("Play. Name a river." in request for request in requests)


def test_ranking_is_validated_by_its_own_question(server):
    server.reply = lambda request: f"Score: {0.5 * ('funniest' in request and 'a pun' in request)}"
    ranking = judge(server, RankingJudge, instructions="Which is funniest? {question} {responses}")
    assert ranking(PROMPTS[:1], ["a pun"], [False], is_training=False).rewards.tolist() == [0.5]


@pytest.mark.parametrize("key", ["points", "weight", "score", "value", "Punkte"])
def test_penalty_of_a_rubric_never_earns(server, key):
    server.reply = lambda request: "Criterion 1: no\nCriterion 2: yes"
    rubric = [{"id": 1, "text": "Gives a source.", key: 5}, {"id": 2, "text": "Is rude.", key: -3}]
    grade = partial(judge(server, RubricJudge), [with_row(rubric=rubric)], ["a"], [False])
    if key in ("value", "Punkte"):
        with pytest.raises(UserError, match=f"{key}.*points"):
            grade()
    else:
        assert grade().rewards.tolist() == [0]


def test_unused_key_of_a_criterion_is_named_once(server, caplog):
    prompt = with_row(rubric=[{"id": 1, "text": "Is rude.", "is_penalty": True}] * 2)
    judge(server, RubricJudge).check_row(prompt)
    assert ["is_penalty" in message for message in caplog.messages] == [True]


def test_judge_that_likes_a_refusal_is_shown(server, caplog):
    server.reply = lambda request: f"Score: {int('sorry' in request)}"
    try_reward(as_reward(judge(server)), [Prompt("a", "Name a river.", "Nile")])
    assert "a refusal" in caplog.text and "an empty response" not in caplog.text


@pytest.mark.parametrize(
    "reply",
    ["Score: .1", "Score (0.0 to 10.0): 1", "Score (0-10 scale): 1"]
    + ["Score: 0.1\nThe matrix is [[1, 0], [0, 1]].", "Score: 0.1\nIntegrating: 1"],
)
def test_low_score_is_never_read_as_full(reply):
    assert read_score(reply) == 0.1


@pytest.mark.parametrize("reply", ["Ranking: 2 > 1, 3", "Ranking (best to worst): 2 > 1 = 3"])
def test_spellings_of_a_ranking(reply):
    assert read_ranking(reply, 3) == [1, 0, 1]


@pytest.mark.parametrize("store", [str, tuple])
def test_rubric_means_the_same_however_it_is_stored(server, store):
    rubric = judge(server, RubricJudge).rubric
    assert rubric(with_row(rubric=store(CRITERIA))) == rubric(with_row(rubric=CRITERIA))


@pytest.mark.parametrize("kind", [Judge, RankingJudge])
def test_required_placeholders_may_have_either_style(server, kind):
    styles = [" ".join(x % name for name in kind.required_fields) for x in ("{%s}", "{{ %s }}")]
    python, jinja = (judge(server, kind, instructions=x).request(PROMPTS[0], "R") for x in styles)
    assert jinja == python


def test_key_with_a_line_break_and_cache_in_the_home_folder(server, monkeypatch, tmp_path):
    monkeypatch.setenv("JUDGE_KEY", "key\r\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    assert judge(server, cache="~/cache")(PROMPTS[:1], ["good"], [False]).rewards.tolist() == [1]
    assert (tmp_path / "cache").is_dir()


@pytest.mark.parametrize(
    ("ending", "reply"),
    [
        ("Score: N", "Score: 0\nIt returns [[1]]."),
        ("Score: N", "[[0]]\nA proof would get the score: 1"),
        ("[[N]]", "Clarity score: 1\nOverall: [[0]]"),
    ],
)
def test_score_in_the_requested_form_counts(server, ending, reply):
    reward = judge(server, instructions=f"{{question}} {{response}} End with {ending}")
    assert reward.score(Prompt("a", "?", ""), reply) == 0
