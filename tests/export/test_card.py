"""The model card and the settings beside it, from plain settings and from a configuration."""

import shutil

import pytest
import torch
from omegaconf import DictConfig, OmegaConf
from transformers import TextGenerationPipeline

from rlzoo.export import model_card, run_config, write_card
from rlzoo.export.card import summary_at
from rlzoo.logs.loggers import AVG, restart_columns
from rlzoo.logs.run_settings import escaped
from rlzoo.migration import SCHEMA, SCHEMA_KEY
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
    assert OmegaConf.load(tmp_path / "rlzoo_config.yaml") == SETTINGS | {SCHEMA_KEY: SCHEMA}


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


def test_card_has_only_scores_of_the_exported_weights(tmp_path):
    header = f"rollout_step,responses,{AVG}4,{[*restart_columns(AVG)][0]}"
    rows = [header, "0,0,0.1,", "1,8,,", "2,16,0.3,", "3,24,0.5,1", "4,32,0.6,", ""]
    (tmp_path / "metrics.csv").write_text("\n".join(rows))
    cards = [model_card(SETTINGS, summary_at(tmp_path, step), ".") for step in range(5)]
    assert "| training responses | 8 |" in cards[1] and "accuracy" not in cards[1]
    assert "10.0% before, 30.0% after" in cards[2]
    assert "50.0% earlier in the run, 60.0% after" in cards[4]


def test_example_has_the_texts_that_the_model_saw():
    template = {"system": "Use ${x}$.", "user_suffix": "Use ${y}$."}
    card = model_card(escaped({"data": {"template": template}}), {}, ".")
    assert all(text in card for text in template.values())


@pytest.mark.parametrize("config", [None, {"model": {"path": "tiny"}}])
def test_files_of_a_project_do_not_describe_its_checkpoints(config, tmp_path):
    checkpoint = tmp_path / "checkpoints" / "a.ckpt"
    checkpoint.parent.mkdir()
    record = {"config": config, "settings": {}}
    torch.save({"state_dict": {}, "callbacks": {"Loop": {"record": record}}}, checkpoint)
    (tmp_path / "config.yaml").write_text("model: {path: other}\n")
    (tmp_path / "metrics.csv").write_text("name,loss\na,1\n")
    assert run_config(checkpoint) == (config or {})
    assert summary_at(tmp_path, 1) == {}
