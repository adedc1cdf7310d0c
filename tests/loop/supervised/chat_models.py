"""Small chat templates with the habits of real ones, and chats for them."""

import copy
import functools
import json
from pathlib import Path

from rlzoo.data.prompts import FilePrompts
from rlzoo.loop.supervised import SFTDataModule
from rlzoo.models.loading import TokenLimits
from rlzoo.models.tokenizer import load_tokenizer

THOUGHT = "<think>\n{{ m.reasoning_content }}\n</think>"
CALLS = "{% for c in m.tool_calls or [] %}<call>{{ c.function | tojson }}</call>{% endfor %}"
TEXT = "{{ m.content }}"
ARGUMENTS = "{{ tools | tojson if tools }}{{ effort }}"


def template(answer=THOUGHT + TEXT + CALLS, end="<|end|>", opening="", first=ARGUMENTS, last=""):
    """A chat template; `last` follows a chat that gets no generation prompt."""
    return (
        f"{first}{{% for m in messages %}}{{% if m.role == 'assistant' %}}<|assistant|>{answer}"
        f"{end}{{% else %}}<|user|>{TEXT}{{% endif %}}{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<|assistant|>{opening}{{% else %}}{last}{{% endif %}}"
    )


LAST_THOUGHT = "{% if loop.last %}" + THOUGHT + "{% endif %}" + TEXT + CALLS
HABITS = {  # the arguments of `template`, and the token at which a turn ends
    "appends": ({}, "<|end|>"),
    "opens the thought": ({"opening": "<think>\n"}, "<|end|>"),
    "drops earlier thoughts": ({"answer": LAST_THOUGHT}, "<|end|>"),
    "has a second end token": ({"end": "<|system|>\n"}, "<|system|>"),
    "closes the chat": ({"end": "<|system|>\n", "last": "<|end|>"}, "<|system|>"),
    "always opens a turn": ({"last": "<|assistant|>"}, "<|end|>"),
    "ends at the next header": ({"end": ""}, "<|user|>"),
    "rewrites the start": ({"first": "{{ messages | length }}{{ tools }}{{ effort }}"}, "<|end|>"),
}
STRIPPING = template("{{ m.content.split('</think>')[-1] }}", opening="<think>\n")

tiny_tokenizer = functools.cache(lambda: load_tokenizer("tiny"))


def tokenizer_with(folder: Path, source: str | None, *ends: str):
    """The tiny policy's tokenizer, of a model with a template and further end tokens."""
    tokenizer = copy.deepcopy(tiny_tokenizer())
    tokenizer.chat_template = source
    end_ids = tokenizer.convert_tokens_to_ids(["<|end|>", *ends])
    (folder / "config.json").write_text("{}")
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": end_ids}))
    tokenizer.token_limits = TokenLimits(str(folder), 1000, None)
    return tokenizer


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


def call(arguments):
    return {"type": "function", "function": {"name": "add", "arguments": arguments}}


def write_rows(folder: Path, rows) -> Path:
    file = folder / f"rows{len([*folder.iterdir()])}.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return file


def data_from(file: Path, tokenizer, prompt_template=None, **settings) -> SFTDataModule:
    source = FilePrompts(str(file), val_path=str(file), val_prompts=1, template=prompt_template)
    limits = {"max_prompt_tokens": 4096, "max_response_tokens": 4096}
    data = SFTDataModule(source, tokenizer, batch_size=1, on_overlap="warn", **limits | settings)
    data.setup("fit")
    return data


def trained(data: SFTDataModule, index: int = 0) -> list[tuple[list[int], str]]:
    """The sequences of an example by their number of turns, each with the text that has a loss."""
    (batch,) = data.update([data.corpus[index]], budget=10**6).microbatches
    assert batch.weights.sum() == batch.divisor
    sequences = []
    for i, length in enumerate(batch.prompt_lengths + batch.response_lengths):
        target = data.tokenizer.decode(batch.response_ids[i][batch.weights[i] > 0])
        sequences.append((batch.input_ids[i, :length].tolist(), target))
    header = data.tokenizer.convert_tokens_to_ids("<|assistant|>")
    return sorted(sequences, key=lambda sequence: sequence[0].count(header))
