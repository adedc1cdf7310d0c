"""The page of a run in a real browser. Run by `make test-browser`."""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from threading import Thread
from typing import Any
from unittest import mock

import pandas as pd
import pytest
import torch

import rlzoo
from rlzoo.data.rollout_files import read_rollouts, write_rollouts
from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.command import page_server, write_page
from rlzoo.evaluation.report.comparison.folders import Folder
from rlzoo.models.tokenizer import load_tokenizer
from tests.evaluation.report.generated import Call, write_episodes
from tests.helpers import number_run, warm
from tests.rewards.incentives.made_up import has_shortcut, make_groups, write_run

pytestmark = pytest.mark.browser
TABS = ("Compare", "Overview", "Rollouts", "Budgets", "Time")
HOSTILE = (
    '<img src=x onerror="window.hit=1"><script>window.hit=1</script></script>'
    " \u202eabc \x07 {{data}}"
)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run whose first question, gold answer and read answer attack the page."""
    folder = tmp_path_factory.mktemp("browser") / "run"
    warm.passed(folder, "val_every=1", "logger=csv", "sampler=gvm", "sampler.pilots=1")
    path, tokenizer = folder / "rollouts" / "step_000000.parquet", load_tokenizer("tiny")
    rollouts = read_rollouts(path, 0)
    first = rollouts.prompts[0]
    rollouts.prompts[0] = type(first)(first.id, HOSTILE, HOSTILE, token_ids=first.token_ids)
    rollouts.answers = [HOSTILE] * len(rollouts)
    write_rollouts(path, rollouts, tokenizer)
    (folder / "ranks.csv").write_text("rollout_step,0/training,1/training\n1,2.0,3.0\n2,1.0,1.0\n")
    return folder


@pytest.fixture(scope="module")
def films(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The page of a run whose reward is only a number, and which repeats prompts."""
    run = number_run.train(tmp_path_factory.mktemp("films") / "run")
    return html.write([run], run / "report.html")


def odd_length(completions: list[str], **kwargs: Any) -> list[float]:
    return [float(len(text) % 2) for text in completions]


@pytest.fixture(scope="module")
def trunk_and_branch(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """A run with a part that pays wrong responses too, and its branch without it after one step."""
    trunk, branch = (tmp_path_factory.mktemp("fork") / name for name in ("trunk", "branch"))
    sizes = ("val_every=1", "limits.max_responses=48")
    shaped = (f"reward=[math,{__name__}.odd_length]", "+reward.parts.odd_length.weight=3.0")
    warm.passed(trunk, *sizes, *shaped, "callbacks.checkpoint.keep_every_n_steps=1")
    fork = (f"ckpt_path={trunk}/checkpoints/step_000001.ckpt", "resume=weights")
    warm.passed(branch, *sizes, *fork)
    return [trunk, branch]


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    found = shutil.which("chromium") or shutil.which("google-chrome")
    assert found, "Chromium is not on PATH"
    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=found)
        yield started
        started.close()


@pytest.fixture
def complaints() -> list[str]:
    """What the console says while a test runs; it must end empty."""
    return []


def opened(browser: Any, address: str, complaints: list[str], **options: Any) -> Any:
    page = browser.new_page(**options)
    page.on("console", lambda m: complaints.append(m.text) if m.type in ("error", "warning") else 0)
    page.on("pageerror", lambda error: complaints.append(str(error)))
    page.route("**/*", lambda r: r.continue_() if r.request.url == address else r.abort())
    page.goto(address)
    page.wait_for_selector("[role=tab]")
    return page


@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_every_part_opens_and_fits(run, browser, complaints, tmp_path, width, scheme):
    page_file = write_page([Folder(run, "a"), Folder(run, HOSTILE)], tmp_path / "report.html")
    size = {"width": width, "height": 900}
    page = opened(browser, page_file.as_uri(), complaints, viewport=size, color_scheme=scheme)
    for tab in TABS:
        page.click(f"#tab-{tab}")
        assert page.is_visible(f"#part-{tab}")
        assert page.evaluate("document.documentElement.scrollWidth") <= width, tab
        assert page.inner_text(f"#part-{tab}").strip()
    page.click("#tab-Overview")
    before = page.inner_html("#part-Overview .chart")
    page.select_option("#cost", "tokens")
    assert page.inner_html("#part-Overview .chart") != before
    assert complaints == []


