"""DDP does not wait for the gradients of a tower that text never passes through."""

import pytest
import torch
from lightning import Callback
from lightning.pytorch.strategies import DDPStrategy

from rlzoo import GRPO, RolloutDataModule
from rlzoo_bench.families._tiny_models import SPECIAL, tiny_model
from tests.models.saved_policies import FEW, LORA, SHAPE, SIZES, directory, fit, random_model
from tests.simulated_gpu.short_runs import by_parity

pytestmark = pytest.mark.slow

TOWER = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}


def gemma3():
    text = SHAPE | {"head_dim": 8, "eos_token_id": 0}
    return tiny_model("gemma3", text_config=text, vision_config=SPECIAL["gemma3"]["vision_config"])


def phi4():
    vision = TOWER | {"num_hidden_layers": 2, "image_size": 28, "crop_size": 28}
    audio = TOWER | {"num_blocks": 1, "nemo_conv_channels": 8, "ext_pw_out_channel": 8}
    audio |= {"depthwise_separable_out_channel": 8}
    tokens = {"pad_token_id": 1, "bos_token_id": 2}
    return random_model(0, "phi4_multimodal", vision_config=vision, audio_config=audio, **tokens)


class SaveWeights(Callback):
    def on_train_start(self, trainer, algo):
        torch.save(algo.policy.state_dict(), f"{trainer.default_root_dir}/start{algo.global_rank}")

    def on_train_end(self, trainer, algo):
        torch.save(algo.policy.state_dict(), f"{trainer.default_root_dir}/end{algo.global_rank}")


@pytest.mark.heavy
@pytest.mark.sweep("gemma3")
@pytest.mark.parametrize(("build", "lora"), [(gemma3, LORA), (phi4, None)])
def test_two_ranks_train_equal_weights(tmp_path, build, lora):
    path = directory(build(), tmp_path / "model")
    algo = GRPO(path, lora=lora, lr=1e-3, tokens_per_microbatch=256)
    algo.policy_source.set_option("gradient_checkpointing", True)
    data = RolloutDataModule(
        "arithmetic", reward=by_parity, **FEW, **SIZES | {"responses_per_step": 16}
    )
    strategy = DDPStrategy(start_method="forkserver", gradient_as_bucket_view=True)
    fit(algo, tmp_path, data, [SaveWeights()], devices=2, strategy=strategy)
    start, first, second = (torch.load(tmp_path / name) for name in ("start0", "end0", "end1"))
    torch.testing.assert_close(first, second, atol=0, rtol=0)
    assert any(not torch.equal(start[name], first[name]) for name in start)
