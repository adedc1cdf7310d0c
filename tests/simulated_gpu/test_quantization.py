"""QLoRA on a simulated GPU, with the kernels that bitsandbytes has for CPUs."""

import pytest
import torch

from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.memory.host_state import HostState
from rlzoo.models.lora.adapters import merged_weights
from rlzoo.models.source import PolicySource
from tests.simulated_gpu import run_on_simulated_gpu

pytestmark = pytest.mark.slow


def test_engine_shares_weights_or_takes_them_from_the_host():
    run_on_simulated_gpu(check_engine)


def check_engine() -> None:
    source = PolicySource("tiny", {"r": 1}, "nf4")
    policy = source.build().cuda()
    trainer_bytes = torch.cuda.memory_allocated()
    engine = TransformersEngine(source.engine_factory, [0], 1)
    engine.follow(policy)
    engine.load_weights(merged_weights(policy), 0)
    assert trainer_bytes < torch.cuda.memory_allocated() < 1.1 * trainer_bytes
    scores = engine.score([[3, 4, 5]])[0].cpu()
    merged = {name: weight.detach().cpu() for name, weight in merged_weights(policy)}
    engine.sleep()

    HostState().move_out([policy], [])
    assert torch.cuda.memory_allocated() < 0.1 * trainer_bytes  # the scales stay
    for name, weight in merged_weights(policy, engine.device):
        assert torch.equal(weight.cpu(), merged[name])
    engine.load_weights(merged_weights(policy), 1)
    assert torch.equal(engine.score([[3, 4, 5]])[0].cpu(), scores)
