"""`plan=true`: what it counts is what a run does, and it touches nothing."""

import csv
import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml
from transformers import AutoConfig

from experiments.layouts import published
from rlzoo.cli import plan
from rlzoo.cli.estimates import SIZES, read_config
from rlzoo.config.composition import compose_config
from rlzoo.config.schema import GPU_NAMES
from rlzoo.engines.base import empty_model
from rlzoo.launch.inputs import check_start
from rlzoo.memory.formulas import shape_of
from rlzoo.memory.speed import GenerationWork, decoding_seconds, passing_seconds
from rlzoo.models.gpu_specs import GPUS, Gpu
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.targets import target_of
from tests.config.composed import compose
from tests.helpers import warm

ROOT = Path(__file__).parents[2]
PARAMETERS = {  # of the model's safetensors, as its page on the hub counts them
    "Qwen/Qwen2.5-0.5B-Instruct": 494_032_768,
    "Qwen/Qwen2.5-1.5B-Instruct": 1_543_714_304,
    "Qwen/Qwen2.5-Math-1.5B": 1_543_714_304,
    "Qwen/Qwen2.5-Math-7B": 7_615_616_512,
    "Qwen/Qwen3.5-4B": 4_205_751_296,  # its language model
    "Qwen/Qwen3-30B-A3B": 30_532_122_624,
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B": 1_777_088_000,
    "meta-llama/Llama-3.2-3B-Instruct": 3_212_749_824,
}


@pytest.fixture(scope="module")
def shape():
    """Of a model of 7B."""
    config = read_config("Qwen/Qwen2.5-Math-7B")
    return shape_of(config, empty_model(config))


@pytest.mark.slow
def test_known_models_have_the_published_number_of_parameters():
    assert SIZES.keys() == PARAMETERS.keys()
    for path, number in PARAMETERS.items():
        config = read_config(path)
        assert shape_of(config, empty_model(config)).parameters == number, path
    with_tower = empty_model(read_config("Qwen/Qwen3.5-4B"), images=True)
    assert with_tower.num_parameters() == 4_205_751_296 + 333_514_240


@pytest.mark.slow
@pytest.mark.sweep("options0")
@pytest.mark.parametrize(
    "options",
    [
        ("limits.max_responses=90", "sampler=gvm", "sampler.pilots=2", "val_every=2"),
        ("limits.max_responses=90", "sampler=gvm_paper", "sampler.pilots=2", "val_every=2"),
        (
            "limits.max_responses=null",
            "limits.max_updates=5",
            "val_every=auto",
            "eval=[arithmetic]",
            "eval.arithmetic.data.num_test=5",
            "eval.arithmetic.k=3",
            "eval.arithmetic.every=2",
        ),
    ],
)
def test_a_run_draws_what_its_plan_counts(options, tmp_path):
    given = [text for text in warm.SMALL if not text.startswith("logger")]
    work = plan.count_work(compose(*given, *options), mean=1.0)
    warm.passed(tmp_path, *options)
    spent = json.loads((tmp_path / "summary.json").read_text())["ledger"]
    assert spent["responses/train"] == work.responses
    assert spent.get("responses/pilot", 0) == work.pilots - work.reused
    assert spent.get("responses/val", 0) == work.validated
    made = sum(spent.get(name, 0) for name in ("updates", "skipped/empty", "skipped/non_finite"))
    assert made == work.updates
    with open(tmp_path / "metrics.csv", newline="") as file:
        assert len(list(csv.DictReader(file))) in (work.steps, work.steps + 1)


@pytest.mark.slow
def test_plan_without_a_limit_is_for_one_epoch():
    free = [*warm.SMALL[:-3], "limits.max_responses=null"]
    epoch, two = (plan.count_work(compose(*free, f"trainer.max_epochs={n}"), 1.0) for n in (-1, 2))
    assert (epoch.steps, epoch.ended_by) == (2, None)
    assert (two.steps, two.ended_by) == (4, "trainer.max_epochs=2")


def test_an_epoch_shorter_than_a_step_can_be_planned():
    sizes = ("datamodule.prompts_per_epoch=8", "datamodule.responses_per_prompt=1")
    cfg = compose(*sizes, "datamodule.responses_per_step=32", "limits.max_responses=32")
    assert plan.count_work(cfg, 1.0).steps == 1  # `RolloutDataModule` refuses the sizes


