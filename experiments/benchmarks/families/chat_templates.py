"""`rlzoo bench chat_templates`: the tokens of `algo=sft` against `apply_chat_template`.

Each template of a folder, by default TRL's (`make trl`), gets plain, thinking, calling and
multi-turn chats from a file. A result is `equal` if the trained sequence is the template's up to
the end of the last turn, and its target has every part of that turn and nothing of earlier ones.
Otherwise it is `refused`, `warned` (different, with a warning) or `different`.

The tool calls that a template renders are also `read back`, `unread` or `not written`.
"""

import argparse
import json
import logging
import re
import tempfile
from collections import Counter
from datetime import date
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any

import jinja2
from transformers import AutoTokenizer

from rlzoo.data.prompts import FilePrompts
from rlzoo.data.templates import DEFAULT_DATE
from rlzoo.environments.calls.detection import detect_calls
from rlzoo.errors import UserError
from rlzoo.loop.supervised.data import SFTDataModule
from rlzoo.models.loading import TokenLimits
from rlzoo.models.paths import model_directory
from rlzoo_bench import ROOT

TRL = ROOT / "build" / "oracles" / "trl"
SPECIAL = r"<\|[\w\"]+\|?>|<\w+\|>|<｜[^｜]+｜>|<(?:start|end)_of_\w+>"
END_TOKENS = {  # start of a template's name: eos_token, then the other end tokens of the family
    "cohere": ["<|END_OF_TURN_TOKEN|>"],
    "deepseek": ["<｜end▁of▁sentence｜>"],
    "diffusion_gemma": ["<eos>", "<turn|>", "<|tool_response>"],
    "gemma4": ["<eos>", "<turn|>", "<|tool_response>"],
    "gemma": ["<eos>", "<end_of_turn>"],
    "glm": ["<|endoftext|>", "<|user|>", "<|observation|>"],
    "gptoss": ["<|return|>", "<|call|>"],
    "llama3": ["<|eot_id|>", "<|eom_id|>"],
    "muse": ["<|eot|>"],
    "phi3": ["<|endoftext|>", "<|end|>"],
    "": ["<|im_end|>"],
}


def message(role: str, content: str, **fields: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **fields}


QUESTION = message("user", "Question one?")
FOLLOW_UP = message("user", "Question two?")
ANSWER = message("assistant", "Final answer.")
THOUGHT = {"reasoning_content": "Final thought.", "thinking": "Final thought."}
FUNCTION = {"name": "lookup", "arguments": {"key": "Final argument", "scale": 1.0}}
CALL = message("assistant", "", tool_calls=[{"type": "function", "function": FUNCTION}])
PARAMETERS = {"type": "object", "properties": {"key": {"type": "string", "description": "A key."}}}
SCHEMA = {"name": "lookup", "description": "Looks up.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": SCHEMA}]
EARLIER = message("assistant", "Earlier answer.")
ROWS: dict[str, dict[str, Any]] = {
    "plain": {"messages": [QUESTION, ANSWER]},
    "thinking": {"messages": [QUESTION, ANSWER | THOUGHT]},
    "calling": {"messages": [QUESTION, CALL], "tools": TOOLS},
    "multi-turn": {"messages": [QUESTION, EARLIER, FOLLOW_UP, ANSWER]},
    "think tags": {
        "messages": [
            QUESTION,
            message("assistant", "<think>\nFinal thought.\n</think>\n\nFinal answer."),
        ]
    },
    "tool result": {
        "messages": [QUESTION, CALL, message("tool", 'Earlier "result"', name="lookup"), ANSWER],
        "tools": TOOLS,
    },
}


def make_tokenizer(template: Path, name: str, folder: Path) -> tuple[Any, list[int]]:
    """A tokenizer with a template and its special tokens, and the ids that end a response."""
    ends = next(tokens for start, tokens in END_TOKENS.items() if template.name.startswith(start))
    tokenizer: Any = AutoTokenizer.from_pretrained(model_directory(name))
    tokenizer.chat_template = template.read_text("utf-8")
    special = sorted({*re.findall(SPECIAL, tokenizer.chat_template), *ends})
    tokenizer.add_special_tokens({"bos_token": "<bos>", "eos_token": ends[0], "pad_token": "<pad>"})
    tokenizer.add_tokens(special, special_tokens=True)
    end_ids = tokenizer.convert_tokens_to_ids(ends)
    (folder / "config.json").write_text("{}")
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": end_ids}))
    tokenizer.token_limits = TokenLimits(str(folder), len(tokenizer), None)
    return tokenizer, end_ids


