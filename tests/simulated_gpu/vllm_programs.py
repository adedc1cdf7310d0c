"""Programs that use vLLM's GPU worker from Python.

python -m tests.simulated_gpu tests.simulated_gpu.vllm_programs FUNCTION FOLDER ARGUMENTS
"""

import gc
import os
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning import Callback, Trainer
from transformers import BloomConfig, BloomForCausalLM

import rlzoo
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.vllm import VLLMEngine
from rlzoo.errors import UserError
from rlzoo.logs.ledger import vllm_bytes
from rlzoo.models.paths import TINY
from rlzoo.models.policy import load_policy
from rlzoo.utils.ranks import exchange_timeout
from tests.helpers.toy_runs import LAST, train, varied
from tests.rollouts.plain import small_training as own
from tests.simulated_gpu.forks import freeze_imports

ENGINE = {"max_num_seqs": 4, "kv_cache_gb": 0.02, "options": {"max_num_batched_tokens": 256}}
ENGINE_SETTINGS = {f"engine.{name}": value for name, value in ENGINE.items()}
TOKENS = [3, 9, 4, 7, 5, 11, 6, 8, 10, 12]
TIMEOUT = 777


def device_of(engine):
    (device,) = engine._llm.collective_rpc(lambda worker: worker.device)
    return device


def head_dtypes(engine):
    """Returns the types in which vLLM's layers for logits return them."""
    (modules,) = engine._llm.collective_rpc(lambda worker: [*worker.get_model().modules()])
    return {x.head_dtype for x in modules if type(x).__name__ == "LogitsProcessor"}


def make_engine(path, folder):
    lengths = {"max_prompt_tokens": 16, "max_response_tokens": 16}
    return closing(VLLMEngine(path, [0], log_file=folder / "vllm.log", **lengths, **ENGINE))


def sync_and_score(engine, policy):
    engine.wake()
    engine.load_weights(((name, x.detach().cuda()) for name, x in policy.named_parameters()), 0)
    return engine.score([TOKENS])[0]


def gpus():
    return range(min(2, torch.cuda.device_count()))


def used_bytes():
    gc.collect()
    torch.cuda.empty_cache()
    return sum(total - free for free, total in map(torch.cuda.mem_get_info, gpus()))


def engines_in_turn(folder, count, model="tiny", max_gap=1e-5):
    """They alternate between two GPUs, and every third ends asleep."""
    policy = load_policy(model)
    os.environ["VLLM_CACHE_ROOT"] = str(folder)
    scores = []
    used = []
    for index in range(int(count)):
        torch.cuda.set_device(index % len(gpus()))
        with make_engine(model, folder) as engine:
            scores.append(sync_and_score(engine, policy))
            assert device_of(engine).index == index % len(gpus())
            if index % 3 == 0:
                engine.sleep()
        used.append(used_bytes())
        torch.testing.assert_close(scores[-1], scores[0], rtol=0, atol=float(max_gap))
    model_bytes = 2 * policy.num_parameters()
    print(f"Bytes after each engine: {used}; of the model: {model_bytes}")
    assert vllm_bytes(asleep=False) < model_bytes / 2
    assert used[-1] - used[1] < model_bytes
    assert os.environ["VLLM_CACHE_ROOT"] == str(folder)


def engines_with_frozen_imports(folder, count):
    """It is quicker, but cannot show whether an engine thaws the objects that vLLM has frozen."""
    freeze_imports()
    engines_in_turn(folder, count)


def engine_after_failures(folder):
    """A start fails, another is interrupted, and an engine cannot wake up to end."""
    policy = load_policy("tiny")
    with mock.patch.dict(ENGINE, kv_cache_gb=1e-6), make_engine("tiny", folder) as engine:
        with pytest.raises(UserError, match="could not start"):
            engine.wake()
    loading = "vllm.model_executor.model_loader.dummy_loader.DummyModelLoader.load_weights"
    with mock.patch(loading, side_effect=KeyboardInterrupt), make_engine("tiny", folder) as engine:
        with pytest.raises(KeyboardInterrupt):
            engine.wake()
    full = torch.OutOfMemoryError("CUDA out of memory")
    with mock.patch("vllm.LLM.wake_up", side_effect=full), make_engine("tiny", folder) as engine:
        expected = sync_and_score(engine, policy)
        engine.sleep()
    with make_engine("tiny", folder) as engine:
        torch.testing.assert_close(sync_and_score(engine, policy), expected)
    assert vllm_bytes(asleep=False) < policy.num_parameters()  # half of the model's bytes


def sleep_with_alibi(folder):
    policy = BloomForCausalLM(BloomConfig(vocab_size=64, hidden_size=128, n_layer=1, n_head=4))
    policy.save_pretrained(folder / "bloom")
    with make_engine(str(folder / "bloom"), folder) as engine:
        before = sync_and_score(engine, policy)
        engine.sleep()
        assert not vllm_bytes(asleep=False)
        torch.testing.assert_close(sync_and_score(engine, policy), before)


