"""Small random models that share nothing with the tiny policy: family, tokenizer, chat template."""

import json
from pathlib import Path
from unittest import mock

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    LlamaConfig,
    PreTrainedTokenizerFast,
)

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
GPT2 = "openai-community/gpt2"
CHAT_TEMPLATE = (  # it reads the date, and has a switch for thinking as Qwen3's has
    "{{ bos_token }}Today is {{ strftime_now('%d %b %Y') }}.\n"
    "{% for message in messages %}"
    "<turn>{{ message['role'] }}\n{{ message['content'] }}</turn>\n"
    "{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n"
    "{% if enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}"
    "{% endif %}"
)
CORPUS = (
    "Today is 26 Jul 2024. system user assistant What is 12 + 30?",
    "Please reason step by step, and put your final answer within \\boxed{}.",
    "Let's think step by step and output the final answer within \\boxed{42}.",
)


def make_other_tokenizer():
    """A byte-level BPE with a BOS token and without a padding token."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=384,
        special_tokens=["<s>", "<turn>", "</turn>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(CORPUS, trainer)
    return PreTrainedTokenizerFast(
        tokenizer_object=tokenizer,
        bos_token="<s>",
        eos_token="</turn>",
        chat_template=CHAT_TEMPLATE,
    )


def on_date(date):
    """Context in which transformers gives chat templates this date."""
    clock = mock.Mock(now=lambda: date)
    return mock.patch("transformers.utils.chat_template_utils.datetime", clock)


def make_other_model(folder):
    """Writes a Llama of one layer with its tokenizer, without a network; returns the path."""
    tokenizer = make_other_tokenizer()
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=1,
        max_position_embeddings=512,
        tie_word_embeddings=True,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    return save_random_model(config, tokenizer, folder)


def declare(folder, defaults):
    file = Path(folder) / "config.json"
    config = json.loads(file.read_text())
    config.pop("rlzoo_defaults", None)
    file.write_text(json.dumps(config | ({"rlzoo_defaults": defaults} if defaults else {})))
    return folder


def make_random_smollm(folder):
    """Writes SmolLM2's tokenizer with a narrow random model of one layer; needs the hub."""
    sizes = {"hidden_size": 72, "head_dim": 8, "intermediate_size": 64, "num_hidden_layers": 1}
    config = AutoConfig.from_pretrained(SMOLLM, dtype="float32", **sizes)
    return save_random_model(config, AutoTokenizer.from_pretrained(SMOLLM), folder)


def save_random_model(config, tokenizer, folder):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)
