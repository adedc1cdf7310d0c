"""The errors and warnings of distillation apply to the run."""

import json

import pytest
import torch

from rlzoo.algos.distillation import OPSD
from rlzoo.algos.distillation.teachers import check_tokenizers, load_teacher
from rlzoo.errors import UserError


def test_teacher_with_its_own_code_is_refused_with_a_remedy(tmp_path):
    config = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(UserError, match="vllm serve"):
        load_teacher(str(tmp_path), torch.float32)
    with pytest.raises(UserError, match="vllm serve"):
        check_tokenizers(None, str(tmp_path))


@pytest.mark.parametrize("keeps", [False, True])
def test_clips_have_an_effect_if_the_policy_gradient_is_kept(keeps, caplog):
    class Own(OPSD):
        keeps_policy_gradient = keeps

    Own("tiny", divergence="reverse", clip_high=0.37)
    assert ("clip_high=0.37 has no effect" in caplog.text) != keeps
