"""Saves small reward models."""

import shutil
from pathlib import Path

import torch
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    PreTrainedModel,
)

from rlzoo.models.loading import TINY

SIZES = {"vocab_size": 400, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
SIZES |= {"num_attention_heads": 2, "max_position_embeddings": 64}
NAMES = {0: "NEGATIVE", 1: "POSITIVE"}


def save(folder: Path, model: PreTrainedModel, chat_template: bool = False) -> str:
    model.save_pretrained(folder)
    for file in TINY.glob("*token*"):
        shutil.copy(file, folder)
    if chat_template:
        shutil.copy(TINY / "chat_template.jinja", folder)
    return str(folder)


def save_classifier(folder: Path) -> str:
    torch.manual_seed(0)
    config = BertConfig(**SIZES, num_labels=2, id2label=NAMES, initializer_range=0.5)
    return save(folder, BertForSequenceClassification(config))
