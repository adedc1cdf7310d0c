"""The study's task with TRL's GRPOTrainer; `compare.py` starts it.

    PYTHONPATH=. build/oracles/trl/bin/python experiments/time_to_accuracy/with_trl.py SEED \\
        RESPONSES OUTPUT
"""

import sys
import tempfile
from pathlib import Path
from typing import Any

from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from experiments.time_to_accuracy.held_out import MAX_TOKENS, TINY, Clock, is_correct
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts

STEP, UPDATES = 256, 4  # responses of a rollout step and its updates, as in rlzoo
RECORD_EVERY = 3  # rollout steps
tokens = 0  # generated so far


def reward(completions: list[Any], answer: list[str], completion_ids: Any, **_: Any) -> list[float]:
    global tokens
    tokens += sum(map(len, completion_ids))
    texts = [completion[0]["content"] for completion in completions]
    return [float(is_correct(*pair)) for pair in zip(texts, answer, strict=True)]


class Recorder(TrainerCallback):  # type: ignore[misc]  # TRL is not here when types are checked
    def __init__(self, clock: Clock) -> None:
        self.clock = clock

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if state.global_step % (UPDATES * RECORD_EVERY) == 0:
            self.clock.record(kwargs["model"], state.global_step * STEP // UPDATES, tokens)


def settings(folder: str, seed: int, responses: int) -> GRPOConfig:
    """TRL's defaults, with the sizes and the learning rate of rlzoo, and without gradient
    checkpointing, which only costs time here."""
    return GRPOConfig(
        output_dir=folder,
        seed=seed,
        max_steps=responses // STEP * UPDATES,
        per_device_train_batch_size=STEP // UPDATES,
        steps_per_generation=UPDATES,
        num_generations=8,
        max_completion_length=MAX_TOKENS,
        learning_rate=1e-4,
        lr_scheduler_type="constant_with_warmup",
        warmup_steps=8,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def main(seed: int, responses: int, output: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(TINY)
    rows = [
        {"prompt": [{"role": "user", "content": prompt.question}], "answer": prompt.answer}
        for prompt in ArithmeticPrompts().load("train")
    ]
    with tempfile.TemporaryDirectory() as folder:
        trainer = GRPOTrainer(
            model=AutoModelForCausalLM.from_pretrained(TINY),
            processing_class=tokenizer,
            reward_funcs=reward,
            train_dataset=Dataset.from_list(rows),
            args=settings(folder, seed, responses),
        )
        clock = Clock(output / "times.csv", AutoTokenizer.from_pretrained(TINY))
        trainer.add_callback(Recorder(clock))
        clock.record(trainer.model, 0, 0)
        trainer.train()


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), Path(sys.argv[3]))
