"""Models that a program has loaded itself."""

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, GPT2Config, GPT2LMHeadModel

from rlzoo.models.loading import TINY

TOKENS = torch.tensor([[3, 4, 5, 6, 7]])


def tiny(**options):
    """The tiny policy with weights that no directory has."""
    model = AutoModelForCausalLM.from_pretrained(TINY, **options)
    model.model.norm.weight.data *= 0.9
    return model


def load_in_4_bits(path=TINY, dtype="float32", **settings):
    config = BitsAndBytesConfig(load_in_4bit=True, **{"bnb_4bit_quant_type": "nf4"} | settings)
    return AutoModelForCausalLM.from_pretrained(
        path, dtype=dtype, quantization_config=config, device_map="cpu"
    )


def gpt2(vocab_size=128):
    """A model with dropout, Conv1D layers and no name."""
    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=vocab_size, n_embd=16, n_layer=2, n_head=2))


def with_trained_adapters(model, **settings):
    torch.manual_seed(0)
    settings = {"r": 4, "init_lora_weights": False} | settings
    return get_peft_model(model, LoraConfig(**settings))


def logits(model):
    with torch.no_grad():
        return model(TOKENS).logits
