"""Supervised training obeys the house's laws: one mean over an update's tokens, limits, ends."""

import functools
import json
from collections.abc import Sequence
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import rlzoo
from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.logs.loggers import read_rows
from rlzoo.loop.supervised import SFT
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.types import Prompt
from tests.helpers import warm
from tests.helpers.zoo import calm_model
from tests.loop.supervised.sft_runs import (
    PAIRS,
    SMALL,
    data_of,
    letter_tokenizer,
    module,
    sft_gradient,
)


def first_batches(data: SFTDataModule) -> list:
    return [data.examples(i) for i in range(64)]


def apart(ours: torch.Tensor, theirs: torch.Tensor) -> float:
    return float((ours - theirs).norm() / theirs.norm())


@pytest.mark.slow
def test_the_gradient_is_one_mean_over_tokens_whatever_the_split():
    """Accumulation averaged the means of microbatches: 89% off where lengths are 1 to 8."""
    whole = sft_gradient(999)
    algo = module()
    (batch,) = data_of(PAIRS).update(PAIRS, 999).microbatches
    total = algo.logprob_passes.forward_scores(batch)["logprobs"].sum().item()
    assert algo.mean_loss([batch]) == pytest.approx(-total / 36, rel=1e-5)
    assert whole.norm() > 1e-3
    for budget in (1, 20, 40):
        assert len(data_of(PAIRS).update(PAIRS, budget).microbatches) > 1
        assert apart(sft_gradient(budget), whole) < 1e-5
        assert apart(sft_gradient(budget, padded=True), whole) < 1e-5
    averaged = sum(sft_gradient(20, 3, rank) for rank in range(3)) / 3
    assert apart(averaged, whole) < 1e-5


@pytest.mark.slow
def test_ranks_without_an_example_train_on_nothing():
    """Fewer examples than ranks."""
    few = PAIRS[2:4]
    averaged = sum(sft_gradient(99, 4, rank, few) for rank in range(4)) / 4
    assert apart(averaged, sft_gradient(99, pairs=few)) < 1e-5


def test_the_loss_of_no_batch_is_not_a_number():
    assert module().mean_loss([]) != module().mean_loss([])


def test_a_validation_keeps_the_mode_of_each_module():
    algo = module()
    algo.policy.model.layers[0].eval()
    modes = [part.training for part in algo.modules()]
    algo.mean_loss(data_of(PAIRS).update(PAIRS, 999).microbatches)
    assert [part.training for part in algo.modules()] == modes


class MoreTokens(SFT):
    def build_models(self):
        super().build_models()
        self.policy.resize_token_embeddings(self.policy.config.vocab_size + 8, mean_resizing=False)


@pytest.mark.slow
def test_a_policy_that_a_subclass_has_resized_resumes(tmp_path):
    settings = {"algo": MoreTokens, "run_dir": tmp_path, "report": False, "num_threads": 1}
    settings |= {"data.num_train": 16, "data.num_val": 4, "algo.scheduler": None}
    settings |= {"datamodule.batch_size": 4, "datamodule.updates_per_step": 1}
    rlzoo.train(**settings, max_updates=1)
    rlzoo.train(**settings, max_updates=2, ckpt_path="last")
    assert (tmp_path / "checkpoints/step_000002.ckpt").exists()


def fed(data: SFTDataModule, budget: int = 999) -> list[list[int]]:
    """Solution lengths of each update of the next step."""
    updates = list(data.updates(budget, padded=False))
    assert [update.last for update in updates] == [False] * (len(updates) - 1) + [True]
    return [
        sorted(n for batch in update.microbatches for n in batch.response_mask.sum(-1).tolist())
        for update in updates
    ]