@pytest.mark.slow
def test_a_plan_is_printed_and_leaves_nothing_behind(tmp_path):
    command = "experiment=minimalist/raft_pp_qwen25_math_7b plan=true"
    output = warm.passed(tmp_path / "run", *command.split(), small=False)
    lines = {" ".join(line.split()) for line in output.splitlines()}
    assert lines >= {
        "rollout steps 300 300 300",
        "tokens generated 1,060,000,000 2,110,000,000 4,220,000,000",
        "total hours 12 to 53 20 to 93 42 to 183",
        "total 64.6 78.5 80.7",
    }, output
    assert output.splitlines()[:5] == [
        "Estimates for Qwen/Qwen2.5-Math-7B on 8 x H100 (85.0 GB). No weights are loaded.",
        "It fits.",
        "The layout is strategy=fsdp engine.tensor_parallel=1, because tensor parallelism would"
        " gain too little.",
        "Expect 20 to 93 hours, assuming a mean response length of 1,536 tokens.",
        "The run ends at limits.max_responses=1,228,800.",
    ]
    assert not (tmp_path / "run").exists()


@pytest.mark.slow  # tests/memory/test_forecast.py has the sizes
def test_a_plan_has_the_cost_of_a_teacher(tmp_path):
    options = ("model=qwen25_math_15b", "trainer=gpu", "plan=h100", "algo=opd")
    output = warm.passed(tmp_path, *options, "algo.teacher=Qwen/Qwen2.5-Math-7B", small=False)
    assert re.search(r"^teacher +16\.\d ", output, re.MULTILINE) and "hours of teacher" in output
    output = warm.passed(tmp_path, *options[:-1], "algo=sdpo_paper", small=False)
    assert re.search(r"^teacher +3\.\d ", output, re.MULTILINE) and "hours of teacher" in output
    assert "(EMA) teacher also uses" in output


@pytest.mark.slow
def test_plan_of_a_run_that_does_not_fit_has_a_fix(tmp_path):
    options = ("model=qwen25_math_7b", "trainer=gpu8", "strategy=ddp", "plan=a40")
    output = warm.passed(tmp_path, *options, small=False)
    assert "does not fit" in output and "The fastest layout that fits is strategy=" in output
    assert "updates, at most" in output and "hours" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "memory", "expected"),
    [
        ("NVIDIA GeForce RTX 4090", 25.3e9, "rtx4090"),
        ("NVIDIA RTX PRO 6000 Blackwell Server Edition", 101.9e9, "rtx_pro_6000"),
        ("NVIDIA A100-SXM4-40GB", 42.4e9, "a100_40gb"),
        ("NVIDIA H100 PCIe", 85.0e9, "h100_pcie"),
        ("NVIDIA GH200 480GB", 102.0e9, "gh200"),
        ("NVIDIA GH200 144G HBM3e", 153.0e9, "gh200_144gb"),
        ("NVIDIA GB200", 197.6e9, "gb200"),
        ("NVIDIA GB10", 128.5e9, "gb10"),
        ("Tesla T4", 15.6e9, "t4"),
        ("NVIDIA GeForce RTX 2080 Ti", 11.5e9, None),
        ("NVIDIA GeForce RTX 4090 Laptop GPU", 17.2e9, None),
        ("NVIDIA H100 80GB HBM3 MIG 1g.10gb", 10.2e9, None),
    ],
)
def test_plan_for_the_gpu_of_this_machine(name, memory, expected, monkeypatch):
    device = SimpleNamespace(name=name, total_memory=memory)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: device)
    gpu = plan.planned_gpu(compose("trainer=gpu", "plan=true"))
    assert gpu == (GPUS[expected] if expected else Gpu(name, memory))._replace(memory=memory)


def test_every_known_gpu_can_be_planned_for():
    assert {*GPU_NAMES} == GPUS.keys()


@pytest.mark.slow
def test_plan_without_hours_for_an_unknown_gpu(monkeypatch):
    monkeypatch.setattr(plan, "planned_gpu", lambda cfg: Gpu("RTX 9000", 90e9))
    text = "\n".join(plan.plan_lines(compose("model=qwen25_math_15b", "trainer=gpu")))
    assert "1 x RTX 9000 (90.0 GB)" in text and "It fits" in text and "hours of" not in text
    assert "throughput of RTX 9000 is unknown" in text


@pytest.mark.slow
def test_validation_responses_of_a_small_held_out_file():
    """64 texts with two responses each at the start, in the middle and at the end."""
    study = yaml.safe_load((ROOT / "experiments/sentiment/variants.yaml").read_text())
    settings = [x for x in study["common"] if not x.startswith(("reward", "callbacks", "+"))]
    settings = [x.replace("=experiments/", f"={ROOT}/experiments/") for x in settings]
    cfg = compose(*settings, "data.answer_column=null")
    size = plan.local_data(cfg)
    assert plan.count_work(cfg, 1.0, size.validated).validated == 384


