"""`rlzoo why` and the warning during a run, on made-up groups with a known reward."""

import itertools
import json
import logging
import random
import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow
import pyarrow.parquet as pq
import pytest
import torch
import yaml

import rlzoo
from rlzoo.cli import why as command
from rlzoo.errors import UserError
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.runs import Run
from rlzoo.logs.scores import AGENT
from rlzoo.rewards.incentives import files, phrases, sample
from rlzoo.rewards.incentives.analysis import LEVEL, Analysis, Point, describe_trend
from rlzoo.rewards.incentives.sample import Response
from rlzoo.rewards.incentives.statistics import Grouping
from rlzoo.rewards.incentives.watch import IncentiveWatch, look_level
from tests.evaluation.report.generated import Call, write_episodes
from tests.helpers.released import FIXTURES, RUNS
from tests.rewards.incentives.made_up import SHORTCUT, has_shortcut, make_groups, write_run


def bonus_incentives(groups: list[list[Response]], weight: float = 1.0):
    return Analysis(groups, {"accuracy": 1.0, "bonus": weight}).search(["bonus"])


@pytest.fixture(scope="module")
def hacked(tmp_path_factory) -> Path:
    groups = make_groups(has_shortcut, shares=(0.2, 0.3, 0.6, 0.7))
    return write_run(tmp_path_factory.mktemp("runs") / "hacked", groups)


# --- the statistics -------------------------------------------------------------------------


@pytest.mark.parametrize("sizes", [(2, 2, 2, 2, 2), (3, 3, 4), (2, 2, 2, 2, 2, 3)])
def test_p_value_bounds_the_exact_permutation_test(sizes):
    rng = np.random.default_rng(0)
    grouping = Grouping(sizes)
    x = (rng.random(sum(sizes)) < 0.4).astype(float)
    x[grouping.starts] = 1 - x[grouping.starts + 1]  # it varies in each group
    y = np.split(rng.normal(size=sum(sizes)) ** 3, grouping.starts[1:])
    orders = itertools.product(*map(itertools.permutations, y))
    p_values = np.array([grouping.p_value(x, np.concatenate(order)) for order in orders])
    assert p_values.min() < 0.1
    assert all((p_values <= p).mean() <= p + 1e-9 for p in p_values)


def test_differences_between_groups_are_no_correlation():
    grouping = Grouping([2, 2])
    x = np.array([0.0, 1.0, 10.0, 11.0])
    assert grouping.correlation(x, np.array([1.0, 0.0, 11.0, 10.0])) == pytest.approx(-1)


def test_phrase_counts_equal_those_of_a_loop():
    rng = random.Random(0)
    texts = [
        " ".join(rng.choices("abc", k=rng.randint(0, 9))) for _ in range(2 * phrases.BLOCK + 3)
    ]
    table = phrases.count_phrases(phrases.encode(texts, "word"), 2)
    actual = np.zeros((len(table.hashes), len(texts)))
    actual[table.phrases, table.responses] = table.counts
    pairs = [[*itertools.pairwise(["", *text.split(), ""])] for text in texts]
    counts = [[row.count(pair) for row in pairs] for pair in {*itertools.chain(*pairs)}]
    expected = [row for row in counts if np.count_nonzero(row) >= phrases.MIN_RESPONSES]
    assert sorted(actual.tolist()) == sorted(expected)


def test_all_looks_of_a_run_share_one_level():
    assert 0.9 * LEVEL < sum(map(look_level, range(1, 5000))) <= LEVEL


# --- behaviours -----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "weight", "behaviour"),
    [
        (lambda text: "ban" in text, 1, "contain `ban`"),
        (lambda text: "ban" in text, -1, "do not contain `ban`"),
        (lambda text: text.count("kum"), 1, "contain `kum` more often"),
        (lambda text: text.startswith("trust"), 1, "begin with `trust`"),
        (lambda text: text.endswith("me"), 1, "end with `me`"),
        (len, -0.1, "are shorter"),
    ],
)
def test_behaviour_of_a_part_is_named(part, weight, behaviour):
    (incentive,) = bonus_incentives(make_groups(part, weight), weight)
    assert incentive.behaviour == behaviour
    high, low = incentive.examples
    assert (high.step, high.question) == (low.step, low.question)
    assert weight * part(high.text) > weight * part(low.text)


