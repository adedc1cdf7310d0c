"""The task of this study with TRL's GRPOTrainer.

    make trl
    PYTHONPATH=. build/oracles/trl/bin/python experiments/sentiment/with_trl.py --seed 0 \\
        --output outputs/sentiment/trl_0

The folder gets `metrics.csv` with a row per step, and `held_out.jsonl` with the responses to the
held-out prompts, as a run of rlzoo has them.
"""

import argparse
import csv
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pandas as pd
import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from experiments.sentiment.held_out import GPT2, MAX_TOKENS, evaluate, positive, read_prompts

WARMUP = 8  # updates until the learning rate is reached; the first has an eighth


def reward(prompts: list[str], completions: list[str], **_: Any) -> list[float]:
    return positive([p + c for p, c in zip(prompts, completions, strict=True)])


def add_positions(model: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Counts positions from the first token of each prompt.

    TRL pads prompts on the left and passes no positions when it computes log-probs, and GPT-2 then
    counts the padding.
    """
    if kwargs.get("position_ids") is None:
        kwargs["position_ids"] = (kwargs["attention_mask"].cumsum(-1) - 1).clamp(min=0)
    return args, kwargs


def read_replay(run: Path) -> pd.DataFrame:
    """The responses of a run of rlzoo, in order."""
    files = sorted((run / "rollouts").glob("step_*.parquet"))
    return pd.concat([pd.read_parquet(file) for file in files], ignore_index=True)


def compare_weights(model: Any, path: Path) -> None:
    """Prints how far two policies are apart, relative to how far both are from the initial one."""
    start, other = (AutoModelForCausalLM.from_pretrained(name) for name in (GPT2, path))
    parameters = zip(model.parameters(), other.parameters(), start.parameters(), strict=True)
    changes = [((a - c).flatten(), (b - c).flatten()) for a, b, c in parameters]
    trl, rlzoo = (torch.cat(side).detach().double() for side in zip(*changes, strict=True))
    cosine = torch.dot(trl, rlzoo) / trl.norm() / rlzoo.norm()
    difference = (trl - rlzoo).norm() / rlzoo.norm()
    print(f"Change of the weights: {trl.norm():.4f} with TRL, {rlzoo.norm():.4f} with rlzoo")
    print(f"Their cosine: {cosine:.6f}. Their difference: {difference:.2%}")


class StudyTrainer(GRPOTrainer):  # type: ignore[misc]  # TRL is not here when types are checked
    """TRL's trainer with a clock of CPU and wall seconds, and with given responses if there are."""

    replay: Iterator[Any] | None = None  # token ids of each response

    def _generate_single_turn(self, prompt_ids: Any, *args: Any, **kwargs: Any) -> Any:
        if self.replay is not None:
            return [next(self.replay).tolist() for _ in prompt_ids], None, None
        return self.timed("generation", super()._generate_single_turn, prompt_ids, *args, **kwargs)

    def _calculate_rewards(self, *args: Any, **kwargs: Any) -> Any:
        return self.timed("reward", super()._calculate_rewards, *args, **kwargs)

    def timed(self, name: str, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        cpu, wall = time.process_time(), time.perf_counter()
        result = call(*args, **kwargs)
        self.clock[f"{name} cpu"] += time.process_time() - cpu
        self.clock[f"{name} wall"] += time.perf_counter() - wall
        return result


class Log(TrainerCallback):  # type: ignore[misc]
    """Writes a row per step, and responses to the held-out prompts every `every` steps."""

    def __init__(self, folder: Path, tokenizer: Any, every: int, timing: bool) -> None:
        self.folder, self.tokenizer, self.every, self.timing = folder, tokenizer, every, timing
        self.clock: Counter[str] = Counter()
        self.start = (0.0, 0.0)

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        self.folder.mkdir(parents=True)
        (self.folder / "metrics.csv").write_text("rollout_step,reward,ref_kl\n")

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self.start = time.process_time(), time.perf_counter()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        cpu, wall = self.start
        self.clock["step cpu"] = time.process_time() - cpu
        self.clock["step wall"] = time.perf_counter() - wall
        if self.timing:
            print(*(f"{name} {seconds:.2f}" for name, seconds in self.clock.items()), sep=", ")
        self.clock.clear()

    def on_log(self, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> None:
        if "reward" not in logs:
            return
        step = state.global_step
        with (self.folder / "metrics.csv").open("a", newline="") as file:
            csv.writer(file).writerow([step, logs["reward"], logs.get("kl", "")])
        if self.every and step % self.every == 0:
            evaluate(kwargs["model"], self.tokenizer, step, self.folder / "held_out.jsonl")


def trl_settings(options: argparse.Namespace, folder: str) -> GRPOConfig:
    """The settings of variants.yaml by TRL's names."""
    return GRPOConfig(
        output_dir=folder,
        seed=options.seed,
        max_steps=options.steps,
        per_device_train_batch_size=16,
        num_generations=8,
        max_completion_length=MAX_TOKENS,
        temperature=1.0,
        beta=options.beta,
        epsilon=0.2,
        scale_rewards="group",
        loss_type="dapo",  # the mean over all tokens of an update
        use_bias_correction_kl=False,  # k3 alone, which is rlzoo's default
        disable_dropout=not options.dropout,
        max_grad_norm=1.0,
        gradient_checkpointing=False,
        bf16=False,
        use_cpu=True,
        shuffle_dataset=options.replay is None,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--output", type=Path, required=True, help="new folder")
    add("--seed", type=int, default=0)
    add("--steps", type=int, default=20)
    add("--beta", type=float, default=0.05, help="weight of the KL")
    add("--dropout", action="store_true", help="leave GPT-2's dropout on")
    add("--padded-positions", action="store_true", help="count padding as positions, as TRL does")
    add("--every", type=int, default=10, help="steps between evaluations; 0: none")
    add("--timing", action="store_true", help="print the CPU and wall seconds of each step")
    add(
        "--replay", type=Path, help="run of rlzoo whose responses to train on, then compare weights"
    )
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    torch.set_num_threads(1)
    tokenizer = AutoTokenizer.from_pretrained(GPT2, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(GPT2, dtype=torch.float32)
    optimizer = torch.optim.AdamW(
        model.parameters(), lr=1e-4, betas=(0.9, 0.95), weight_decay=0.01, fused=True
    )
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: min(1.0, (n + 1) / WARMUP))
    log = Log(options.output, tokenizer, options.every, options.timing)
    replay = read_replay(options.replay) if options.replay else None
    prompts = read_prompts("train.txt") if replay is None else [*replay["question"].unique()]
    with tempfile.TemporaryDirectory() as folder:
        trainer = StudyTrainer(
            model=model,
            processing_class=tokenizer,
            reward_funcs=reward,
            train_dataset=Dataset.from_dict({"prompt": prompts}),
            optimizers=(optimizer, scheduler),
            callbacks=[log],
            args=trl_settings(options, folder),
        )
        trainer.clock = log.clock
        if replay is not None:
            trainer.replay = iter(replay["response_ids"])
        if not options.padded_positions:
            for network in filter(None, (trainer.model, trainer.ref_model)):
                network.register_forward_pre_hook(add_positions, with_kwargs=True)
        trainer.train()
    if options.replay:
        compare_weights(model, options.replay / "policy")


if __name__ == "__main__":
    main()
