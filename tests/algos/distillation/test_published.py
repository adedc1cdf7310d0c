"""Whole runs with the losses of published scripts, as in experiments/distillation/README.md."""

import pytest

import rlzoo
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo_bench.runs.resume import weights
from tests.helpers import warm
from tests.helpers.other_model import SMOLLM

pytestmark = pytest.mark.slow

TOP_K = "algo=examples.top_k_distillation.TopKOPD"
SCRIPTS = {
    "thunlp": (TOP_K, "algo.teacher=TEACHER"),
    "direct": (
        "algo=examples.top_k_distillation.DirectOPD",
        *("algo.teacher=TEACHER", "algo.teacher_base=tiny", "algo.kl_coef=2.5"),
    ),
    "mopd": (
        *(TOP_K, "algo.top_k=256", "data.families=[sums,products]", "algo.teacher_column=family"),
        "algo.teacher={sums: TEACHER, products: TEACHER2}",
    ),
    "sdpo": ("algo=sdpo_paper", "num_warmup_steps=10"),
    "opsd": (
        *("algo=opsd_paper", "lora={r: 64, alpha: 128}", "temperature=1.1"),
        *("top_p=0.95", "top_k=20"),
    ),
}
SHORT = (
    *(setting for setting in warm.SMALL if not setting.startswith(("reward.", "algo."))),
    f"reward={__name__}.always_correct",
    *("datamodule.max_response_tokens=4", "datamodule.responses_per_step=8", "lr=1e-4"),
    *("limits.max_responses=16", "callbacks.validation=null"),
)


def always_correct(completions, **columns):
    return [1.0] * len(completions)


def train(folder, *settings):
    warm.passed(folder, *SHORT, *settings, small=False)
    steps = rlzoo.load(folder).metrics.dropna(subset="divergence")
    assert len(steps) and steps["grad_norm"].gt(0).all() and steps["divergence"].ne(0).all()
    return steps


@pytest.mark.sweep("mopd")
@pytest.mark.parametrize("script", SCRIPTS)
def test_script_trains_the_tiny_policy(script, tmp_path):
    teacher = load_policy("tiny")
    for name in ("teacher", "teacher2"):
        teacher.model.norm.weight.data *= 0.7
        teacher.save_pretrained(tmp_path / name)
        load_tokenizer("tiny").save_pretrained(tmp_path / name)
    settings = (x.replace("TEACHER", str(tmp_path / "teacher")) for x in SCRIPTS[script])
    assert len(train(tmp_path / "run", *settings)) == 2


@pytest.mark.sweep("float32")
@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed"], ids=["float32", "bfloat16"])
def test_averaged_teacher_resumes_exactly(precision, tmp_path):
    settings = ("algo=sdpo_paper", "algo.teacher_rate=0.3", f"trainer.precision={precision}")
    whole = train(tmp_path / "whole", *settings, "limits.max_responses=24")
    train(tmp_path / "parts", *settings)
    parts = train(tmp_path / "parts", *settings, "limits.max_responses=24", "ckpt_path=auto")
    assert [*parts["divergence"]] == [*whole["divergence"]]
    expected = weights(tmp_path / "whole")
    assert all(x.equal(expected[name]) for name, x in weights(tmp_path / "parts").items())


@pytest.mark.heavy
@pytest.mark.vllm
@pytest.mark.parametrize("script", ["opsd", "sdpo"])
def test_preset_trains_a_pretrained_model_with_vllm(script, tmp_path):
    sizes = ("datamodule.responses_per_prompt=2", "datamodule.responses_per_step=2")
    sizes += ("limits.max_responses=2", "data.num_val=1")
    steps = train(tmp_path, f"model={SMOLLM}", "engine=vllm", *SCRIPTS[script], *sizes)
    assert steps["forward/teacher"].iloc[0] > steps["forward/training"].iloc[0]