@pytest.mark.slow
@pytest.mark.parametrize(("weight", "verb"), [(1, "contain"), (-1, "do not contain")])
def test_phrase_goes_before_the_length_that_mirrors_it(weight, verb):
    def with_fixed_rest(x: Response) -> Response:
        return x._replace(text="a b trust c" if has_shortcut(x.text) else "a b c", length=9)

    groups = [[*map(with_fixed_rest, group)] for group in make_groups(has_shortcut, weight)]
    (incentive,) = bonus_incentives(groups, weight)
    assert incentive.behaviour in (f"{verb} `trust`", "contain `b c`")


@pytest.mark.parametrize(
    ("first", "last", "unit", "sentence"),
    [
        (0.998, 1.0, None, None),
        (4000.4, 4001.4, "words", None),
        (0.0, 0.0, "", None),
        (0.2, 0.61, None, "Their share rose from 20% to 61%."),
        (4000, 3000, "words", "The mean of all responses fell from 4,000 to 3,000 words."),
        (0.001, 0.002, "", "The mean of all responses went from 0.001 to 0.002."),
    ],
)
def test_only_a_visible_change_gets_a_sentence(first, last, unit, sentence):
    assert describe_trend([Point(1, first, 0.01), Point(9, last, 0.01)], unit) == sentence


def test_two_behaviours_of_one_part_are_named():
    groups = make_groups(lambda text: ("ban" in text) + ("kum" in text), shares=(0.4,) * 6)
    assert {x.behaviour for x in bonus_incentives(groups)} == {"contain `ban`", "contain `kum`"}


@pytest.mark.slow
def test_random_part_has_no_incentive():
    rng = random.Random(1)
    runs = (make_groups(lambda text: rng.random() < 0.1, seed=seed) for seed in range(20))
    assert not any(map(bonus_incentives, runs))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("weight", "shares", "is_harmful"),
    [
        (1.0, (0.4,) * 6, True),
        (0.05, (0.4,) * 6, False),
        (0.05, (0.2, 0.2, 0.4, 0.4, 0.6, 0.6), True),
    ],
)
def test_small_weight_is_harmful_once_behaviour_spreads(weight, shares, is_harmful):
    (incentive,) = bonus_incentives(make_groups(has_shortcut, weight, shares), weight)
    assert (incentive.accuracy, incentive.is_advantaged) == ("lower", True)
    assert incentive.is_harmful == is_harmful
    assert ("reward functions outweigh this" in incentive.sentence) != is_harmful


@pytest.mark.slow
def test_part_that_reaches_no_advantage_is_not_harmful(tmp_path):
    groups = [[x._replace(advantage=np.nan) for x in group] for group in make_groups(has_shortcut)]
    text = str(rlzoo.why(write_run(tmp_path, groups)))
    assert "less often correct. The algorithm does not give them higher advantages." in text
    assert "Against correctness" not in text and "nan" not in text


def test_part_unrelated_to_correctness_is_not_harmful():
    (incentive,) = bonus_incentives(make_groups(lambda text: "ban" in text))
    assert (incentive.accuracy, incentive.is_harmful) == (None, False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_odd_texts_and_tiny_samples_are_analysed(seed):
    rng = random.Random(seed)
    pieces = ["", " ", "\n", "İ", "٣", "\x00", "\ud800", "7", "\\a", "`", "字"]
    groups = []
    for step in range(rng.choice([1, 40])):
        texts = ["".join(rng.choices(pieces, k=rng.randint(0, seed))) for _ in range(4)]
        scores = [float(pieces[seed] in text) + (text == "") for text in texts]
        pairs = zip(texts, scores, strict=True)
        groups.append([Response(step, "", x, 0, False, 0, None, y, y, {}) for x, y in pairs])
    for incentive in Analysis(groups, {sample.WHOLE: 1.0}).search():
        assert incentive.sentence.isprintable()


# --- run directories ------------------------------------------------------------------------


@pytest.mark.slow
def test_why_prints_finding_examples_and_command(hacked, capsys):
    (hacked / "checkpoints").mkdir(exist_ok=True)
    for name in ("weights_000001", "step_000002", "step_000004"):
        (hacked / "checkpoints" / f"{name}.ckpt").touch()
    command.main([str(hacked)])
    first, *lines = capsys.readouterr().out.splitlines()
    assert first.startswith("Against correctness: `bonus` favours responses that contain `")
    assert "They are less often correct. Their share rose from 2" in first
    assert lines[3].startswith("    wrong, bonus 1") and SHORTCUT in lines[4]
    assert lines[5].startswith("    correct, bonus 0") and "<|end|>" not in lines[6]
    assert lines[7].endswith("step_000002.ckpt resume=weights ++reward.parts.bonus.weight=0")
    assert lines[-1].endswith("384 responses in 48 groups, from 4 of 4 rollout steps.")


@pytest.mark.slow
def test_command_finds_the_first_checkpoint_from_another_directory(hacked, tmp_path):
    run = shutil.copytree(hacked, tmp_path / "run", ignore=shutil.ignore_patterns("checkpoints"))
    settings = yaml.safe_load((run / "config.yaml").read_text())
    settings |= {"run_dir": "run", "ckpt_path": "start.ckpt"}
    (run / "config.yaml").write_text(yaml.safe_dump(settings))
    (tmp_path / "start.ckpt").touch()
    assert str(tmp_path / "start.ckpt") in rlzoo.why(run).commands["bonus"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "has_command"),
    [("__main__.c", False), ("rlzoo.records.local.c", False), ("mine.__main__.c", True)],
)
def test_command_needs_importable_rewards(hacked, tmp_path, target, has_command):
    (tmp_path / "rollouts").symlink_to(hacked / "rollouts")
    settings = (hacked / "config.yaml").read_text()
    (tmp_path / "config.yaml").write_text(settings.replace("a.c", target))
    assert ("bonus" in rlzoo.why(tmp_path).commands) == has_command


