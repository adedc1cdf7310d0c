"""A class of one's own is read as what it is made from; an older name is met with the new one."""

from types import SimpleNamespace

import pytest
from lightning import Callback
from lightning.pytorch.strategies import ModelParallelStrategy
from omegaconf import OmegaConf

from rlzoo.algos import GRPO
from rlzoo.config.composition import compose_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.data.environment import make_environment
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.launch.preflight import warn_unused
from rlzoo.launch.resume import strategy_kind
from rlzoo.launch.training import build
from rlzoo.logs.loggers import CSVLogger
from rlzoo.loop import RolloutLoop
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.samplers.base import Uniform
from rlzoo.utils.targets import target_of
from tests.helpers.overrides import compose


class OwnEngine(TransformersEngine):
    pass


class OwnData(SFTDataModule):
    pass


class OwnLogger(CSVLogger):
    pass


class OwnStrategy(ModelParallelStrategy):
    pass


def test_settings_that_no_component_reads_are_logged_once(caplog):
    overrides = ["critic_lr=0.1", "lr=0.1", "sizes.max_solution_tokens=9", "seed=1"]
    warn_unused(compose(*overrides))
    assert [record.message.partition(":")[0] for record in caplog.records] == [
        "critic_lr=0.1, sizes.max_solution_tokens=9 has no effect"
    ]


@pytest.mark.parametrize("algo, warns", [("grpo", True), ("ppo", False)])
def test_keyword_that_no_component_reads_is_logged(algo, warns, caplog):
    with configured_by([f"algo={algo}"], {"critic_lr": 1e-4, "lr": 1e-4}) as cfg:
        warn_unused(cfg)
    assert ("critic_lr has no effect" in caplog.text) is warns


@pytest.mark.parametrize("devices", [1, 2])
def test_timeout_of_a_single_process_is_logged(devices, caplog):
    with configured_by([f"trainer.devices={devices}", "strategy.timeout=60"], {}) as cfg:
        warn_unused(cfg)
    assert ("strategy.timeout=60 has no effect" in caplog.text) is (devices == 1)


@pytest.mark.parametrize("others, warns", [((), True), (("ckpt_path=last",), False)])
def test_a_way_to_resume_needs_a_checkpoint(others, warns, caplog):
    warn_unused(compose("resume=weights", *others))
    assert ("resume=weights has no effect" in caplog.text) is warns


def test_a_subclass_of_the_supervised_data_module_is_supervised(caplog):
    warn_unused(compose("algo=sft", "val_every=4", f"datamodule._target_={__name__}.OwnData"))
    assert "val_every=4 has no effect" in caplog.text


@pytest.mark.slow
def test_a_subclass_of_a_strategy_saves_as_its_base_does():
    assert (
        strategy_kind(compose("strategy=fsdp", f"strategy._target_={__name__}.OwnStrategy"))
        == "fsdp"
    )


class OwnAlgorithm(GRPO):
    pass


class OwnSampler(Uniform):
    pass


class OwnCallback(Callback):
    pass


class OwnReward:
    def __call__(self, prompts, texts, truncated):
        return [0.0 for _ in texts]


def own_reward(completions, **columns):
    return [0.0 for _ in completions]


@pytest.mark.quick("OwnSampler")
@pytest.mark.parametrize(
    "key, name, advice",
    [
        ("algo", "OwnSampler", "a sampler. Use sampler="),
        ("algo", "own_reward", "a reward. Use reward="),
        ("algo", "OwnCallback", r"a callback. Use \+callbacks.NAME._target_="),
        ("sampler", "OwnAlgorithm", "an algorithm. Use algo="),
        ("sampler", "OwnReward", "a reward. Use reward="),
        ("reward", "OwnAlgorithm", "an algorithm. Use algo="),
        ("+callbacks.own._target_", "OwnReward", "a reward. Use reward="),
    ],
)
def test_a_class_for_another_setting_is_told_apart(key, name, advice):
    path = f"{__name__}.{name}"
    cfg = compose_config([f"{key}={path}", "run_dir=unused"], "train")
    with pytest.raises(UserError, match=rf"^\S+={path} is {advice}{path}\.$"):
        check_settings(cfg)


@pytest.mark.slow
def test_classes_are_taken_by_their_own_setting():
    own = {
        "algo": "OwnAlgorithm",
        "sampler": "OwnSampler",
        "+callbacks.own._target_": "OwnCallback",
    }
    for reward in ("OwnReward", "own_reward"):
        settings = [f"{k}={__name__}.{name}" for k, name in ({"reward": reward} | own).items()]
        check_settings(compose_config([*settings, "run_dir=unused"], "train"))


