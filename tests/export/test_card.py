"""The model card and the settings beside it, from plain settings and from a configuration."""

import pytest
from omegaconf import DictConfig, OmegaConf

from rlzoo.export import write_card

SETTINGS = {
    "model": {"path": "Qwen/Qwen2.5-0.5B"},
    "algo": {"_target_": "rlzoo.algos.GRPO"},
    "sampler": None,
    "data": {"sources": {"a": {"name": "sums"}, "b": {"name": "poems"}}, "template": None},
    "title": "1e5",
}


@pytest.mark.parametrize("kind", [dict, DictConfig])
def test_card_names_the_run_and_its_settings_are_read_back(kind, tmp_path):
    write_card(tmp_path, kind(SETTINGS), {"responses": 1200})
    card = (tmp_path / "README.md").read_text()
    assert "# Qwen/Qwen2.5-0.5B, trained with GRPO" in card
    assert "| data | sums, poems |" in card
    assert "| training responses | 1,200 |" in card
    assert "| sampler |" not in card
    assert OmegaConf.load(tmp_path / "rlzoo_config.yaml") == SETTINGS
