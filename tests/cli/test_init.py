"""`rlzoo init` and configurations in files."""

import sys

import pytest
from omegaconf import OmegaConf

from rlzoo.cli import init
from rlzoo.cli.starter import checks
from rlzoo.config.composition import compose_config, hydra_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError


def test_the_created_folder_has_a_run_that_is_valid(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["rlzoo init", "fresh_project"])
    init.main()
    with hydra_config(expand_config_file(["--config", "fresh_project/run.yaml", "seed=3"])) as cfg:
        check_settings(cfg)
        assert (cfg.algo._target_, cfg.seed) == ("fresh_project.training.MyAlgorithm", 3)
        assert cfg.reward.parts.short.weight == 0.1
    with pytest.raises(SystemExit, match="exists already"):
        init.main()


def test_the_tests_of_the_created_folder_pass():
    checks.test_advantages_compare_responses_to_the_same_prompt()
    checks.test_shorter_responses_get_a_higher_reward()


@pytest.mark.slow
@pytest.mark.heavy
def test_the_algorithm_of_the_created_folder_keeps_the_laws():
    checks.test_algorithm_keeps_the_laws()


@pytest.mark.slow
def test_the_saved_configuration_of_a_run_repeats_it(tmp_path):
    overrides = ["algo=ppo", "sampler=gvm", "~callbacks.export", "logger=csv", "lr=3e-7"]
    first = compose_config([*overrides, f"run_dir={tmp_path / 'first'}", "ckpt_path=auto"], "train")
    saved = tmp_path / "config.yaml"
    saved.write_text(OmegaConf.to_yaml(first, resolve=True))
    second = compose_config([*expand_config_file([f"--config={saved}"]), "run_dir=second"], "train")
    first.update(run_dir="second", ckpt_path=None)
    expected = OmegaConf.to_container(first, resolve=True)
    del expected["sizes"]  # other settings have its values
    assert OmegaConf.to_container(second, resolve=True) == expected


def test_saved_configuration_takes_another_learning_rate_and_seed(tmp_path):
    saved = tmp_path / "config.yaml"
    saved.write_text(OmegaConf.to_yaml(compose_config(["run_dir=a"], "train"), resolve=True))
    changes = ["run_dir=b", "lr=5e-5", "seed=3", "val_every=2", "kl_coef=0.1"]
    cfg = compose_config([*expand_config_file([f"--config={saved}"]), *changes], "train")
    assert cfg.algo.optimizer.lr == 5e-5 and cfg.algo.kl_coef == 0.1
    assert cfg.algo.seed == cfg.datamodule.seed == 3
    assert cfg.callbacks.validation.every == 2


def test_only_outputs_of_a_run_are_moved(tmp_path):
    overrides = ["run_dir=tiny", "data=file", "data.path=tiny/questions.jsonl"]
    saved = tmp_path / "config.yaml"
    saved.write_text(OmegaConf.to_yaml(compose_config(overrides, "train"), resolve=True))
    cfg = compose_config([*expand_config_file([f"--config={saved}"]), "run_dir=next"], "train")
    assert (cfg.model.path, cfg.data.path) == ("tiny", "tiny/questions.jsonl")
    assert cfg.engine.vllm.log_file == "next/vllm.log"
    assert cfg.logger.tensorboard.save_dir == cfg.callbacks.export.run_dir == "next"


def test_settings_are_read_as_windows_and_web_pages_save_them(tmp_path):
    file = tmp_path / "run.yaml"
    text = "algo: grpo\nlr: 1.0e-6  # Réglages\n"
    fenced = f"```yaml\n{text}```\n".replace("algo: ", "algo:\xa0")
    for content in (text.encode("utf-16"), text.encode("utf-8-sig"), fenced.encode()):
        file.write_bytes(content)
        assert expand_config_file(["--config", str(file)]) == ["algo='grpo'", "++lr=1e-06"]
    for content, message in ((text.encode("cp1252"), "iconv -f"), (b"# later\n", "lines such as")):
        file.write_bytes(content)
        with pytest.raises(UserError, match=message):
            expand_config_file(["--config", str(file)])


def test_a_file_that_is_missing_is_named():
    with pytest.raises(UserError, match="none.yaml cannot be read"):
        expand_config_file(["--config", "none.yaml"])