def test_resumed_supervised_loader_continues_in_place():
    whole = data_of(PAIRS, batch_size=3, updates_per_step=8)
    expected = fed(whole) + fed(whole)
    first = data_of(PAIRS, batch_size=3, updates_per_step=8)
    begun = fed(first)
    second = data_of(PAIRS, batch_size=3, updates_per_step=8)
    second.load_state_dict(first.state_dict())
    assert begun + fed(second) == expected
    assert fed(data_of(PAIRS, batch_size=3, updates_per_step=8), budget=1) == expected[:8]


def test_seed_follows_seed_everything_unless_given(monkeypatch):
    monkeypatch.setenv("PL_GLOBAL_SEED", "7")
    assert first_batches(data_of(PAIRS)) == first_batches(data_of(PAIRS, seed=7))
    assert first_batches(data_of(PAIRS)) != first_batches(data_of(PAIRS, seed=0))


def test_ranks_take_the_seed_of_the_first(monkeypatch):
    """Programs call `seed_everything(seed + rank)`, but ranks share the examples of an update."""
    monkeypatch.setenv("PL_GLOBAL_SEED", "8")
    monkeypatch.setattr("rlzoo.utils.ranks.all_gather", lambda seed: [7, seed])
    data = data_of(PAIRS)
    data.setup("fit")
    assert first_batches(data) == first_batches(data_of(PAIRS, seed=7))


@pytest.mark.slow
@pytest.mark.parametrize("weights", [None, {"a": 1.0, "b": 3.0}])
@pytest.mark.parametrize("has_seed", [True, False])
def test_resume_keeps_its_order_whatever_the_global_seed(weights, has_seed, monkeypatch):
    """Released versions stored no seed, and had the default 0."""
    prompts = [Prompt(f"{i}", f"q{i}", "", "s", source="ab"[i % 2]) for i in range(8)]
    splits = {"train": prompts, "val": []}
    source = SimpleNamespace(template=PromptTemplate(), load=splits.get, source_weights=weights)

    def start(global_seed):
        monkeypatch.setenv("PL_GLOBAL_SEED", str(global_seed))
        data = SFTDataModule(source, letter_tokenizer(), batch_size=4)
        data.setup("fit")
        return data

    first = start(3 if has_seed else 0)
    state = {key: x for key, x in first.state_dict().items() if has_seed or key != "seed"}
    resumed = start(7)
    assert first_batches(resumed) != first_batches(first)
    resumed.load_state_dict(state)
    assert first_batches(resumed) == first_batches(first)
    assert resumed.state_dict() == first.state_dict()


def test_resume_refuses_another_given_seed():
    state = data_of(PAIRS, seed=3).state_dict()
    with pytest.raises(UserError, match="seed=4.*Pass seed=3"):
        data_of(PAIRS, seed=4).load_state_dict(state)
    del state["seed"]
    released = data_of(PAIRS, seed=3)
    released.load_state_dict(state)
    assert released.seed == 3


def test_what_is_too_long_is_refused_or_dropped_with_a_count(caplog):
    texts = [("ab", "abc"), ("abcdef", "abc"), ("ab", "abcdefgh")]
    limits = {"max_prompt_tokens": 4, "max_response_tokens": 8}
    with pytest.raises(
        UserError, match="Example 1 of the corpus has 6 prompt tokens.*max_prompt_tok"
    ):
        data_of(texts, on_too_long="error", **limits).setup("fit")
    with pytest.raises(
        UserError, match="Example 0 .* a solution of 9 tokens.*max_response_tokens=8"
    ):
        data_of(texts[2:], on_too_long="error", **limits).setup("fit")
    data = data_of(texts, on_too_long="drop", **limits)
    data.setup("fit")
    assert data.corpus == texts[:1] and "Dropped 2 of 3 examples" in caplog.text
    assert "fewer than datamodule.batch_size=4" in caplog.text
    assert fed(data) == [[4, 4, 4, 4]]
    with pytest.raises(UserError, match="No examples are left in the corpus"):
        data_of(texts[1:], on_too_long="drop", **limits).setup("fit")


