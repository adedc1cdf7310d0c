"""A run counts the prompts that train."""

import io
import json
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from rlzoo.data.lazy import as_lazy
from rlzoo.data.mixed_order import MixedOrder
from rlzoo.data.order import PromptOrder
from rlzoo.evaluation.report.html import trained_prompts
from rlzoo.evaluation.report.runs import Run
from rlzoo.logs.prompt_counts import DataShape, PromptCounts, describe_prompts, format_share
from rlzoo.loop.prompt_choice import count_prompts
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.trained_prompts import assert_figures, assert_figures_match_files, figures_of


def resumed(counts):
    file = io.BytesIO()
    torch.save(counts.state_dict(), file)
    restored = PromptCounts()
    restored.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    return restored


def make_data(sizes, prompts_per_epoch, weights=None):
    """Returns the parts of a data module that are counted with; None names data without sources."""
    prompts = as_lazy(
        [
            # Some ids of the data end as the repeats in a mixture do.
            Prompt(f"{source}/{i // 2}" + "#99" * (i % 2), f"{source}{i}", "1", source=source)
            for source, size in sizes.items()
            for i in range(size)
        ]
    )
    arguments = prompts, 0, 99, 2
    order = PromptOrder(*arguments) if None in sizes else MixedOrder(*arguments, weights=weights)
    return SimpleNamespace(
        order=order,
        train_prompts=prompts,
        sampler=Uniform(),
        prompts_per_allocation=prompts_per_epoch,
        responses_per_prompt=2,
    )


def next_step(data, step):
    """Returns two kept responses to each of the next prompts, and their indices in the data."""
    data.order.advance(step, data.prompts_per_allocation, data.sampler)
    _, prompts, indices = data.order.chosen
    rollouts = replace(recorded_rollouts((2,) * len(prompts)), prompts=prompts)
    rollouts.sampler_mask = torch.ones(len(rollouts), dtype=torch.bool)
    return rollouts, indices.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_counts_equal_those_of_the_kept_responses(seed):
    rng = random.Random(seed)
    sizes = {"a": rng.randint(2, 3), "b": rng.randint(9, 30)} if seed % 2 else {None: 20}
    data = make_data(sizes, 8, {"a": 3, "b": 1})
    counts = PromptCounts()
    times = Counter()
    for step in range(5):
        counts = resumed(counts) if rng.random() < 0.5 else counts
        rollouts, indices = next_step(data, step)
        rollouts.sampler_mask = torch.tensor([rng.random() < 0.3 for _ in range(16)])
        count_prompts(counts, rollouts, data)
        times.update(x for i, x in enumerate(indices) if rollouts.sampler_mask[2 * i :][:2].any())
    figures = counts.figures()
    assert figures["total"] == sum(sizes.values())
    assert_figures(figures, times.values())
    assert [*figures.get("sources", [None])] == [*sizes]
    for name, part in figures.get("sources", {}).items():
        assert_figures(part, [n for i, n in times.items() if data.train_prompts[i].source == name])


def test_derived_and_replayed_prompts_do_not_count():
    data = make_data({None: 20}, 4)
    own, _ = next_step(data, 0)
    counts = PromptCounts()
    count_prompts(counts, replace(own, replayed=True), data)
    assert counts.figures() is None
    derived = [replace(own.prompts[0], id="derived"), *own.prompts[1:]]
    count_prompts(counts, replace(own, prompts=derived, before_extension=own), data)
    assert counts.figures()["trained"] == 3


