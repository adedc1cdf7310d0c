"""A tool call, and the chat format that reads it."""

from rlzoo.environments.chat import ToolFormat
from rlzoo.environments.examples import calculator
from rlzoo.environments.tools import make_schema
from rlzoo.models.tokenizer import load_tokenizer

JSON_IN_TAGS = """{% if tools %}<|system|>{{ tools | tojson }}<|end|>{% endif %}
{%- for m in messages %}<|{{ 'user' if m.role == 'tool' else m.role }}|>
{%- if m.role == 'tool' %}<result>{{ m.content }}</result>{% else %}{{ m.content }}{% endif %}
{%- for c in m.tool_calls or [] %}<call>
{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }}}
</call>{% endfor %}<|end|>
{% endfor %}{% if add_generation_prompt %}<|assistant|>{% endif %}"""
CALL = '{"name": "calculator", "arguments": {"expression": "1+2"}}'


def tool_format(template: str | None = None) -> ToolFormat:
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = template or tokenizer.chat_template
    return ToolFormat(tokenizer, [make_schema(calculator)], {}, [tokenizer.eos_token_id])
