"""The examples of docs/settings.md do what the page says."""

import re

import pytest
import yaml

from rlzoo.config.composition import compose_config
from rlzoo.logs.loggers import read_rows
from rlzoo.run import expand_arguments
from tests.helpers.doc_pages import ROOT
from tests.helpers.manual import expand_words, follow_page
from tests.manual.short_runs import TRAINING_ONLY, in_runs

SMALL = (
    *("report=false", "logger=csv", "num_threads=1", "reward.parts.accuracy.num_workers=1"),
    *("data.num_val=4", "responses_per_step=32", "prompts_per_epoch=4"),
    *("data.num_train=64", "val_responses=1", "max_response_tokens=32"),
)


@pytest.mark.slow
def test_examples_run(tmp_path):
    reader = follow_page(
        "docs/settings.md",
        tmp_path,
        replace={
            "max_responses=512": "max_responses=32",
            "max_responses: 512": "max_responses: 32",
            **in_runs(["rloo", "linear", "shifted", "choice"], *TRAINING_ONLY),
        },
        run_settings=SMALL,
        refused=["kl_cof"],
    )

    def config(run):
        return yaml.safe_load((tmp_path / "outputs" / run / "config.yaml").read_text())

    def losses(run):
        return [row["loss"] for row in read_rows(tmp_path / "outputs" / run / "metrics.csv")]

    assert config("rloo")["algo"]["kl_coef"] == 0.05
    assert "algo.kl_coef" in reader.output_of("kl_cof")
    assert "algo.clip_low=0.0003" in reader.output_of("clip_low='?'")
    assert "gvm" in reader.output_of("sampler='?'")
    assert config("first")["algo"]["optimizer"]["weight_decay"] == 0.1
    assert losses("again") == losses("first")
    assert config("linear")["algo"]["optimizer"]["_target_"] == "torch.optim.RAdam"
    assert "the constant" in reader.output_of("algo.shift='?'")
    assert config("shifted")["algo"]["shift"] == config("choice")["algo"]["shift"] == 0.1
    with reader.in_folder():
        plain = compose_config(expand_arguments(["--config", "run.yaml", "algo=grpo"]), "train")
    assert (plain.algo.optimizer.weight_decay, plain.lr) == (0.01, 3e-5)


def test_arguments_of_the_table_of_syntax_apply():
    cells = re.findall(r"^\| .+ \| `(.+)` \|$", (ROOT / "docs/settings.md").read_text(), re.M)
    cfg = compose_config(expand_arguments(expand_words(" ".join(cells))), "train")
    assert cfg.algo.optimizer.betas == [0.9, 0.999]
    assert cfg.model.lora == {"r": 16, "alpha": 32}
    assert cfg.data.template.system == "Think first, then answer."
    assert cfg.algo.dual_clip is None
    assert cfg.run_dir == "outputs/seed_0"
    assert cfg.algo.optimizer.eps == 1e-6
    assert "fused" not in cfg.algo.optimizer