def reward_model_during_generation(folder):
    """Another thread runs a model of the policy's family in the middle of each pass of vLLM."""
    reward_model = load_policy("tiny")
    inputs = torch.tensor([TOKENS])
    expected = reward_model(inputs).logits
    passes = []
    with make_engine("tiny", folder) as engine, ThreadPoolExecutor(1) as pool:
        from vllm.v1.attention.backends.flash_attn import FlashAttentionImpl

        attend = FlashAttentionImpl.forward

        def attend_after_reward(*arguments, **options):
            passes.append(pool.submit(reward_model, inputs))
            wait(passes)
            return attend(*arguments, **options)

        sync_and_score(engine, reward_model)
        with mock.patch.object(FlashAttentionImpl, "forward", attend_after_reward):
            for length in range(2, len(TOKENS)):
                request = Request(tuple(TOKENS[-length:]), seeds=(0,))
                engine.generate([request], SamplingParams(max_response_tokens=2), 0)
    errors = [repr(error) for result in passes if (error := result.exception())]
    print(f"{len(errors)} of {len(passes)} passes of the reward's model failed: {set(errors)}")
    assert passes and not errors
    for result in passes:
        torch.testing.assert_close(result.result().logits, expected)


class CheckDevices(Callback):
    def on_validation_end(self, trainer, algo):
        assert device_of(algo.loop.run.engine) == algo.device
        assert head_dtypes(algo.loop.run.engine) == {torch.float32}

    def on_train_start(self, trainer, algo):
        if isinstance(trainer.strategy, rlzoo.DeepSpeed):
            group = trainer.optimizers[0].dp_process_group
            assert exchange_timeout(group).total_seconds() == TIMEOUT


def make_data(**settings):
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 4, "responses_per_step": 8}
    sizes |= {"num_val": 2, "val_responses": 1, "max_response_tokens": 2, "temperature": 2.0}
    settings = sizes | ENGINE_SETTINGS | settings
    return rlzoo.RolloutDataModule(engine="vllm", reward=varied, **settings)


def make_trainer(folder, **options):
    return Trainer(
        precision="bf16-mixed",
        max_epochs=1,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        default_root_dir=folder,
        callbacks=[CheckDevices()],
        **options,
    )


def validate_and_save(trainer, algo, data, folder):
    (scores,) = trainer.validate(algo, datamodule=data, verbose=False)
    assert 0 <= scores["val/reward"] < 1
    algo.save_pretrained(folder / "policy")
    return load_policy(str(folder / "policy"))


def assert_trained(model, start):
    before = load_policy(start).model.layers[0].mlp.up_proj.weight
    after = model.model.layers[0].mlp.up_proj.weight
    assert 0 < (after - before).norm() < 0.1 * before.norm()


def fit_and_validate(folder, strategy, *gpus):
    """The validation has a data module, and so an engine, of its own."""
    algo = rlzoo.GRPO("tiny", lr=1e-4, updates=1)
    if strategy == "zero2":
        strategy = rlzoo.DeepSpeed(timeout=TIMEOUT)
    trainer = make_trainer(folder, devices=[*map(int, gpus)], strategy=strategy)
    trainer.fit(algo, datamodule=make_data())
    validate_and_save(trainer, algo, make_data(), folder)


class MedianBaseline(rlzoo.GRPO):
    def compute_advantages(self, rollouts):
        return rollouts.rewards - rollouts.rewards.median()


def fit_subclass(folder, model):
    algo = MedianBaseline(model, lr=1e-5, updates=1, scheduler=None)
    data = make_data(max_prompt_tokens=96)
    trainer = make_trainer(folder, devices=1)
    trainer.fit(algo, datamodule=data)
    assert_trained(validate_and_save(trainer, algo, data, folder), model)


def train_with_lora(folder):
    """A small checkpoint and `run.model` both build the class of the policy again."""
    run = train(folder / "run", 1, engine="vllm", lora={"r": 2}, lr=1e-3, **ENGINE_SETTINGS)
    assert (run.path / LAST).stat().st_size < (TINY / "model.safetensors").stat().st_size / 2
    assert_trained(run.model, "tiny")


def train_with_own_code(folder):
    """The loop trains LoRA adapters, and the module all weights."""
    from peft import LoraConfig, get_peft_model

    settings = ENGINE_SETTINGS | {"engine": "vllm", "max_response_tokens": 2}
    settings |= {"prompts_per_epoch": 2, "responses_per_prompt": 4, "responses_per_step": 8}
    settings["engine.log_file"] = str(folder / "vllm.log")
    policy = get_peft_model(own.make_policy(), LoraConfig(target_modules=["v_proj"])).cuda()
    data = own.make_data(sampler="gvm", **settings)
    for _ in islice(data.rollouts(policy), 2):
        assert vllm_bytes(asleep=False) == 0 < vllm_bytes(asleep=True)
        assert data.rollout_metrics["logprob_gap/mean"] < 0.05
        for name, weight in policy.named_parameters():
            if "lora_B" in name:
                torch.nn.init.normal_(weight, std=0.3)
    assert data.engine._llm is None

    module = own.OwnModule()
    data = own.make_data(**settings)
    options = {"accelerator": "cuda", "precision": "bf16-mixed", "limit_val_batches": 1}
    trainer = own.make_trainer(folder, max_epochs=2, callbacks=[rlzoo.GVM()], **options)
    trainer.fit(module, datamodule=data)
    assert len(module.steps) == 2
    assert data.rollout_metrics["logprob_gap/mean"] < 0.05
    assert data.engine._llm is None


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