@pytest.mark.parametrize(
    "pairs, message",
    [([("a", " ")], "Example 0 .* empty solution"), ([], "No examples are left")],
)
def test_a_corpus_that_teaches_nothing_is_refused(pairs, message):
    with pytest.raises(UserError, match=message):
        data_of(pairs).setup("fit")


def test_prompts_without_solutions_have_no_validation_loss(caplog):
    bare = Prompt("p", "q", "a")
    data = data_of(PAIRS, val=[bare])
    data.setup("fit")
    assert (
        data.validation(99, False) == []
        and "1 of 1 validation prompts have no worked" in caplog.text
    )


def test_every_pass_over_the_corpus_has_an_order_of_its_own():
    data = data_of([(f"{i}", "a") for i in range(40)], batch_size=4)
    data.setup("fit")
    first, second = data.corpus_indices(0, 40), data.corpus_indices(40, 80)
    assert sorted(first) == sorted(second) == list(range(40))
    assert first != second and first != list(range(40))
    assert data.corpus_indices(30, 50) == first[30:] + second[:10]


@pytest.mark.parametrize("grouped", [True, False])
def test_updates_have_examples_of_similar_length_only_if_asked(grouped):
    pairs = [("q", "a" * length) for length in range(1, 65)]
    data = data_of(pairs, group_by_length=grouped)
    updates = [[len(solution) for _, solution in data.examples(i)] for i in range(16)]
    assert sorted(sum(updates, [])) == list(range(1, 65))
    assert all(max(lengths) - min(lengths) == 3 for lengths in updates) == grouped


