"""Runs that start from a peft adapter train, resume, export and evaluate as for any model."""

import shutil

import peft
import pytest
import torch
from lightning import Trainer
from transformers import AutoTokenizer

import rlzoo
from rlzoo.errors import UserError
from rlzoo.export import export
from tests.helpers import forked, warm
from tests.helpers.toy_runs import varied
from tests.models import published_layouts as layouts
from tests.models.lora import sft_adapters as sft
from tests.models.lora.sft_adapters import logprobs

pytestmark = pytest.mark.slow

MODES = {"merged": (), "new": ("model.lora.r=2",), "continued": ("model.lora.continue=true",)}
RUN = (*warm.TOY, "max_prompt_tokens=200", "lr=1e-6")


@pytest.fixture
def tuned(tmp_path):
    """Writes base/, and adapter/ with a new token and template; returns the adapter's log-probs."""
    sft.tied(tmp_path / "base")
    size = sft.add_tokenizer(tmp_path / "base", tmp_path / "adapter")
    options = sft.ATTENTION | {"num_rows": size, "modules_to_save": ["lm_head"]}
    return logprobs(sft.fine_tune(tmp_path / "base", tmp_path / "adapter", **options))


def assert_near(model, expected):
    torch.testing.assert_close(logprobs(model), expected, atol=2e-3, rtol=0)


@pytest.mark.sweep("merged", "continued")
@pytest.mark.parametrize("mode", MODES)
def test_run_resumes_and_exports(mode, tuned, tmp_path):
    sft.edit_config(tmp_path / "adapter", base_model_name_or_path="/gone")
    model = (f"model={tmp_path / 'adapter'}", f"model.base_model={tmp_path / 'base'}")
    settings = (*RUN, *model, *MODES[mode])
    output = warm.passed(tmp_path / "whole", *settings, small=False)
    assert ("Continuing" if mode == "continued" else "Merging") in output
    assert "tokens were added" not in output
    run = tmp_path / "run"
    warm.passed(run, *settings, "limits.max_responses=16", small=False)
    warm.passed(run, *settings, "ckpt_path=last", small=False)
    export(run / "checkpoints" / "last.ckpt", tmp_path / "exported")
    whole = layouts.read_weights(tmp_path / "whole" / "policy")
    for folder in (run / "policy", tmp_path / "exported"):
        torch.testing.assert_close(layouts.read_weights(folder), whole, atol=0, rtol=0)
        assert AutoTokenizer.from_pretrained(folder).chat_template == sft.TEMPLATE
    assert_near(sft.load(run / "policy"), tuned)
    if mode != "merged":
        saved = peft.AutoPeftModelForCausalLM.from_pretrained(run / "adapter")
        assert_near(saved, tuned)
    sft.edit_config(tmp_path / "adapter", lora_alpha=1)
    more = ("ckpt_path=last", "limits.max_responses=48")
    assert "model." in warm.refused(run, *settings, *more, small=False)


def test_plan_evaluation_and_teacher_accept_it(tuned, tmp_path):
    adapter = tmp_path / "adapter"
    plan = ("plan=h100", "trainer=gpu", "model.lora.continue=true", "model.dtype=bfloat16")
    assert "It fits" in warm.run(tmp_path / "plan", f"model={adapter}", *plan, small=False).output
    settings = (*RUN, f"model={adapter}", "algo=opd", f"algo.teacher={adapter}", "lr=1e-9")
    warm.passed(tmp_path / "run", *settings, "limits.max_responses=16", small=False)
    shutil.move(tmp_path / "base", tmp_path / "moved")
    arguments = [f"model={adapter}", f"model.base_model={tmp_path / 'moved'}", "eval=arithmetic"]
    arguments += ["k=1", "max_response_tokens=4", f"run_dir={tmp_path / 'evaluation'}"]
    program = forked.Program("rlzoo", ["evaluate", *arguments], tmp_path / "output")
    assert program.wait() == 0, (tmp_path / "output").read_text()


@pytest.mark.vllm
@pytest.mark.heavy
def test_vllm_gets_the_adapters_vocabulary(tuned, tmp_path):
    settings = (*RUN, f"model={tmp_path / 'adapter'}", "engine=vllm", "model.lora.continue=true")
    warm.passed(tmp_path / "run", *settings, small=False)
    assert_near(sft.load(tmp_path / "run" / "policy"), tuned)


@pytest.mark.heavy
@pytest.mark.parametrize("mode", ["merged", "continued"])
@pytest.mark.parametrize("strategy", ["fsdp", "deepspeed_zero3"])
def test_sharded_run_starts_from_it(strategy, mode, tuned, tmp_path):
    settings = [*RUN, f"model={tmp_path / 'adapter'}", *MODES[mode], f"strategy={strategy}"]
    settings += ["trainer.devices=2", f"run_dir={tmp_path / 'run'}", "report=false"]
    ranks = forked.Ranks("rlzoo.run", settings, tmp_path / "output")
    assert ranks.wait() == 0, (tmp_path / "output").read_text()
    assert_near(sft.load(tmp_path / "run" / "policy"), tuned)


@pytest.mark.heavy
def test_loaded_multimodal_peft_model_trains(tmp_path, caplog):
    layouts.nested(tmp_path / "base")
    model = sft.fine_tune(tmp_path / "base", tmp_path / "adapter", target_modules=["q_proj", "qkv"])
    expected = logprobs(model)
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 4, "max_response_tokens": 4}
    data = rlzoo.RolloutDataModule("arithmetic", reward=varied, responses_per_step=16, **sizes)
    algo = rlzoo.GRPO(model, lr=1e-6)
    trainer = Trainer(accelerator="cpu", max_steps=4, logger=False, enable_checkpointing=False)
    trainer.fit(algo, datamodule=data)
    assert "RolloutDataModule(tokenizer=FOLDER)" in caplog.text
    algo.save_pretrained(tmp_path / "saved")
    assert_near(sft.load(tmp_path / "saved"), expected)


def test_init_from_points_to_model(tuned, tmp_path):
    with pytest.raises(UserError, match="Set model="):
        rlzoo.models.policy.load_policy(str(tmp_path / "base"), init_from=str(tmp_path / "adapter"))