@pytest.mark.quick("sizes1")
@pytest.mark.parametrize("num_steps", [1, 3, 8, 20])
@pytest.mark.parametrize("sizes", [{None: 512}, {None: 380}, {"a": 20, "b": 700}])
def test_uniform_figures_are_near_those_of_uniform_budgets(sizes, num_steps):
    data = make_data(sizes, 128, {"a": 1, "b": 3})
    counts = PromptCounts()
    count_prompts(counts, next_step(data, 0)[0], data)
    counts.num_responses *= num_steps
    times = Counter(data.order.chosen.indices.tolist())
    for step in range(1, num_steps):
        data.order.advance(step, 128, data.sampler)
        times.update(data.order.chosen.indices.tolist())
    actual = figures_of(times.values(), sum(sizes.values()))
    expected = counts.figures()["uniform"]
    # A source that is smaller than its part of an allocation has passes of uneven length.
    most = pytest.approx(actual.pop("max_times_trained"), abs=1, rel=0.15)
    assert expected.pop("max_times_trained") == most
    assert expected == pytest.approx(actual, abs=0.03)


def test_curriculum_leaves_no_uniform_figures():
    data = make_data({None: 20}, 4)
    counts = PromptCounts()
    unrestricted = data.order.select
    for step, select in enumerate([lambda indices: indices[indices < 8], unrestricted]):
        data.order.select = select
        count_prompts(counts, next_step(data, step)[0], data)
    assert counts.figures()["uniform"] is None
    assert len(describe_prompts(counts.figures())) == 1


def test_uniform_figures_follow_changed_source_weights():
    counts = PromptCounts()
    for share in (0.9, 0.9, 0.3):
        shape = DataShape({"a": 100, "b": 100}, {"a": share, "b": 1 - share}, 10, 2)
        counts.add_step([], 20, shape)
    assert counts.figures()["sources"]["a"]["uniform"]["trained_share"] == pytest.approx(0.21)


def counts_of(times, num_prompts):
    counts = PromptCounts()
    shape = DataShape({"": num_prompts}, {"": 1.0}, 1, 2)
    for step in range(max(times)):
        trained = [("", str(i)) for i, n in enumerate(times) if n > step]
        counts.add_step(trained, 2 * len(trained), shape)
    return counts


def test_checkpoint_without_counts_gives_no_figures():
    counts = PromptCounts()
    counts.load_state_dict(None)
    counts.add_step([("", "a")], 2, DataShape({"": 4}, {"": 1.0}, 1, 2))
    assert counts.figures() is None and resumed(counts).figures() is None


def test_summary_compares_with_uniform_budgets():
    assert describe_prompts(counts_of([11] + [1] * 9, 20).figures()) == [
        "Of the 20 training prompts, 10 were trained on (50%), up to 11 times each; the most"
        " repeated 10% account for 55% of training.",
        "With the same number of responses, uniform sampling would train on about 100%, each once.",
    ]
    assert describe_prompts(counts_of([1] * 12, 3_000_000).figures()) == [
        "Of the 3,000,000 training prompts, 12 were trained on (0.0004%), each once.",
        "With the same number of responses, uniform sampling would train on about 0.0004%,"
        " each once.",
    ]
    assert [*map(format_share, (0, 0.0314, 0.634, 1))] == ["0%", "3.1%", "63%", "100%"]


def test_report_shows_only_figures_of_the_last_step(tmp_path):
    def rows(summary):
        return trained_prompts(Run(tmp_path, {}, {}, summary, {"rollout_step": [0, 1, 2]}))

    figures = json.loads(json.dumps(counts_of([11] + [1] * 9, 20).figures()))
    assert rows({"rollout_steps": 2, "prompts": figures}) == [
        ["all", "10 of 20", "50% (uniform: 100%)", "11 (uniform: 1)", "55% (uniform: 10%)"]
    ]
    assert rows({"rollout_steps": 1, "prompts": figures}) == rows({"rollout_steps": 2}) == []


@pytest.mark.slow
def test_run_counts_and_prints_repeats(tmp_path):
    options = ("sampler=auto", "limits.max_responses=96", "callbacks.export=null")
    output = warm.passed(tmp_path, *warm.TOY, *options, small=False)
    figures = json.loads((tmp_path / "summary.json").read_text())["prompts"]
    assert figures["total"] == 16 and figures["max_times_trained"] > 1
    assert_figures_match_files(figures, tmp_path)
    assert all(line in output for line in describe_prompts(figures))
