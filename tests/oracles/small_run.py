"""A small GRPO run with fixed responses, which TRL and rlzoo both train.

The policy leaves its reference with the first update. With `num_iterations=2`, every second update
is off-policy.
"""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

WORDS = ["<pad>", "<end>", *"abcdefghijklmn"]
END = 1
GROUP_SIZE = 8
ROWS = [{"prompt": [{"role": "user", "content": text}]} for text in ("a b c", "d e")]
# All other settings have TRL's defaults.
SETTINGS = {
    "beta": 0.5,
    "learning_rate": 0.02,
    "max_steps": 4,
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 2,
    "bf16": False,
    "use_cpu": True,
}
CASES = {
    "on_policy": SETTINGS,
    "off_policy": SETTINGS | {"num_iterations": 2},
    "plain_k3": SETTINGS | {"num_iterations": 2, "use_bias_correction_kl": False},
}


def save_model(folder: Path) -> str:
    """Writes a Llama of one layer, whose weights don't depend on the version of any library."""
    vocabulary = Tokenizer(models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<pad>"))
    vocabulary.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=vocabulary,
        pad_token="<pad>",
        eos_token="<end>",
        chat_template="{% for message in messages %}{{ message.content }} <end> {% endfor %}",
    )
    config = LlamaConfig(
        vocab_size=len(WORDS),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        pad_token_id=0,
        bos_token_id=None,
        eos_token_id=END,
    )
    model = LlamaForCausalLM(config)
    generator = np.random.RandomState(0)
    for _, weight in sorted(model.named_parameters()):
        mean = 1.0 if weight.ndim == 1 else 0.0
        weight.data = torch.from_numpy(generator.normal(mean, 0.3, weight.shape)).float()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def response(prompt_ids: Sequence[int], index: int) -> list[int]:
    """Returns the token ids of one of a prompt's responses."""
    generator = np.random.RandomState(GROUP_SIZE * sum(prompt_ids) + index)
    return [*generator.randint(2, len(WORDS), generator.randint(1, 9)).tolist(), END]


def reward(completion_ids: list[list[int]], **columns: object) -> list[float]:
    return [float(ids[0] % 2) for ids in completion_ids]


def flat_gradient(model: torch.nn.Module) -> Tensor:
    """Returns the gradients of all parameters as one vector, ordered by name."""
    return torch.cat([weight.grad.flatten() for _, weight in sorted(model.named_parameters())])