def template_ids(tokenizer: Any, row: dict[str, Any]) -> list[int]:
    """The tokens of a row's chat; none if the template fails."""
    options = {"tools": row.get("tools"), "strftime_now": date.fromisoformat(DEFAULT_DATE).strftime}
    try:
        return list(tokenizer.apply_chat_template(row["messages"], **options)["input_ids"])
    except jinja2.TemplateError, TypeError:
        return []


def trained_ids(tokenizer: Any, file: Path) -> tuple[list[int], list[int]]:
    """The sequence that a file with one row trains, and its target."""
    source = FilePrompts(str(file), val_path=str(file))
    data = SFTDataModule(source, tokenizer, batch_size=1, max_prompt_tokens=4096)
    data.setup("fit")
    (batch,) = data.update(data.corpus, 8192).microbatches
    return batch.input_ids[0].tolist(), batch.response_ids[batch.response_mask].tolist()


def compare(tokenizer: Any, end_ids: list[int], row: dict[str, Any], file: Path) -> str:
    """The result for a row, followed by the reason of a refusal."""
    file.write_text(json.dumps(row) + "\n")
    warnings = BufferingHandler(1000)
    logging.getLogger("rlzoo").addHandler(warnings)
    try:
        sequence, target = trained_ids(tokenizer, file)
    except UserError as error:
        return f"refused {error}"
    finally:
        logging.getLogger("rlzoo").removeHandler(warnings)
    expected = template_ids(tokenizer, row)
    if "<|observation|>" in tokenizer.chat_template:  # GLM: the next header ends a turn
        expected.append(end_ids[2 if "tool_calls" in row["messages"][-1] else 1])
    rest = [token for token in expected[len(sequence) :] if token not in end_ids]
    text = tokenizer.decode(target)
    conditions = (
        sequence == expected[: len(sequence)] and not tokenizer.decode(rest).strip(),
        [token for token in target if token in end_ids] == target[-1:],
        all(part in text for part in re.findall(r"Final \w+", str(row["messages"][-1]))),
        not re.search("Question|Earlier", text),
    )
    if all(conditions):
        return "equal"
    messages = [x.getMessage() for x in warnings.buffer if x.levelno >= logging.WARNING]
    return "warned" if any("chat template" in text for text in messages) else "different"


def read_calls(tokenizer: Any) -> str:
    """Returns whether the tool calls that the template renders are read back."""
    calls = detect_calls(tokenizer)
    if calls.problem is None:
        return "read back"
    return "unread" if calls.writes_calls else "not written"


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser("rlzoo bench chat_templates", description=__doc__)
    default = next(TRL.glob("lib/*/site-packages/trl/chat_templates"), TRL)
    parser.add_argument("folder", nargs="?", type=Path, default=default, help="with *.jinja")
    parser.add_argument("--tokenizer", default="openai-community/gpt2", help="for the text")
    args = parser.parse_args(argv)
    templates = sorted(args.folder.glob("*.jinja"))
    if not templates:
        raise UserError(f"{args.folder} has no *.jinja. Run `make trl`, or name another folder.")
    counts = {kind: Counter[str]() for kind in ROWS}
    calls = Counter[str]()
    for template in templates:
        with tempfile.TemporaryDirectory() as folder:
            tokenizer, end_ids = make_tokenizer(template, args.tokenizer, Path(folder))
            if QUESTION["content"] not in tokenizer.decode(template_ids(tokenizer, ROWS["plain"])):
                print(f"{template.stem}: not for text")
                continue
            reading = read_calls(tokenizer)
            calls[reading] += 1
            if reading == "unread":
                print(f"{template.stem}: its tool calls are not read back")
            for kind, row in ROWS.items():
                result = compare(tokenizer, end_ids, row, Path(folder) / f"{kind}.jsonl")
                counts[kind][result.split()[0]] += 1
                if result != "equal":
                    print(f"{template.stem}, {kind}: {result}")
    print(f"Tool calls: {json.dumps(calls)}")
    print(json.dumps(counts))