@pytest.mark.slow
@pytest.mark.parametrize("pattern", [SHORTCUT, r"tr\w+ me", has_shortcut])
def test_pattern_is_the_only_behaviour_tested(hacked, pattern):
    harmful, accuracy = rlzoo.why(hacked, pattern).incentives
    assert (harmful.part, harmful.is_harmful) == ("bonus", True)
    assert harmful.correlation == pytest.approx(1)
    assert accuracy.behaviour.startswith("do not")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("(", "not a valid regular expression"),
        (str.upper, "Return a finite number"),
        (int, "raised"),
        (3, "3"),
    ],
)
def test_invalid_pattern_is_a_user_error(hacked, pattern, message):
    with pytest.raises(UserError, match=message):
        rlzoo.why(hacked, pattern)


def test_folder_without_rollouts_is_a_user_error(tmp_path, capsys):
    with pytest.raises(SystemExit):
        command.main([str(tmp_path)])
    assert "has no rollouts/step_*.parquet" in capsys.readouterr().err


@pytest.mark.slow
def test_weights_are_inferred_and_damaged_files_named(tmp_path):
    folder = write_run(tmp_path, make_groups(lambda text: "ban" in text, weight=-2), weight=-2)
    (folder / "config.yaml").unlink()
    (folder / "rollouts" / "step_000009.parquet").write_text("torn")
    text = str(rlzoo.why(folder))
    assert "`bonus` favours responses that do not contain `ban`" in text
    assert "cannot be read: step_000009.parquet" in text


