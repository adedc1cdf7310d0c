"""Whole runs on several sources: on the command line, in `rlzoo.train` and in a Trainer."""

import shutil
from pathlib import Path

import pandas as pd
import pytest
from lightning import Trainer

import rlzoo
from rlzoo import GRPO, GVM, RolloutDataModule, Source
from rlzoo.errors import UserError
from rlzoo.evaluation.report.html import page_data
from rlzoo.evaluation.report.runs import read_run
from rlzoo.logs.loggers import read_csv
from rlzoo.models.trained_template import trained_template
from tests.data.source_files import sums, write
from tests.helpers import warm
from tests.loop.whole_runs import killed_after, run

pytestmark = pytest.mark.slow

HOSTILE = "=1+1, <script>/$x_$"
POEMS = [{"prompt": f"Write {i} words."} for i in range(12)]
SIZES = {"prompts_per_epoch": 8, "responses_per_step": 16, "responses_per_prompt": 4}
SIZES |= {"max_response_tokens": 16, "val_responses": 2}


def variety(completions, **kwargs):
    return [len({*text}) / 37 for text in completions]


def arguments(folder: Path, sampler: str = "auto") -> list[str]:
    """Easy and hard sums of one generated task, and a file without answers."""
    return [
        "data.sources.easy={data: arithmetic, levels: [1], weight: 2}",
        "data.sources.hard={data: arithmetic, levels: [5], weight: 1, system: Think}",
        f"data.sources.poems.data={write(folder / 'poems.jsonl', POEMS)}",
        f"data.sources.poems.name='{HOSTILE}'",
        "data.sources.poems.weight=1",
        f"data.sources.poems.reward={__name__}.variety",
        *(x for x in warm.SMALL if not x.startswith(("sampler", "limits"))),
        f"sampler={sampler}",
        "limits.max_responses=48",
    ]


def metrics(run_dir: Path) -> pd.DataFrame:
    table = pd.read_csv(run_dir / "metrics.csv")
    return table[[name for name in table if not name.startswith("time/")]]


@pytest.fixture(scope="module")
def reference(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("mixture")
    warm.passed(folder / "run", *arguments(folder), small=False)
    return folder / "run"


def test_each_source_has_its_metrics(reference):
    table = metrics(reference)
    responses = pd.read_parquet(reference / "rollouts" / "step_000002.parquet")
    last = table.iloc[-1]
    for name, share in {"easy": 0.5, "hard": 0.25, HOSTILE: 0.25}.items():
        own = responses[responses.source == name]
        assert table[f"source/{name}/response_share"][1:].tolist() == [share] * 3
        assert last[f"source/{name}/reward"] == pytest.approx(own.reward.mean())
        assert last[f"source/{name}/token_share"] == own.length.sum() / responses.length.sum()
        assert own.verdict.isna().all() == (name == HOSTILE)
    assert last.accept_rate == pytest.approx((responses.verdict.dropna() == "right").mean())
    easy, hard = (last[f"val/source/{name}/avg_at_2"] for name in ("easy", "hard"))
    assert easy > hard and last["val/avg_at_2"] == pytest.approx((2 * easy + hard) / 3)
    assert f"val/source/{HOSTILE}/avg_at_2" not in table


def test_name_of_a_source_stays_text(reference):
    header = read_csv(reference / "metrics.csv")[0]
    assert f"source/{HOSTILE}/reward" in header and all(name[0].isalpha() for name in header)
    panels = {panel["title"]: panel for panel in page_data([read_run(reference)])["panels"]}
    assert HOSTILE in panels["Reward by source"]["columns"].values()
    assert "<script>" not in (reference / "policy" / "README.md").read_text()


def test_policy_records_the_template_of_each_source(reference):
    template = trained_template(str(reference / "policy"))
    assert template["system"] is None and template["sources"]["hard"]["system"] == "Think"


def test_saved_settings_repeat_the_run(reference, tmp_path):
    warm.passed(tmp_path, "--config", str(reference / "config.yaml"), small=False)
    pd.testing.assert_frame_equal(metrics(tmp_path), metrics(reference))


def test_replay_has_the_metrics_of_each_source(reference, tmp_path):
    replay = f"replay={reference / 'rollouts'}"
    warm.passed(tmp_path / "run", *arguments(tmp_path, "uniform"), replay, small=False)
    columns = [name for name in metrics(reference) if name.startswith(("source/", "accept_rate"))]
    pd.testing.assert_frame_equal(metrics(tmp_path / "run")[columns], metrics(reference)[columns])


@pytest.mark.heavy
def test_killed_mixture_resumes_equally(reference, tmp_path):
    killed_after(1, tmp_path / "run", *arguments(tmp_path))
    run(tmp_path / "run", *arguments(tmp_path), "ckpt_path=last")
    pd.testing.assert_frame_equal(metrics(tmp_path / "run"), metrics(reference))


@pytest.mark.heavy
def test_two_ranks_have_the_prompts_and_metrics_of_one(reference, tmp_path):
    run(tmp_path / "run", *arguments(tmp_path), "trainer.devices=2")
    columns = [name for name in metrics(reference) if "source/" in name]
    pd.testing.assert_frame_equal(metrics(tmp_path / "run")[columns], metrics(reference)[columns])
    files = [
        folder / "rollouts" / "step_000002.parquet" for folder in (tmp_path / "run", reference)
    ]
    assert pd.read_parquet(files[0]).prompt_id.equals(pd.read_parquet(files[1]).prompt_id)


def test_resume_with_other_weights_is_refused(reference, tmp_path):
    shutil.copytree(reference, tmp_path / "run", symlinks=True)
    changed = ("ckpt_path=last", "data.sources.poems.weight=9")
    message = warm.refused(tmp_path / "run", *arguments(reference.parent), *changed, small=False)
    assert "data.sources.poems.weight: 1.0 -> 9.0" in message


def test_subclass_trains_on_a_mixture_in_a_trainer(tmp_path):
    class Recording(GRPO):
        def compute_advantages(self, rollouts):
            rewards.update(zip(rollouts.sources, rollouts.rewards.tolist(), strict=True))
            return super().compute_advantages(rollouts)

    rewards = {}
    sources = {
        "sums": Source(pd.DataFrame(sums(12)), weight=2),
        "poems": Source(POEMS, weight=1, reward=lambda completions, **_: variety(completions)),
        "tenth": Source(POEMS, 1, reward=lambda completions, **_: [0.125] * len(completions)),
    }
    data = RolloutDataModule(sources, engine="transformers", **SIZES)
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    sampler = GVM(n_min=2, pilots=2)
    trainer = Trainer(max_epochs=1, callbacks=[sampler], default_root_dir=tmp_path, **options)
    algo = Recording("tiny", lr=1e-4)
    with warm.process_kept():
        trainer.fit(algo, datamodule=data)
    assert rewards["tenth"] == 0.125 != rewards["poems"]
    assert trainer.callback_metrics["val/source/tenth/reward"] == 0.125
    assert "val/source/sums/avg_at_2" in trainer.callback_metrics
    assert [*algo.policy_origin["template"]["sources"]] == [*sources]


def test_empty_source_is_refused_before_the_run(tmp_path):
    data = {"full": sums(12), "void": write(tmp_path / "void.jsonl", [])}
    with warm.process_kept(), pytest.raises(UserError, match="Source 'void': .*void.jsonl"):
        rlzoo.train(data=data, run_dir=str(tmp_path / "run"))
