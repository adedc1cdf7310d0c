"""An engine that cannot wake up to end. tests/simulated_gpu has the ends that succeed."""

from unittest import mock

import pytest

from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.errors import UserError


@pytest.mark.usefixtures("frozen_imports")
def test_engine_without_memory_to_wake_is_not_shut_down(caplog):
    engine = VLLMEngine("tiny", [0], max_prompt_tokens=8, max_response_tokens=8)
    engine.cuda = False  # on a GPU, the next real engine would try to end this mock
    engine.asleep = True
    engine._llm = mock.Mock()
    engine._llm.wake_up.side_effect = RuntimeError("out of memory")
    engine.close()
    assert "out of memory" in caplog.text
    with pytest.raises(UserError, match="out of memory.*same RolloutDataModule"):
        engine._make_room()
    keeps_it_running = mock.call.llm_engine.engine_core._finalizer.detach()
    assert engine._llm.mock_calls == [mock.call.wake_up(), keeps_it_running, mock.call.wake_up()]