@pytest.mark.slow
def test_a_gpu_that_a_run_does_not_use_is_refused(tmp_path):
    assert "Add trainer=gpu" in warm.refused(tmp_path, "plan=h100", small=False)


@pytest.mark.slow
def test_a_model_of_which_nothing_is_known_is_told_with_the_fix(tmp_path):
    assert "config.json" in warm.refused(
        tmp_path, "model=hf", f"model.path={tmp_path}", "plan=true"
    )


def test_seconds_on_paper_are_those_of_the_page_on_scale(shape):
    """1,024 responses of 2,000 tokens on 8 GPUs: 28 s of drawing, 39 s of training."""
    drawn, gpu = GenerationWork(responses=128, prompt=256, mean=2000, longest=2000), GPUS["h100"]
    seconds = decoding_seconds(drawn, shape, gpu, devices=1, cache=25e9, rows=512)
    assert seconds == pytest.approx(28, rel=0.1)
    assert passing_seconds(8 * 7.6e9 * 2.05e6, gpu, 8) == pytest.approx(39, rel=0.02)


def test_generation_slows_with_fewer_rows_or_smaller_cache(shape):
    drawn, gpu = GenerationWork(responses=2048, prompt=256, mean=1000, longest=3000), GPUS["h100"]

    def seconds(drawn=drawn, cache=40e9, rows=512):
        return decoding_seconds(drawn, shape, gpu, devices=1, cache=cache, rows=rows)

    assert seconds(rows=64) > seconds(cache=10e9) > seconds()
    few = drawn._replace(responses=8)
    assert seconds(few._replace(longest=9000)) > 1.5 * seconds(few)
    assert seconds(drawn._replace(responses=8192)) == pytest.approx(4 * seconds(), rel=0.1)


@pytest.mark.quick("mixtral")
@pytest.mark.parametrize(
    "family, total, active",
    [("mixtral", 46.7e9, 12.9e9), ("qwen2_moe", 14.3e9, 2.7e9)],  # 8x7B; A2.7B, with shared experts
)
def test_mixture_has_the_published_active_parameters(family, total, active):
    config = AutoConfig.for_model(family)
    shape = shape_of(config, empty_model(config))
    assert (shape.parameters, shape.active) == pytest.approx((total, active), rel=0.01)
    assert shape.used_by(1000) == pytest.approx(shape.parameters)


@pytest.mark.slow
def test_idle_experts_add_no_hours_of_training(tmp_path):
    hours = []
    for experts in (2, 8):
        config = AutoConfig.for_model("mixtral", num_hidden_layers=1, num_local_experts=experts)
        config.save_pretrained(tmp_path / str(experts))
        model = ("model=hf", f"model.path={tmp_path / str(experts)}")
        hours.append(plan.plan_run(compose(*model, "trainer=gpu", "plan=h100")).hours[0])
    assert hours[1]["training"] == pytest.approx(hours[0]["training"], rel=1e-3)


@pytest.mark.slow
def test_float32_experts_take_more_hours_and_get_advice(tmp_path):
    AutoConfig.for_model("mixtral", num_hidden_layers=1).save_pretrained(tmp_path)
    run = ("model=hf", f"model.path={tmp_path}", "trainer=gpu", "plan=h100", "model.lora={r: 4}")
    slow, fast = (plan.plan_run(compose(*run, f"model.dtype={x}")) for x in ("float32", "bfloat16"))
    # Experts have 352 of the 656 million active parameters, and run at 67 instead of 989 TFLOP/s.
    ratio = slow.hours[0]["training"] / fast.hours[0]["training"]
    assert ratio == pytest.approx(1 + 352 / 656 * (989 / 67 - 1), rel=0.01)
    notes = [" ".join(plan.hours_notes(x)) for x in (slow, fast)]
    assert ["model.dtype=bfloat16" in text for text in notes] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "length"),
    [
        ("datamodule.val_max_response_tokens=2048", 2),
        ("datamodule.val_max_response_tokens=32768", 4),  # the model has 4,096 positions
        ("eval.math500.max_response_tokens=2048", 1.5),
    ],
)
def test_longer_validation_takes_more_tokens_and_hours(setting, length):
    run = ("experiment=gvm/grpo_uniform_qwen25_math_15b", "plan=h100", "data.val_prompts=500")
    run = (*run, "datamodule.max_response_tokens=1024")
    usual = plan.plan_run(compose(*run))
    longer = plan.plan_run(compose(*run, setting))
    work = usual.work[-1]
    assert longer.work[-1].tokens - work.tokens == (length - 1) * 1024 * work.validated
    assert longer.hours[-1]["validation"] > usual.hours[-1]["validation"]


