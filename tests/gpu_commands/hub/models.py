"""Models of one narrow layer, which guess among a few responses. Each response is one token."""

import json
from pathlib import Path
from typing import NamedTuple

import torch
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    Qwen2VLImageProcessorPil,
)

from rlzoo.data.tasks.code import CodePrompts
from tests.gpu_commands.hub import chat_formats as chats
from tests.gpu_commands.hub.data_sets import ADD

WIDTH = 32
MARGIN = 14  # between the logits of a likely token and of all others
ANSWERS = tuple(f"{start}\\boxed{{{x}}}\n#### {x}" for start in ("So ", "It is ") for x in (1, 2))
THOUGHTS = tuple(
    f"{start}<answer>\\boxed{{{x}}}</answer>"
    for start in ("Hm.\n</think>\n", "Hm. </think>")
    for x in (1, 2)
)
TOOL_CALL = '<tool_call>\n{"name": "python", "arguments": {"code": "print(1)"}}\n</tool_call>'
WITH_TOOL = (*ANSWERS, TOOL_CALL)
SOLUTIONS = "\n".join([ADD, *(prompt.answer for prompt in CodePrompts().load("train"))])
PROGRAMS = (f"```python\n{SOLUTIONS}\n```", "```python\nprint(int(input()) ** 2)\n```")
FAMILY_SETTINGS = {
    "olmoe": {"num_experts": 4, "num_experts_per_tok": 2},
    "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": WIDTH},
    "qwen3_vl": {"rope_parameters": {"rope_type": "default", "mrope_section": [4, 2, 2]}},
    "qwen3_5_text": {
        "num_hidden_layers": 2,
        "layer_types": ["linear_attention", "full_attention"],
        **dict.fromkeys(("linear_num_key_heads", "linear_num_value_heads"), 1),
        **dict.fromkeys(("linear_key_head_dim", "linear_value_head_dim"), WIDTH),
    },
}


class Model(NamedTuple):
    family: str
    positions: int
    chat: chats.ChatFormat
    tied: bool
    responses: tuple[str, ...] = ANSWERS
    unused_tokens: int = 16  # rows of the embedding that the tokenizer lacks


MODELS = {
    "Qwen/Qwen2.5-Math-1.5B": Model("qwen2", 4096, chats.QWEN_BASE, True),
    "Qwen/Qwen2.5-Math-7B": Model("qwen2", 4096, chats.QWEN_BASE, False, unused_tokens=32),
    "Qwen/Qwen2.5-1.5B": Model("qwen2", 131072, chats.QWEN_BASE, True),
    "Qwen/Qwen2.5-1.5B-Instruct": Model("qwen2", 32768, chats.QWEN_INSTRUCT, True, WITH_TOOL),
    "Qwen/Qwen2.5-7B-Instruct": Model("qwen2", 32768, chats.QWEN_INSTRUCT, False, WITH_TOOL, 32),
    "Qwen/Qwen2.5-Coder-0.5B-Instruct": Model("qwen2", 32768, chats.QWEN_INSTRUCT, True, PROGRAMS),
    "Qwen/Qwen3-1.7B": Model("qwen3", 40960, chats.QWEN3, True),
    "Qwen/Qwen3-30B-A3B": Model("qwen3_moe", 40960, chats.QWEN3, False),
    "Qwen/Qwen3-VL-4B-Instruct": Model("qwen3_vl", 262144, chats.QWEN3_VL, True),
    "Qwen/Qwen3.5-4B": Model("qwen3_5_text", 262144, chats.QWEN3, True),
    "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B": Model("qwen2", 131072, chats.R1, False, THOUGHTS),
    "meta-llama/Llama-3.2-3B-Instruct": Model("llama", 131072, chats.LLAMA3, True, ANSWERS, 0),
    "meta-llama/Llama-3.1-70B-Instruct": Model("llama", 131072, chats.LLAMA3, False, ANSWERS, 0),
    "allenai/OLMoE-1B-7B-0125-Instruct": Model("olmoe", 4096, chats.OLMOE, False),
}


def write_model(spec: Model, folder: Path) -> None:
    tokenizer = chats.make_tokenizer(spec.chat)
    tokenizer.add_tokens([*spec.responses])
    tokenizer.save_pretrained(folder)
    settings = text_settings(spec, tokenizer)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        if spec.family == "qwen3_vl":
            model = AutoModelForImageTextToText.from_config(qwen3_vl_config(settings, tokenizer))
            write_qwen3_vl_processor(folder)
        else:
            model = AutoModelForCausalLM.from_config(AutoConfig.for_model(spec.family, **settings))
    teach_responses(model, tokenizer.convert_tokens_to_ids(spec.responses), tokenizer.eos_token_id)
    model.bfloat16().save_pretrained(folder)


def text_settings(spec: Model, tokenizer) -> dict:
    settings = {
        "vocab_size": len(tokenizer) + spec.unused_tokens,
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 2 if spec.family == "olmoe" else 1,
        "head_dim": WIDTH // 2,
        "max_position_embeddings": spec.positions,
        "tie_word_embeddings": spec.tied,
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": None,
    }
    return settings | FAMILY_SETTINGS.get(spec.family, {})


def qwen3_vl_config(text: dict, tokenizer):
    ids = tokenizer.get_vocab()
    widths = dict.fromkeys(("hidden_size", "intermediate_size", "out_hidden_size"), WIDTH)
    return AutoConfig.for_model(
        "qwen3_vl",
        text_config=text,
        vision_config=widths | {"depth": 1, "num_heads": 1, "deepstack_visual_indexes": [0]},
        image_token_id=ids["<|image_pad|>"],
        video_token_id=ids["<|video_pad|>"],
        vision_start_token_id=ids["<|vision_start|>"],
        vision_end_token_id=ids["<|vision_end|>"],
        tie_word_embeddings=text["tie_word_embeddings"],
    )


def write_qwen3_vl_processor(folder: Path) -> None:
    pixels = {"shortest_edge": 256**2, "longest_edge": 512**2}
    Qwen2VLImageProcessorPil(patch_size=16, size=pixels).save_pretrained(folder)
    settings = {"processor_class": "Qwen3VLProcessor"}
    (folder / "processor_config.json").write_text(json.dumps(settings))


@torch.no_grad()
def teach_responses(model, response_ids: list[int], eos_id: int) -> None:
    """Lets a response token follow any prompt, and the end token follow it.

    Two large coordinates of the embeddings decide. The final norm mirrors the second, which turns
    the direction of an ordinary token into that of a response, and back. The end token is an
    ordinary one of twice the length. This works with a tied head too.
    """
    for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
        layer.weight[:, :2] = torch.tensor([1.0, 1.0])
        layer.weight[response_ids, :2] = torch.tensor([1.0, -1.0])
        layer.weight[eos_id, :2] = torch.tensor([2.0, 2.0])
    # A new norm scales by 1, whether its weight is that scale or, as in Qwen3.5, an offset from 1.
    model.get_decoder().norm.weight[:2] += torch.tensor([1, -1]) * MARGIN / (2 * WIDTH) ** 0.5 - 1