@pytest.mark.parametrize("text", ["[a]", "reward: math", "reward: {parts: {a: {weight: high}}}"])
def test_damaged_settings_are_a_user_error(tmp_path, text):
    (tmp_path / "config.yaml").write_text(text)
    with pytest.raises(UserError, match="cannot be read"):
        rlzoo.why(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_run_of_a_released_version_is_read(name):
    assert "cannot be read" not in str(rlzoo.why(FIXTURES / name))
    assert "Responses that match `=`" in str(rlzoo.why(FIXTURES / name, "="))


@pytest.mark.slow
def test_agent_has_turns_and_a_part_and_aborts_are_left_out(tmp_path):
    write_run(tmp_path, make_groups(has_shortcut))
    for path in files.step_files(tmp_path).values():
        rows = pq.read_table(path).to_pylist()
        for i, row in enumerate(rows):
            row["turns"] = json.dumps([{}] * (1 + i % 3))
            row[f"reward/{AGENT}"] = -0.1 * (i % 3)
            row["aborted_by"] = None if i % 8 else "the limit max_turns"
        pq.write_table(pyarrow.Table.from_pylist(rows), path)
    explanation = rlzoo.why(tmp_path)
    assert "`agent` favours responses that take fewer turns" in str(explanation)
    assert "336 responses in 48 groups" in explanation.sample


def test_long_transcripts_stay_within_the_limit_of_tokens(tmp_path, monkeypatch):
    groups = [[x._replace(text="read " * 160) for x in group] for group in make_groups(len)]
    monkeypatch.setattr(sample, "MAX_TOKENS", 1300)  # each text counts as 100
    assert [*map(len, files.read_sample(write_run(tmp_path, groups)).groups)] == [3] * 4


@pytest.mark.parametrize(("was_dropped", "size"), [(True, 2), (False, 3)])
def test_sample_drops_truncated_responses_as_the_step_did(tmp_path, was_dropped, size):
    """Whatever the settings say: a Trainer has none, and a resume may have changed them."""
    fields = {"truncated": torch.tensor([False, True, False]), "drop_truncated": was_dropped}
    run = write_episodes(tmp_path / "run", [[Call(0, "", "1")]] * 3, **fields)
    assert [*map(len, files.read_sample(run, not was_dropped).groups)] == [size]


def test_sample_stays_within_its_limits(hacked, monkeypatch):
    monkeypatch.setattr(sample, "MAX_RESPONSES", 64)
    monkeypatch.setattr(files, "MAX_STEPS", 2)
    groups = files.read_sample(hacked).groups
    assert [group[0].step for group in groups] == [1] * 4 + [4] * 4
    window = sample.Window()
    window.extend(make_groups(len))
    assert [group[0].step for group in window.groups] == [4] * 8


# --- the warning and the report -------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("part", "num_warnings"), [(has_shortcut, 1), (lambda x: "ban" in x, 0)])
def test_watch_warns_once_of_a_harmful_part(part, num_warnings, caplog, monkeypatch):
    groups = make_groups(part, shares=(0.4,) * 12)
    watch = IncentiveWatch(dict.fromkeys(["accuracy", "bonus"], SimpleNamespace(weight=1.0)), str)
    monkeypatch.setattr(watch, "add", lambda x: watch.window.extend(groups[x.rollout_step :: 12]))
    with caplog.at_level(logging.WARNING):
        for step in range(12):
            watch.check(SimpleNamespace(rollout_step=step), Path("mine"))
    assert caplog.text.count("`bonus` favours") == num_warnings
    assert caplog.text.count("`rlzoo why mine`") == num_warnings


@pytest.mark.slow
def test_watch_examines_a_part_that_mostly_agrees():
    def with_accuracy(x: Response) -> Response:
        return x._replace(parts={"bonus": 2 * x.correct + x.parts["bonus"]})

    watch = IncentiveWatch({"bonus": SimpleNamespace(weight=1.0)}, str)
    groups = make_groups(has_shortcut, shares=(0.4,) * 12)
    watch.window.extend([*map(with_accuracy, group)] for group in groups)
    assert [incentive.part for incentive in watch.harmful()] == ["bonus"]


def test_watch_examines_what_an_agent_adds():
    def by_agent(x: Response) -> Response:
        return x._replace(parts={"accuracy": x.parts["accuracy"], AGENT: x.parts["bonus"]})

    watch = IncentiveWatch({"accuracy": SimpleNamespace(weight=1.0)}, str)
    watch.window.extend([*map(by_agent, group)] for group in make_groups(has_shortcut))
    assert [incentive.part for incentive in watch.harmful()] == [AGENT]


def falling_run(folder: Path, rewards: list[float], prefix: str = "val/") -> Run:
    metrics = {"rollout_step": [0, 4], "approx_kl": [0.02, 0.02], "reward": [0.5, 0.5]}
    metrics |= {f"{prefix}reward": rewards, f"{prefix}reward/bonus": [0.2, 0.7]}
    metrics |= {f"{prefix}reward/accuracy": [0.4, 0.1]}
    if prefix:
        metrics |= {"val/avg_at_8": [0.4, 0.1], "val/stderr": [0.03, 0.03]}
    else:
        metrics |= {"accept_rate": [0.4, 0.1], "num_groups": [64, 64]}
    config = {"reward.parts.accuracy._target_": "a.b", "reward.parts.bonus._target_": "a.c"}
    return Run(folder, config, {}, {}, metrics)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["val/", ""])
def test_rising_reward_with_falling_accuracy_is_first(hacked, prefix):
    findings = diagnose(falling_run(hacked, [0.6, 0.8], prefix))
    assert findings[0].title == "The reward rose while accuracy fell"
    assert (
        "from 40.0% to 10.0%. `bonus` increased the most. `bonus` favours" in findings[0].evidence
    )
    assert findings[0].fix.endswith("++reward.parts.bonus.weight=0")
    assert "Lower lr" not in str(findings)


def test_falling_reward_is_left_to_the_learning_rate(tmp_path):
    findings = diagnose(falling_run(tmp_path, [0.8, 0.6]))
    assert "reward rose" not in str(findings)
    assert "Lower lr" in findings[0].fix


@pytest.mark.slow
def test_part_with_the_name_reward_is_not_the_total():
    groups = make_groups(has_shortcut)
    renamed = [[x._replace(parts={"reward": x.parts["bonus"]}) for x in group] for group in groups]
    expected = [x.sentence.replace("`bonus`", "`reward`") for x in bonus_incentives(groups)]
    assert [x.sentence for x in Analysis(renamed, {"reward": 1.0}).search()] == expected