def test_main_charts_come_first_and_are_saved_as_svg(run, browser, complaints, tmp_path):
    page = opened(browser, html.write([run], tmp_path / "report.html").as_uri(), complaints)
    page.click("#tab-Overview")
    titles = page.locator("#part-Overview .chart:visible").evaluate_all(
        "charts => charts.map((chart) => chart.ariaLabel)"
    )
    assert titles[:2] == ["Accuracy", "Response length"] and "Entropy: policy" in titles
    with page.expect_download() as download:
        page.click("[aria-label='Save Accuracy as SVG']")
    assert download.value.suggested_filename == "Accuracy.svg"
    assert "<svg" in Path(download.value.path()).read_text()
    assert complaints == []


@pytest.mark.parametrize("copies", [1, 2])
def test_name_of_a_logged_column_stays_text(run, browser, complaints, tmp_path, copies):
    name = "<a href=x>mine</a><img src=x onerror=window.hit=1>"
    copy = shutil.copytree(run, tmp_path / "run")
    metrics = pd.read_csv(copy / "metrics.csv")
    columns = {name: 1.0, "reward/<b>bold": metrics.rollout_step, "reward/other": 0.5}
    metrics.assign(**columns).to_csv(copy / "metrics.csv", index=False)
    page_file = html.write([copy] * copies, tmp_path / "report.html")
    page = opened(browser, page_file.as_uri(), complaints)
    page.click("#tab-Overview")
    assert name in page.locator("#part-Overview h2").all_inner_texts()
    assert "<b>bold" in page.text_content("#part-Overview")
    assert page.evaluate("window.hit") is None and page.query_selector("main img, main a") is None
    assert complaints == []


def test_what_a_policy_writes_stays_text(run, browser, complaints, tmp_path):
    page_file = html.write([run], tmp_path / "report.html")
    page = opened(browser, page_file.as_uri(), complaints)
    page.click("#tab-Rollouts")
    page.fill("input[type=search]", "onerror")
    assert "1 groups match" in page.inner_text("#part-Rollouts")
    text = page.inner_text("#part-Rollouts")
    assert '<img src=x onerror="window.hit=1">' in text and "⟨U+202e⟩abc ␇" in text
    assert page.evaluate("window.hit") is None and page.query_selector("img") is None
    page.fill("input[type=search]", "no such words anywhere")
    assert "0 groups match" in page.inner_text("#part-Rollouts")
    assert complaints == []


@pytest.mark.parametrize("width", [1280, 390])
def test_responses_without_verdicts_are_shown_by_reward(films, browser, complaints, width):
    page = opened(browser, films.as_uri(), complaints, viewport={"width": width, "height": 900})
    for tab in TABS[1:]:
        page.click(f"#tab-{tab}")
        text = page.inner_text("main")
        assert not re.search("wrong|no answer|not improved|correct|reference answer", text, re.I)
        assert page.evaluate("document.documentElement.scrollWidth") <= width, tab
    page.click("#tab-Rollouts")
    page.select_option("[aria-label=Order]", "highest reward first")
    rewards = re.findall(r"mean reward ([\d.]+) \(", page.inner_text("#part-Rollouts .list"))
    assert len(rewards) == 12 and rewards == sorted(rewards, key=float, reverse=True)
    first, second = page.locator("#part-Rollouts article strong").all_inner_texts()[:2]
    assert "(highest)" in first and "(lowest)" in second
    page.fill("[aria-label='reward from']", "1.1")
    assert "0 groups match" in page.inner_text("#part-Rollouts")
    assert complaints == []


def test_first_and_last_responses_are_side_by_side(films, browser, complaints):
    page = opened(browser, films.as_uri(), complaints)
    page.click("#tab-Rollouts")
    first, last = (int(step) for step in re.findall(r"step (\d)", page.inner_text(".pair")))
    assert first < last
    question = page.inner_text(".change > .text")
    page.click("text=next prompt")
    assert page.inner_text(".change > .text") != question
    assert complaints == []


def responses_of(run: Path) -> pd.DataFrame:
    return pd.concat(map(pd.read_parquet, sorted(run.glob("rollouts/step_*"))))


def plotted(page: Any, selector: str, expression: str) -> Any:
    """The value of a JavaScript expression in `plot`, the first chart under a selector."""
    return page.locator(f"{selector} .chart").first.evaluate(f"(plot) => {expression}")


