"""The model card and the settings beside it, from plain settings and from a configuration."""

import shutil

import pytest
from omegaconf import DictConfig, OmegaConf
from transformers import TextGenerationPipeline

from rlzoo.export import write_card
from rlzoo.models.loading import TINY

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


@pytest.mark.slow
def test_example_passes_the_arguments_of_the_chat_template(tmp_path, monkeypatch):
    folder = shutil.copytree(TINY, tmp_path / "policy")
    (folder / "chat_template.jinja").write_text("{{ 1 if enable_thinking is false else 2 }}+")
    settings = {"datamodule": {"max_response_tokens": 1}}
    settings["data"] = {"path": "a.jsonl", "template": {"arguments": {"enable_thinking": False}}}
    write_card(folder, DictConfig(SETTINGS | settings), {}, str(folder))
    prompts = []
    forward = TextGenerationPipeline._forward

    def record(self, inputs, **options):
        prompts.append(self.tokenizer.decode(inputs["input_ids"][0]))
        return forward(self, inputs, **options)

    monkeypatch.setattr(TextGenerationPipeline, "_forward", record)
    exec((folder / "README.md").read_text().split("```python")[1].split("```")[0], {})
    assert prompts == ["1+"]
