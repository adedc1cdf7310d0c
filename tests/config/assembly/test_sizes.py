"""What goes with a model's size: steps, lengths, validation and checkpoints."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from omegaconf.errors import ReadonlyConfigError
from transformers import GPT2Config

from rlzoo.callbacks import Validation
from rlzoo.callbacks.validation import VALIDATION_SHARE
from rlzoo.config.assembly.parts import build_source, build_tokenizer
from rlzoo.config.assembly.resolve import resolve, resolve_data
from rlzoo.config.assembly.sizes import resolve_num_validated, resolve_sizes
from rlzoo.config.composition import hydra_config
from rlzoo.config.schema import check_settings
from rlzoo.data.environment import make_environment
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.sizes import DataSize
from rlzoo.errors import UserError
from rlzoo.launch.preflight import warn_unused
from rlzoo.logs.limits import Limits, StepCosts
from rlzoo.logs.loggers import read_rows
from rlzoo.loop.costs import ExpectedCosts, describe_costs
from rlzoo.samplers import GVM, Dynamic
from tests.config.composed import compose
from tests.helpers import warm

HF = ("model=hf", "model.path=somewhere")


def sizes(*overrides: str) -> tuple:
    cfg = compose(*overrides)
    check_settings(cfg)
    data = cfg.datamodule
    return (
        data.prompts_per_epoch,
        data.responses_per_step,
        data.max_response_tokens,
        data.on_too_long,
        cfg.limits.max_responses,
        cfg.callbacks.validation.every,
        cfg.callbacks.checkpoint.every,
        cfg.model.gradient_checkpointing,
    )


@pytest.mark.slow
def test_each_model_brings_its_sizes():
    assert sizes() == (64, 256, 96, "error", 7168, "auto", 1, False)
    assert sizes(*HF) == (1024, 1024, 3072, "drop", None, "auto", None, "auto")


OWN = {
    "datamodule.prompts_per_epoch": 2048,
    "datamodule.responses_per_step": 4096,
    "datamodule.max_response_tokens": 512,
    "datamodule.on_too_long": "error",
    "limits.max_responses": 99,
    "val_every": 3,
    "callbacks.checkpoint.every": 5,
    "model.gradient_checkpointing": False,
}


def test_what_a_user_sets_wins_over_what_a_model_brings():
    assert sizes(*HF, *(f"{key}={value}" for key, value in OWN.items())) == tuple(OWN.values())


@pytest.mark.slow
def test_what_an_experiment_sets_wins_over_what_a_model_brings(tmp_path: Path):
    (tmp_path / "experiment").mkdir()
    lines = ["# @package _global_", "defaults: [{override /model: hf}]", "model: {path: there}"]
    lines += ["datamodule: {prompts_per_epoch: 512, max_response_tokens: 256}", "val_every: 4"]
    lines += ["limits: {max_responses: 77}", "callbacks: {checkpoint: {every: 2}}"]
    (tmp_path / "experiment" / "mine.yaml").write_text("\n".join(lines))
    found = sizes("experiment=mine", f"hydra.searchpath=[file://{tmp_path}]")
    assert found == (512, 1024, 256, "drop", 77, 4, 2, "auto")
    beside = sizes("experiment=mine", f"hydra.searchpath=[file://{tmp_path}]", "val_every=6")
    assert beside[5] == 6  # and the command line over both


def test_one_size_set_for_all_reaches_the_keys_that_read_it():
    cfg = compose(*HF, "sizes.max_response_tokens=2048")
    assert cfg.datamodule.max_response_tokens == cfg.algo.max_response_tokens == 2048


def test_a_model_that_brings_no_sizes_is_told_where_they_are():
    for gone in ("~sizes", "~sizes.max_prompt_tokens"):
        with pytest.raises(UserError, match="Copy `sizes:` from conf/model/hf.yaml"):
            sizes(*HF, gone)


# --- validation by its cost ----------------------------------------------------------------------


def data_of(prompts: int, **given: int) -> SimpleNamespace:
    numbers = {"responses_per_step": 1024, "steps_per_epoch": 8, "prompts_per_epoch": 1024}
    numbers["steps_per_allocation"] = 8
    params = SimpleNamespace(max_response_tokens=3072)
    return SimpleNamespace(
        val_prompts=[None] * prompts,
        val_responses=8,
        params=params,
        replay_files=[],
        **(numbers | given),
    )


@pytest.mark.parametrize("pilots", [0, 4096])
@pytest.mark.parametrize("prompts", [1, 373, 512, 43_000])
def test_validation_is_about_a_tenth_of_all_responses(prompts, pilots):
    data = data_of(prompts)
    every = Validation("auto").interval(data, pilots)

    def share(steps: int) -> float:
        cost = 8 * prompts
        return cost / (cost + steps * (1024 + pilots / 8))

    assert every >= 1 and share(every) <= VALIDATION_SHARE
    assert every == 1 or share(every - 1) > VALIDATION_SHARE


def test_validation_is_due_at_its_interval_and_at_the_end():
    data = data_of(512, rollout_step=24)
    assert Validation("auto").interval(data, 4096) == 24
    assert Validation("auto").due(data, ended=False, pilots=4096)
    data.rollout_step = 25
    assert not Validation("auto").due(data, ended=False, pilots=4096)
    assert Validation("auto").due(data, ended=True, pilots=4096)
    assert not Validation(0).due(data, ended=False)


def costs_line(data, limits):
    costs = ExpectedCosts(data, limits, updates_per_step=4).per_epoch
    return describe_costs(data, costs, limits, Validation("auto"))


def test_costs_of_step_plan_and_validation_are_logged():
    data = data_of(512)
    data.sampler = GVM(pilots=4, reuse=False)
    data.responses_per_prompt = 8
    data.prompts_per_allocation = 1024
    limits = Limits()
    costs = (
        "each step   1,024 responses of up to 3,072 tokens\n"
        "pilots      4,096 responses every 8 steps; they set the budgets\n"
        "validation  4,096 responses every 24 steps\n"
    )
    assert costs_line(data, limits) == costs
    limits = Limits(max_responses=1000)
    assert costs_line(data, limits).endswith(
        "one full step, which exceeds limits.max_responses=1,000. For smaller steps, lower"
        " datamodule.responses_per_step.\n"
    )
    limits = Limits(max_responses=100_000, max_seconds=600)
    length = "run         about 65 steps (limits.max_responses=100,000), no new step after 10 min\n"
    assert costs_line(data, limits) == costs + length
    # 3 steps of 1,024 responses, the pilots of the first, 2 validations of 4,096
    for limits in (Limits(max_responses=7000), Limits(max_responses=100_000, max_updates=12)):
        short = costs.replace("every 24 steps", "at the start and at the end")
        assert costs_line(data, limits).startswith(f"{short}run         about 3 steps (limits.max_")
        assert costs_line(data, limits).endswith(
            ")\nValidation accounts for 64% of all responses.\n"
        )


@pytest.mark.parametrize("oversample", [True, False])
def test_costs_name_the_prompts_that_a_sampler_adds(oversample):
    data = data_of(512)
    data.sampler = Dynamic(max_rounds=3, oversample=oversample)
    for limits in (Limits(max_responses=9000), Limits(max_tokens=9000), Limits(max_updates=8)):
        text = describe_costs(data, StepCosts(1024, 4), limits, None)
        assert "up to 3,072 responses" in text
        assert ("fewer steps" in text) == (limits.max_updates is None)


def test_costs_name_a_token_limit_beside_other_limits():
    data = data_of(512)
    data.sampler = Dynamic()
    limits = Limits(max_responses=90_000, max_tokens=5000)
    for tokens in (0, 100):
        text = describe_costs(data, StepCosts(1024, 4, tokens=tokens), limits, None)
        assert text.count("5,000") == 1


def val_prompts(*overrides: str) -> int | None:
    with hydra_config(overrides) as cfg:
        resolve_num_validated(cfg)
        return cfg.data.num_val if "num_val" in cfg.data else cfg.data.val_prompts


@pytest.mark.slow
def test_validation_of_a_short_run_is_no_larger_than_the_run():
    assert val_prompts() == val_prompts("limits.max_responses=2048") == 256
    assert val_prompts("limits.max_responses=null") == 256
    assert val_prompts("limits.max_responses=512") == 64
    assert val_prompts("limits.max_responses=1") == 32  # a rollout step has 256 responses
    assert val_prompts("limits.max_responses=512", "datamodule.val_responses=4") == 128
    assert val_prompts("limits.max_updates=8") == 64  # two rollout steps of four updates
    assert val_prompts("limits.max_updates=800", "limits.max_responses=null") == 256
    assert val_prompts("limits.max_seconds=60") == 8
    assert val_prompts("limits.max_seconds=7200") == 256
    assert val_prompts("limits.max_responses=512", "data.num_val=256") == 256
    assert val_prompts("data=jsonl", "limits.max_responses=2000") == 250
    assert val_prompts("data=jsonl", "limits.max_responses=512", "data.val_prompts=null") is None


@pytest.mark.slow
def test_resolved_configuration_is_read_only():
    cfg = compose("engine=transformers")
    resolve(cfg)
    assert cfg.data.num_val == 256 and cfg.engine.max_rows != "auto"
    with pytest.raises(ReadonlyConfigError):
        cfg.data.num_val = 8


def test_a_raised_limit_does_not_change_the_validation_prompts(caplog):
    caplog.set_level("INFO")
    with hydra_config(["limits.max_responses=512"]) as short:
        resolve_num_validated(short)
        assert "uses 64 questions instead of 256" in caplog.text
        assert "Set data.num_val=256" in caplog.text
    with hydra_config(["limits.max_responses=9216"]) as longer:
        resolve_num_validated(longer, {"data": {"num_val": 64}})
        assert longer.data.num_val == 64
    with hydra_config(["limits.max_responses=9216", "data.num_val=128"]) as chosen:
        resolve_num_validated(chosen, {"data": {"num_val": 64}})
        assert chosen.data.num_val == 128  # which an exact resume then refuses


@pytest.mark.slow
def test_validation_prompts_are_a_seeded_choice(tmp_path: Path):
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(f'{{"question": "{i}?", "answer": "{i}"}}\n' for i in range(400)))

    def ids(split: str, **given: int | None) -> list[str]:
        source = FilePrompts(str(file), "question", "answer", val_fraction=0.5, **given)
        return [prompt.id for prompt in source.load(split)]

    every, some = ids("val"), ids("val", val_prompts=20)
    assert len(every) > 100 and len(some) == 20
    assert [i for i in every if i in some] == some and some != every[:20]
    assert some == ids("val", val_prompts=20) != ids("val", val_prompts=20, seed=1)
    assert ids("train", val_prompts=20) == ids("train")
    assert ids("val", val_prompts=20, max_prompts=5) == ids("val", max_prompts=5)


# --- checkpoints ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def by_seconds(tmp_path_factory) -> Path:
    """A run of two rollout steps whose checkpoints no count of steps asks for."""
    folder = tmp_path_factory.mktemp("run")
    seldom = ("callbacks.checkpoint.every=null", "callbacks.checkpoint.every_seconds=9999.0")
    warm.passed(folder, *warm.TOY, *seldom, "val_every=1", small=False)
    return folder


@pytest.mark.slow
def test_best_checkpoint_has_weights_only(by_seconds: Path):
    folder = by_seconds / "checkpoints"
    best = torch.load(folder / "best.ckpt", weights_only=True)
    last = torch.load(folder / "last.ckpt", weights_only=True)
    assert (folder / "last.ckpt").resolve().name == "step_000002.ckpt"
    assert "optimizer_states" in last and "optimizer_states" not in best
    assert (folder / "best.ckpt").stat().st_size < 0.6 * (folder / "last.ckpt").stat().st_size
    assert best["state_dict"].keys() == last["state_dict"].keys()
    assert not list(folder.glob("step_000001.ckpt"))


@pytest.mark.slow
def test_weights_alone_begin_other_runs_and_are_no_exact_resume(by_seconds: Path, tmp_path: Path):
    best = by_seconds / "checkpoints" / "best.ckpt"
    said = warm.refused(
        tmp_path / "a", *warm.TOY, f"ckpt_path={best}", "limits.max_responses=64", small=False
    )
    assert "contains only weights" in said and "resume=weights" in said
    warm.passed(
        tmp_path / "b", *warm.TOY, f"init_from={best}", "limits.max_responses=16", small=False
    )
    resumed = (f"ckpt_path={best}", "resume=weights", "limits.max_responses=64")
    warm.passed(tmp_path / "c", *warm.TOY, *resumed, small=False)
    rows = read_rows(tmp_path / "c" / "metrics.csv")
    assert len(rows) > 2
    for row in rows[1:]:  # the warm-up of 8 updates continues
        assert float(row["lr"]) == pytest.approx(1e-4 * min(1, int(row["updates"]) / 8))


def fitted(prompts: int, *overrides: str, longest: int | None = 8, context: int = 1024) -> tuple:
    """Prompts of an epoch, responses of a step, lengths and limit for a data set and a model."""
    cfg = compose(*HF, *overrides)
    model = GPT2Config(n_positions=context)
    resolve_sizes(cfg, model, DataSize(prompts, 2, longest))
    data = cfg.datamodule
    lengths = data.max_prompt_tokens, data.max_response_tokens
    return data.prompts_per_epoch, data.responses_per_step, *lengths, cfg.limits.max_responses


@pytest.mark.slow
def test_sizes_fit_few_prompts_and_a_short_context():
    assert fitted(45) == (45, 40, 8, 1016, 3 * 45 * 8)
    assert fitted(3) == (3, 8, 8, 1016, 72)
    assert fitted(45, "datamodule.max_response_tokens=24")[2:4] == (1000, 24)
    assert fitted(45, "datamodule.responses_per_step=16")[:2] == (44, 16)
    assert fitted(45, "datamodule.prompts_per_epoch=30")[:2] == (30, 24)
    assert fitted(45, "limits.max_updates=7")[4] is None
    assert fitted(45, "limits.max_responses=null")[4] is None


def test_sizes_of_large_data_are_those_of_the_papers():
    assert fitted(7000, longest=None, context=4096) == (1024, 1024, 1024, 3072, 168_000)
    assert fitted(7000, "datamodule.prompts_per_epoch=512", context=32768)[:2] == (512, 1024)
    assert fitted(7000, longest=None)[2:4] == (256, 768)


@pytest.mark.parametrize(
    "prompts, epoch, step", [(6, 6, 8), (52, 48, 48), (64, 64, 256), (4096, 64, 256)]
)
def test_steps_of_the_tiny_policy_fit_small_data(prompts, epoch, step):
    cfg = compose()
    resolve_sizes(cfg, GPT2Config(), DataSize(prompts))
    data = cfg.datamodule
    assert (data.prompts_per_epoch, data.responses_per_step) == (epoch, step)


@pytest.mark.slow
@pytest.mark.parametrize("resumed", [None, {"limits": {"max_responses": 7}}])
def test_passes_in_limits_apply_beside_another_limit(resumed):
    cfg = compose("limits.max_responses=${passes:5}", "limits.max_seconds=86400")
    check_settings(cfg)
    resolve_sizes(cfg, GPT2Config(), DataSize(200, 10), resumed)
    assert cfg.limits.max_responses == 5 * 200 * cfg.datamodule.responses_per_prompt


@pytest.mark.parametrize("other", ["algo=sft", "replay=rollouts"])
def test_passes_in_limits_need_generated_responses(other):
    cfg = compose(other, "limits.max_responses=${passes:5}")
    with pytest.raises(UserError, match="counts generated responses"):
        resolve_sizes(cfg, GPT2Config(), None)


@pytest.mark.parametrize("seconds, warns", [("null", False), ("86400", True)])
def test_passes_that_another_limit_replaces_are_named(seconds, warns, caplog):
    overrides = ["sizes.max_responses=${passes:5}", f"limits.max_seconds={seconds}"]
    cfg = compose(*overrides)
    resolve_sizes(cfg, GPT2Config(), DataSize(200, 10))
    warn_unused(cfg)
    assert ("set limits.max_responses=${passes:5}" in caplog.text) is warns


@pytest.mark.slow
@pytest.mark.parametrize("environment", ["calculator", "guess_number"])
def test_fitted_lengths_include_the_environment(environment, tmp_path):
    file = tmp_path / "rows.jsonl"
    rows = (f'{{"question": "{i}?", "answer": "{i}", "seed": {i}}}\n' for i in range(40))
    file.write_text("".join(rows))
    lengths = (
        "sizes.max_prompt_tokens=${at_most:1024}",
        "sizes.max_response_tokens=${at_most:3072}",
    )
    cfg = compose("data=file", f"data.path={file}", f"environment={environment}", *lengths)
    model, _ = resolve_data(cfg)
    source, tokenizer = build_source(cfg), build_tokenizer(cfg)
    make_environment(cfg.environment, [source], tokenizer, [tokenizer.eos_token_id])
    prompts = source.template.encode([*source.load("train"), *source.load("val")], tokenizer, 1024)
    longest = max(len(prompt.token_ids) for prompt in prompts)
    assert cfg.datamodule.max_prompt_tokens == longest
    assert cfg.datamodule.max_response_tokens == model.max_position_embeddings - longest


@pytest.mark.parametrize(("seconds", "passes"), [(60, 3), (None, None)])
def test_resume_without_its_only_limit_gets_the_default(seconds, passes):
    cfg = compose("model=hf", "model.path=tiny")
    resolve_sizes(cfg, GPT2Config(), DataSize(200, 10), {"limits": {"max_seconds": seconds}})
    assert cfg.limits.max_responses == (passes and passes * 200 * 8)


def test_costs_list_a_benchmark_with_its_own_interval():
    data = data_of(512)
    data.sampler = GVM()
    validation = Validation(5, {"aime": SimpleNamespace(every=2)})
    validation.prepared["aime"] = SimpleNamespace(prompts=range(30), k=32)
    text = describe_costs(data, StepCosts(1024, 4), Limits(), validation)
    assert "every 5 steps; 960 for aime every 2 steps" in text