def test_wrong_but_favoured_responses_show_their_parts(trunk_and_branch, browser, complaints):
    trunk, _ = trunk_and_branch
    page = opened(browser, html.write([trunk], trunk / "r.html").as_uri(), complaints)
    assert "odd_length (weight 3)" in page.text_content("#part-Overview")
    page.click("#tab-Rollouts")
    rows = responses_of(trunk)
    page.select_option("[aria-label=Order]", "highest reward first")
    means = re.findall(r"mean reward ([\d.]+)", page.inner_text("#part-Rollouts .list"))
    expected = rows.groupby(["rollout_step", "prompt_id"]).reward.mean()
    assert [*map(float, means)] == pytest.approx(sorted(expected, reverse=True), abs=1e-3)
    page.select_option("[aria-label=Verdict]", "wrong, but favoured")
    count = ((rows.verdict == "wrong") & (rows.advantage > 0)).sum()
    assert 0 < count < (rows.verdict == "wrong").sum()
    assert f"{count} of 48 responses match" in page.inner_text(".matches")
    card = page.locator(".responses article").first
    assert card.inner_text().startswith("wrong")
    assert card.locator(".parts span").all_inner_texts() == ["accuracy 0", "odd_length 1 × 3"]
    assert card.locator(".above").all_inner_texts() == ["odd_length 1 × 3"]
    assert complaints == []


def test_search_charts_what_the_policy_wrote(trunk_and_branch, browser, complaints):
    trunk, _ = trunk_and_branch
    page = opened(browser, html.write([trunk], trunk / "r.html").as_uri(), complaints)
    page.click("#tab-Rollouts")
    rows = responses_of(trunk)
    assert not page.is_visible(".matches")
    for text, is_regex in (("\\boxed{1", False), ("+", False), (r"^\d.*=\s?1", True)):
        page.set_checked(".filters [type=checkbox]", is_regex)
        page.fill("input[type=search]", text)
        matches = rows.response.str.contains(text, regex=is_regex)
        assert 0 < matches.sum() < len(rows), text
        shares = 100 * matches.groupby(rows.rollout_step).mean()
        assert plotted(page, ".matches", "plot.data[0].x") == [1, 2, 3]
        assert plotted(page, ".matches", "plot.data[0].y") == pytest.approx([*shares])
        assert page.query_selector("#part-Rollouts .two mark")
    page.fill("input[type=search]", "(")
    assert "Invalid regular expression" in page.inner_text("#part-Rollouts")
    assert not page.is_visible(".matches") and complaints == []


def test_branch_shows_its_trunk_and_its_fork(trunk_and_branch, browser, complaints, tmp_path):
    trunk, branch = trunk_and_branch
    page = opened(browser, html.write([branch], tmp_path / "one.html").as_uri(), complaints)
    assert "Branch of trunk at rollout step 1." in page.inner_text("#status")
    assert plotted(page, "#part-Overview .grid", "plot.layout.shapes[0].x0") == 16
    both = write_page([Folder(trunk), Folder(branch)], tmp_path / "both.html")
    page = opened(browser, both.as_uri(), complaints, viewport={"width": 390, "height": 900})
    starts = "plot.data.filter((x) => x.name).map((x) => [x.name, x.x[0]])"
    (first, start), (second, fork) = plotted(page, "#part-Compare", starts)
    assert (first, start, second) == ("trunk", 0, "branch") and fork >= 16
    assert plotted(page, "#part-Compare", "plot.layout.shapes[0].x0") == 16
    tables = page.locator("#part-Compare .scroll")
    assert tables.evaluate_all("all => all.every((x) => x.scrollWidth <= x.clientWidth)")
    assert page.locator("header").bounding_box()["height"] < 200
    assert complaints == []


def test_added_responses_are_marked_and_not_counted(browser, complaints, tmp_path):
    is_added = torch.tensor([False, True, True])
    given = [torch.tensor([x]) for x in (False, False, True)]
    fields = {"added_mask": is_added, "verdicts": is_added.char(), "rewards": is_added.float()}
    run = write_episodes(tmp_path / "run", [[Call(0, "", "1")]] * 3, given_tokens=given, **fields)
    page = opened(browser, html.write([run], tmp_path / "report.html").as_uri(), complaints)
    page.click("#tab-Rollouts")
    assert "· 0% of 1 correct · mean reward 0 · 2 added" in page.inner_text(".list")
    own, added, written = page.locator(".responses article").all_inner_texts()
    assert "added" not in own and "added by" in added and "given" in written
    page.fill("[aria-label='Search']", "1")
    assert "1 of 1 response match" in page.inner_text(".matches")
    assert complaints == []


