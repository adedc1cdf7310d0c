"""Small tokenizers, with the special tokens and the kind of chat template of each family."""

import functools
from typing import NamedTuple

from tokenizers import Tokenizer, processors
from transformers import PreTrainedTokenizerFast, Qwen2Tokenizer

from tests.gpu_commands.hub.data_sets import BENCHMARKS, GSM8K_TEST, benchmark_rows
from tests.helpers.doc_pages import ROOT

TEXT_TOKENS = 3000


class ChatFormat(NamedTuple):
    template: str
    eos_token: str
    pad_token: str | None
    special_tokens: tuple[str, ...]
    bos_token: str | None = None  # the tokenizer adds it, and so does the template
    added_tokens: tuple[str, ...] = ()  # decoding keeps them


CHATML = """
{%- macro text(content) -%}
  {%- if content is string -%}{{ content }}{%- else -%}
    {%- for part in content or [] -%}
      {{ '<|vision_start|><|image_pad|><|vision_end|>' if part.type == 'image' else part.text }}
    {%- endfor -%}
  {%- endif -%}
{%- endmacro -%}
{%- set system = text(messages[0].content) if messages[0].role == 'system' else default_system -%}
{%- if system or tools -%}
  {{ '<|im_start|>system\n' ~ system }}
  {%- if tools -%}
    {{ '\n<tools>\n' ~ tools | map('tojson') | join('\n') ~ '\n</tools>\n' }}
    {{- 'Call one as <tool_call>\n{"name": NAME, "arguments": OBJECT}\n</tool_call>' }}
  {%- endif -%}
  {{ '<|im_end|>\n' }}
{%- endif -%}
{%- for message in messages if message.role != 'system' -%}
  {%- if message.role == 'tool' -%}
    {{ '<|im_start|>user\n<tool_response>\n' ~ message.content ~ '\n</tool_response>' }}
  {%- else -%}
    {{ '<|im_start|>' ~ message.role ~ '\n' ~ text(message.content) }}
  {%- endif -%}
  {%- for call in message.tool_calls or [] -%}
    {{ '<tool_call>\n' ~ call.function | tojson ~ '\n</tool_call>' }}
  {%- endfor -%}
  {{ '<|im_end|>\n' }}
{%- endfor -%}
{%- if add_generation_prompt -%}{{ '<|im_start|>assistant\n' }}{%- endif -%}
"""
THINKING_SWITCH = """
{%- if add_generation_prompt and enable_thinking is false -%}
  {{ '<think>\n\n</think>\n\n' }}
{%- endif -%}
"""
DATED_HEADERS = """
{%- macro header(role) -%}
  {{ '<|start_header_id|>' ~ role ~ '<|end_header_id|>\n\n' }}
{%- endmacro -%}
{%- set system = messages[0].content if messages[0].role == 'system' else '' -%}
{%- set date = date_string or strftime_now('%d %b %Y') -%}
{{ bos_token ~ header('system') ~ 'Today Date: ' ~ date ~ '\n\n' ~ system | trim ~ eos_token }}
{%- for message in messages if message.role != 'system' -%}
  {{ header(message.role) ~ message.content | trim ~ eos_token }}
{%- endfor -%}
{%- if add_generation_prompt -%}{{ header('assistant') }}{%- endif -%}
"""
OPENS_THINKING = """
{{- bos_token }}
{%- for message in messages -%}
  {%- if message.role == 'assistant' -%}
    {{ '<\uff5cAssistant\uff5c>' ~ message.content.split('</think>')[-1] ~ eos_token }}
  {%- else -%}
    {{ ('<\uff5cUser\uff5c>' if message.role == 'user' else '') ~ message.content }}
  {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}{{ '<\uff5cAssistant\uff5c><think>\n' }}{%- endif -%}
"""
ROLES_AS_TEXT = """
{{- eos_token }}
{%- for message in messages -%}
  {{ '<|' ~ message.role ~ '|>\n' ~ message.content }}
  {{- eos_token if message.role == 'assistant' else '\n' }}
{%- endfor -%}
{%- if add_generation_prompt -%}{{ '<|assistant|>\n' }}{%- endif -%}
"""


def qwen(default_system: str, eos_token: str, suffix: str = "") -> ChatFormat:
    names = ("im_start", "im_end", "vision_start", "vision_end", "image_pad", "video_pad")
    return ChatFormat(
        f"{{%- set default_system = {default_system!r} -%}}{CHATML}{suffix}",
        eos_token,
        pad_token="<|endoftext|>",
        special_tokens=("<|endoftext|>", *(f"<|{name}|>" for name in names)),
        added_tokens=("<tool_call>", "</tool_call>"),
    )


QWEN_BASE = qwen("You are an assistant.", "<|endoftext|>")
QWEN_INSTRUCT = qwen("You are an assistant.", "<|im_end|>")
QWEN3 = qwen("", "<|im_end|>", THINKING_SWITCH)
QWEN3_VL = qwen("", "<|im_end|>")
LLAMA3 = ChatFormat(
    DATED_HEADERS,
    bos_token="<|begin_of_text|>",
    eos_token="<|eot_id|>",
    pad_token=None,
    special_tokens=("<|end_of_text|>", "<|start_header_id|>", "<|end_header_id|>", "<|eom_id|>"),
)
R1 = ChatFormat(
    OPENS_THINKING,
    bos_token="<\uff5cbegin▁of▁sentence\uff5c>",
    eos_token="<\uff5cend▁of▁sentence\uff5c>",
    pad_token="<\uff5cend▁of▁sentence\uff5c>",
    special_tokens=(),
    added_tokens=("<\uff5cUser\uff5c>", "<\uff5cAssistant\uff5c>", "<think>", "</think>"),
)
OLMOE = ChatFormat(ROLES_AS_TEXT, "|||IP_ADDRESS|||", "<pad>", ("<|endoftext|>",))


@functools.cache
def text_tokenizer() -> str:
    """Qwen's kind of BPE. It is trained on the prompts, so that a small vocabulary gives them about
    their real lengths."""
    benchmarks = [*BENCHMARKS.values(), GSM8K_TEST]
    texts = [row["question"] for x in benchmarks for row in benchmark_rows(x)]
    texts += [file.read_text() for file in sorted(ROOT.glob("conf/data/template/*"))] * 20
    tokenizer = Qwen2Tokenizer().train_new_from_iterator(texts, TEXT_TOKENS, show_progress=False)
    return tokenizer.backend_tokenizer.to_str()


def make_tokenizer(chat: ChatFormat) -> PreTrainedTokenizerFast:
    backend = Tokenizer.from_str(text_tokenizer())
    backend.add_special_tokens([*chat.special_tokens])
    backend.add_tokens([*chat.added_tokens])
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend,
        bos_token=chat.bos_token,
        eos_token=chat.eos_token,
        pad_token=chat.pad_token,
        chat_template=chat.template,
    )
    if chat.bos_token:
        tokenizer.backend_tokenizer.post_processor = processors.TemplateProcessing(
            f"{chat.bos_token} $A", special_tokens=[(chat.bos_token, tokenizer.bos_token_id)]
        )
    return tokenizer
