"""What both sides of the study share: the held-out questions, the reward and the clock."""

import csv
import re
from pathlib import Path
from typing import Any

import psutil
import torch
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts

TINY = Path(rlzoo.__file__).parent / "models" / "tiny"
RESPONSES = 2  # to each held-out question
MAX_TOKENS = 96
BOX = re.compile(r"\\boxed\{(-?\d+)\}")


def is_correct(response: str, answer: str) -> bool:
    """Whether the last box has the reference answer, which is a whole number."""
    boxes = BOX.findall(response)
    return bool(boxes) and int(boxes[-1]) == int(answer)


def processor_seconds() -> float:
    """Of this process and all that it has started, such as rlzoo's verifier."""
    process = psutil.Process()
    own = process.cpu_times()
    ended = own.children_user + own.children_system
    running = [child.cpu_times() for child in process.children(recursive=True)]
    return float(ended + sum(times.user + times.system for times in (own, *running)))


class Clock:
    """Writes accuracy, tokens and processor seconds to `times.csv`. Its own work is not counted.

    Args:
        file: a new file.
        tokenizer: of the policy.
    """

    def __init__(self, file: Path, tokenizer: Any) -> None:
        self.file, self.tokenizer = file, tokenizer
        self.model = AutoModelForCausalLM.from_pretrained(TINY).eval()
        prompts = ArithmeticPrompts(num_val=256).load("val")
        self.answers = [prompt.answer for prompt in prompts for _ in range(RESPONSES)]
        chats = [[{"role": "user", "content": prompt.question}] for prompt in prompts]
        texts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, tokenize=False)
        self.texts = [text for text in texts for _ in range(RESPONSES)]
        self.uncounted = processor_seconds()
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("responses,tokens,seconds,accuracy\n")

    def record(self, model: Any, responses: int, tokens: int) -> None:
        began = processor_seconds()
        row = [responses, tokens, began - self.uncounted, self.accuracy(model)]
        with self.file.open("a", newline="") as file:
            csv.writer(file).writerow(row)
        self.uncounted += processor_seconds() - began

    @torch.no_grad()
    def accuracy(self, model: Any) -> float:
        """Share of correct responses, sampled with the same seed each time."""
        self.tokenizer.padding_side = "left"
        inputs = self.tokenizer(
            self.texts, return_tensors="pt", padding=True, add_special_tokens=False
        )
        self.model.load_state_dict(model.state_dict())
        with torch.random.fork_rng():
            torch.manual_seed(0)
            output = self.model.generate(
                **inputs,
                do_sample=True,
                top_k=0,
                top_p=1.0,
                max_new_tokens=MAX_TOKENS,
                cache_implementation="static",
            )
        texts = self.tokenizer.batch_decode(output[:, inputs.input_ids.shape[1] :])
        found = [is_correct(*pair) for pair in zip(texts, self.answers, strict=True)]
        return sum(found) / len(found)