@pytest.mark.parametrize("width", [1280, 390])
def test_episode_is_shown_as_its_calls(browser, complaints, tmp_path, width):
    calls = [Call(0, "", "12", 0.5, HOSTILE), Call(1, "<b>7", "88"), Call(0, "7 + 7", "34", -1.0)]
    verdicts = torch.tensor([0, 2], dtype=torch.int8)
    run = write_episodes(tmp_path / "run", [calls, []], verdicts=verdicts)
    address = html.write([run], tmp_path / "report.html").as_uri()
    page = opened(browser, address, complaints, viewport={"width": width, "height": 900})
    page.click("#tab-Rollouts")
    first, second, third = page.locator(".responses li").all_inner_texts()
    assert "reward 0.5" in first and "read the prompt" in first and "<img src=x" in first
    assert "reward" not in second and "read a new context" in second
    assert "reward -1" in third and "read all of call 1, then" in third and "7 + 7" in third
    assert "never called" in page.inner_text(".responses")
    assert "no answer" not in page.inner_text(".responses")  # the reward extracts none
    for colors in ("no colors", "color by log-prob"):
        page.select_option("[aria-label='Token colors']", colors)
        assert page.locator(".responses .written").all_inner_texts() == ["12", "88", "34"]
    page.fill("input[type=search]", "7 + 7")
    assert "1 groups match" in page.inner_text("#part-Rollouts") and not page.is_visible(".matches")
    page.fill("input[type=search]", "88")
    assert "1 of 2 responses match" in page.inner_text(".matches")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.evaluate("window.hit") is None and complaints == []


def test_incentive_shows_curve_examples_and_command(run, browser, complaints, tmp_path):
    groups = make_groups(has_shortcut, shares=(0.2, 0.3, 0.6, 0.7))
    hostile = [[x._replace(text=f"{x.text} {HOSTILE}") for x in group] for group in groups]
    hacked = write_run(tmp_path / "hacked", hostile)
    with mock.patch("rlzoo.evaluation.report.incentives.explain", lambda _: rlzoo.why(hacked)):
        page_file = html.write([run], tmp_path / "report.html")
    page = opened(browser, page_file.as_uri(), complaints, viewport={"width": 390, "height": 900})
    page.click("#tab-Overview")
    harmful, other = page.locator(".incentive").all()
    assert harmful.inner_text().startswith("Against correctness: bonus favours")
    assert harmful.inner_text().count("<script>") == 2
    assert "++reward.parts.bonus.weight=0" in harmful.inner_text()
    assert harmful.locator(".point").count() == 4
    assert not other.locator(".chart").is_visible()
    other.locator("summary").click()
    other.locator(".point").first.wait_for()
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    assert page.evaluate("window.hit") is None and complaints == []


def test_it_can_be_used_from_the_keyboard(run, browser, complaints, tmp_path):
    page = opened(browser, html.write([run], tmp_path / "r.html").as_uri(), complaints)
    page.focus("#tab-Overview")
    page.keyboard.press("ArrowRight")
    assert page.get_attribute("#tab-Rollouts", "aria-selected") == "true"
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.closest('#part-Rollouts') !== null")
    assert page.url.endswith("#Rollouts")


def test_a_page_that_is_watched_follows_the_run(run, browser, complaints, tmp_path):
    pages = page_server([Folder(run)], tmp_path / "report.html", port=0, token="abc")
    Thread(target=pages.serve_forever, daemon=True).start()
    page = browser.new_page()
    page.goto(f"http://127.0.0.1:{pages.server_port}/?token=abc#Time")
    page.wait_for_selector("[role=tab]")
    assert page.inner_text("#status").startswith("Finished")
    page.evaluate("window.old = true")
    os.utime(run / "metrics.csv")
    page.wait_for_function("window.old === undefined && document.querySelector('[role=tab]')")
    assert page.get_attribute("#tab-Time", "aria-selected") == "true"
    pages.shutdown()