def on_h100(*settings):
    """Returns the settings of a plan for a small model, as the command line checks them."""
    run = ("model=Qwen/Qwen2.5-0.5B-Instruct", "trainer=gpu", "plan=h100", "run_dir=unused")
    cfg = compose_config([*run, "max_response_tokens=256", *settings], "train")
    check_start(cfg)
    return cfg


SCOPES = {
    "preset": ("data=gsm8k", ""),
    "unknown": ("data=owner/name", " per 1,024 prompts"),
    "limit": ("data=owner/name max_responses=4096", ""),
    "seconds": ("data=gsm8k limits.max_seconds=60", " per 1,024 prompts"),
    "validation": (
        "data=owner/name data.val_prompts=null",
        " per 1,024 prompts, excluding some validation",
    ),
    "engine": ("engine=transformers", " excluding generation"),
    "hook": ("algo=examples.hints.Hinted", " excluding added responses"),
    "rounds": ("sampler=dynamic", " excluding oversampling"),
}


@pytest.mark.slow
@pytest.mark.sweep("preset", "validation")
@pytest.mark.parametrize("case", SCOPES)
def test_hours_say_what_they_cover(case):
    settings, scope = SCOPES[case]
    lines = [*plan.plan_lines(on_h100(*settings.split()))]
    hours = re.fullmatch(rf"Expect (\S+ to \S+) hours{scope}, assuming a mean .*", lines[3])[1]
    name = f"hours{scope}" if scope else "total hours"
    (row,) = (re.split("  +", line) for line in lines if line.startswith(name))
    assert (row[0], row[2]) == (name, hours)


@pytest.mark.slow
def test_norms_cost_what_the_sampler_computes():
    samplers = ("neyman", "gvm", "gvm sampler.pilots=0", "gvm sampler.norm_of=full")
    run = ("trainer.max_epochs=1", "model.gradient_checkpointing=false")
    pilots, head, history, full = (
        plan.plan_run(on_h100(*run, *f"sampler={x}".split()), (0.5,)) for x in samplers
    )
    assert pilots.work[0].pilots and not pilots.memory.planning
    assert "planning" not in pilots.hours[0]
    # A prompt has two pilots, and eight training responses.
    assert history.hours[0]["planning"] == pytest.approx(4 * head.hours[0]["planning"])
    assert history.memory.planning == head.memory.planning
    assert full.hours[0]["planning"] == pytest.approx(3 * head.hours[0]["planning"])
    inputs = full.memory.inputs
    backward = 4 * inputs.shape.parameters + inputs.longest * inputs.activations.peak
    assert full.memory.planning["norms"] > backward


COMPONENTS = [
    (group, name)
    for group in ("sampler", "algo", "engine")
    for name in option_names(group)
    if (group, name) not in {("engine", "auto"), ("algo", "shared"), ("algo", "clipped")}
]


@pytest.mark.slow
@pytest.mark.sweep("sampler-gvm", "sampler-dynamic")
@pytest.mark.parametrize(("group", "name"), COMPONENTS)
def test_empty_subclass_has_the_plan_of_its_parent(group, name, monkeypatch):
    needed = {"vllm_server": ["engine.servers=1"], "sft": ["limits.max_updates=200"]}
    preset = [f"{group}={name}", *needed.get(name, ())]
    cfg = on_h100(*preset)
    parent = target_of(cfg[group])
    subclass = type(parent.__name__, (parent,), {"__module__": __name__})
    monkeypatch.setitem(globals(), parent.__name__, subclass)
    path = f"{__name__}.{parent.__name__}"
    settings = [*preset, f"{group}._target_={path}"]
    # A sampler that is named by its class gets no arguments from conf/.
    if group == "sampler" and name != "gvm_paper":
        settings = [f"sampler={path}"]
    assert [*plan.plan_lines(on_h100(*settings))] == [*plan.plan_lines(cfg)]


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("case", published.CASES, ids=lambda case: case.source)
def test_range_contains_the_published_steps(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for _, _, phase, *_, seconds in published.rows(case):
        low, high = map(float, seconds.split(" to "))
        assert low <= case.seconds[phase] <= high