@pytest.mark.parametrize("size", [4, 12, 32])
def test_a_pass_over_a_small_corpus_has_each_example_once(size):
    pairs = [("q", "a" * length) for length in range(1, size + 1)]
    data = data_of(pairs)
    assert sorted(pair for i in range(size // 4) for pair in data.examples(i)) == pairs


@pytest.mark.parametrize("dtype", ["uint16", "uint32", "int32"])
def test_token_ids_may_have_any_integer_type(dtype):
    pair = np.array([3, 4], dtype), np.array([5, 6], dtype)
    data = data_of([pair])
    data.setup("fit")
    torch.testing.assert_close(data.encode(pair)[0].response_ids, torch.tensor([5, 6]))


@pytest.mark.parametrize("solution", ["abc", "abd"])
def test_other_validation_examples_restart_the_score(solution):
    modules = [data_of(PAIRS, val=[Prompt("x", "ab", "a", text)]) for text in ("abc", solution)]
    for data in modules:
        data.setup("fit")
    modules[1].load_state_dict(modules[0].state_dict())
    bases = [ScoreBasis.from_state(data.state_dict(), None) for data in modules]
    assert bool(score_changes(*bases, "val/loss")) == (solution != "abc")


def test_overlap_with_validation_is_found_by_prompt_tokens(caplog):
    val = [Prompt("x", "ab", "a", solution="abc"), Prompt("y", "cd", "a", solution="abc")]
    data_of([("ab", "other"), ("ef", "abc")], val=val, batch_size=2).setup("fit")
    assert "1 of 2 validation prompts also appear in the training data" in caplog.text
    caplog.clear()
    data_of([("ef", "abc"), ("gh", "abc")], val=val, batch_size=2).setup("fit")
    assert "also appear in" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, message",
    [
        ((), "limits.max_updates"),
        (("limits.max_seconds=60",), "referenced by algo.scheduler.num_training_steps"),
        (("algo.scheduler=null",), "limits.max_updates or limits.max_seconds"),
        (
            ("limits.max_updates=2", "replay=somewhere"),
            "algo=sft does not use",
        ),
        (("limits.max_updates=2", "datamodule.max_response_tokens=5"), "max_response_tokens=5"),
    ],
)
def test_a_supervised_run_that_cannot_go_well_is_refused(options, message, tmp_path):
    assert message in warm.refused(tmp_path, *SMALL, *options, small=False)


@pytest.mark.slow
def test_supervised_run_is_plotted_against_updates(tmp_path, monkeypatch):
    figures = []
    monkeypatch.setattr(
        "rlzoo.evaluation.report.plots.save_figure", lambda x, path: figures.append(x)
    )
    output = warm.passed(tmp_path, *SMALL, "limits.max_updates=4", "report=true", small=False)
    assert "could not be written" not in output
    (figure,) = figures
    assert figure.axes[0].lines[0].get_xdata().tolist() == [2, 4]


@pytest.mark.slow
def test_supervised_run_warms_up_and_resumes_equally(tmp_path):
    schedule = ("algo.scheduler.num_warmup_steps=2", "algo.scheduler.num_training_steps=8")
    warm.passed(tmp_path / "whole", *SMALL, *schedule, "limits.max_updates=8", small=False)
    rows = read_rows(tmp_path / "whole" / "metrics.csv")
    assert [row["updates"] for row in rows] == ["2", "4", "6", "8"]
    assert float(rows[0]["lr"]) > float(rows[1]["lr"]) > float(rows[3]["lr"])  # risen, then falling
    summary = json.loads((tmp_path / "whole" / "summary.json").read_text())
    assert summary["stopped_by"] == "limits.max_updates=8"
    warm.passed(tmp_path / "half", *SMALL, *schedule, "limits.max_updates=4", small=False)
    more = ("limits.max_updates=8", "ckpt_path=last")
    warm.passed(tmp_path / "half", *SMALL, *schedule, *more, small=False)
    resumed = read_rows(tmp_path / "half" / "metrics.csv")
    same = ("updates", "loss", "val/loss", "lr")
    assert [[row[k] for k in same] for row in resumed] == [[row[k] for k in same] for row in rows]


def test_a_limit_that_will_be_overshot_is_said(caplog):
    limits = Limits(max_updates=1)
    data_of(PAIRS, updates_per_step=1).check_limits(limits)
    data_of(PAIRS).check_limits(Limits(), max_epochs=2)
    assert not caplog.text
    data_of(PAIRS, updates_per_step=50).check_limits(limits)
    assert (
        "limits.max_updates=1 is not a multiple" in caplog.text
        and "will make 50 updates" in caplog.text
    )


def test_schedule_that_needs_a_length_is_refused_without_one():
    endless = functools.partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=None)
    with pytest.raises(UserError, match="algo.scheduler.T_max is null.*limits.max_updates"):
        SFT(calm_model, lambda p: torch.optim.SGD(p, lr=1.0), endless)


class Endless(Sequence):
    """Examples that are made as they are asked for, one of them too long."""

    def __len__(self) -> int:
        return 10**9

    def __getitem__(self, index: int) -> tuple[str, str]:
        return "1 + 1?", "2 " * (200 if index == 5 else 1)


@pytest.mark.slow
def test_endless_corpus_is_read_lazily():
    data = data_of(Endless(), max_prompt_tokens=64, max_response_tokens=32, on_too_long="error")
    data.setup("fit")
    assert data.fingerprint()["corpus"]["count"] == 10**9
    data.update([data.corpus[i] for i in range(4)], 99)
    with pytest.raises(
        UserError, match="solution of .* tokens, over datamodule.max_response_tokens=32"
    ):
        data.update([data.corpus[i] for i in range(4, 8)], 99)


def test_only_a_resume_needs_the_data_of_the_checkpoint():
    state = data_of(PAIRS, seed=1).state_dict() | {"rollout_step": 3}
    for other in (data_of(PAIRS[:4]), data_of(PAIRS, seed=2)):
        other.trainer = SimpleNamespace(state=SimpleNamespace(fn="validate"))
        other.load_state_dict(state)
        assert other.rollout_step == 0
        other.trainer.state.fn = "fit"
        with pytest.raises(UserError):
            other.load_state_dict(state)