def test_ones_own_logger_has_to_write_where_the_run_looks():
    with pytest.raises(UserError, match=r"logger\.csv\.run_dir must match run_dir"):
        check_settings(compose(f"logger.csv._target_={__name__}.OwnLogger", "logger.csv.run_dir=a"))


def test_what_is_not_there_is_said():
    assert target_of({"_target_": f"{__name__}.OwnEngine"}) is OwnEngine
    for path in (f"{__name__}.Nobody", "nothing.there", 3):
        with pytest.raises(UserError, match=f"^{path} cannot be imported: there is no such class"):
            target_of({"_target_": path})


def test_missing_module_is_named():
    with pytest.raises(UserError, match="find the module nothing"):
        target_of({"_target_": "nothing.there"})
    with pytest.raises(UserError, match=r"class or function\.$"):
        target_of({"_target_": f"{__name__}.Nobody"})


class Passing(GRPO):
    """Passes an argument on that it gives a default of its own, without an annotation."""

    def __init__(self, policy, optimizer, *, group_size=4, strength: float = 1.0, **shared):
        super().__init__(policy, optimizer, group_size=group_size, **shared)


@pytest.mark.slow
def test_forwarded_argument_has_the_bounds_of_the_base_class():
    with pytest.raises(UserError, match="algo.group_size must be a whole number, at least 2"):
        check_settings(compose(f"algo._target_={__name__}.Passing", "algo.group_size=1"))
    check_settings(compose(f"algo._target_={__name__}.Passing", "algo.group_size=2"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "more, words",
    [
        (
            ["+callbacks.saver={_target_: rlzoo.callbacks.Checkpoint, run_dir: '${run_dir}'}"],
            "one Checkpoint .* found 2",
        ),
        (
            ["+callbacks.sft_log._target_=rlzoo.callbacks.SFTLog"],
            "The callback SFTLog is not supported by RolloutLoop",
        ),
    ],
)
def test_a_callback_that_the_loop_would_not_call_is_refused(more, words):
    cfg = compose(*more)
    check_settings(cfg)
    algo, data, callbacks = build(cfg)
    trainer = SimpleNamespace(
        datamodule=data,
        callbacks=callbacks,
        is_global_zero=True,
        progress_bar_callback=None,
        strategy=None,
    )
    with pytest.raises(UserError, match=words):
        RolloutLoop().setup(trainer, algo, "fit")


SYNTAX = "def score(texts)\n    return 0\n", r"SyntaxError: expected ':' \(FILE, line 1\)"
FAILURE = "A = 1\nA[0]\n", r"TypeError: 'int' object is not subscriptable \(FILE, line 2\)"
IMPORT = "import nowhere\n", r"ModuleNotFoundError: No module named 'nowhere' \(FILE, line 1\)"


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting, key, source, reason",
    [
        ("reward", "reward.parts.custom._target_=", *SYNTAX),
        ("algo", "", *SYNTAX),  # whose file of settings depends on the class
        ("sampler", "sampler._target_=", *IMPORT),
        ("environment", "environment: ", *SYNTAX),
        ("+callbacks.own._target_", "callbacks.own._target_=", *FAILURE),
        ("++data._target_", "data._target_=", *SYNTAX),
    ],
)
def test_a_file_that_cannot_be_imported_is_named_with_line_and_error(
    setting, key, source, reason, tmp_path, monkeypatch
):
    name = f"own_{tmp_path.name}".replace("-", "_")
    file = tmp_path / f"{name}.py"
    file.write_text(f"{source}class Own: pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    expected = f"{key}{name}.Own cannot be imported: {reason}".replace("FILE", str(file))
    with pytest.raises(UserError, match=rf"{expected}\.$"):
        cfg = compose_config([f"{setting}={name}.Own", "run_dir=unused"], "train")
        check_settings(cfg)
        make_environment(cfg.environment, (), None, ())


@pytest.mark.slow
@pytest.mark.parametrize(
    "algo, added",
    [
        ("grpo", []),
        ("sft", ["+engine.max_rows=2", "++val_every=3"]),
        ("grpo", ["++critic_lr=0.2", "+sizes.rows=2"]),
    ],
)
def test_settings_of_a_saved_run_are_not_called_unused(algo, added, tmp_path, caplog):
    file = tmp_path / "config.yaml"
    OmegaConf.save(compose(f"algo={algo}", "limits.max_updates=50"), file, resolve=True)
    overrides = expand_config_file([f"--config={file}", *added])
    warn_unused(compose_config(overrides, "train"))
    lists = (text.partition(" has no effect")[0] for text in caplog.messages)
    assert [name for names in lists for name in names.split(", ")] == added
