"""Does a pretrained model train in 4 bits, in Lightning's Trainer on a CPU?

    rlzoo bench qlora [--model NAME] [--steps 8] [--engines transformers vllm]

GRPO rewards the share of digits in the first tokens of a response. The first engine trains for all
steps. That run is repeated in a process that is killed in its second step, and resumed. Further
engines generate one step with the trained adapter. Prints the figures as JSON.
"""

import argparse
import json
import multiprocessing
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from lightning import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn

from rlzoo import GRPO, RolloutDataModule
from rlzoo.engines.base import empty_model
from rlzoo.memory import formulas
from rlzoo.models.quantization import plain_config, quantized_layers

GAP = "logprob_gap/mean"  # between engine and trainer, nats
QUESTIONS = [{"question": f"What is {i} + {i + 7}?"} for i in range(10, 50)]


def digit_share(completions: list[str], **_: Any) -> list[float]:
    return [sum(map(str.isdigit, text)) / max(1, len(text)) for text in completions]


class Rows(Callback):
    """Keeps the metrics of each rollout step, which is an epoch."""

    def __init__(self) -> None:
        self.rows: list[dict[str, float]] = []

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.rows.append({name: float(x) for name, x in trainer.callback_metrics.items()})


class Kill(Callback):
    def on_train_batch_end(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        if trainer.current_epoch == 1:
            signal.raise_signal(signal.SIGKILL)


def new_algorithm(model: str) -> GRPO:
    seed_everything(0, verbose=False)
    return GRPO(model, scheduler=None, lr=5e-4, updates=1, lora={"r": 8}, quantization="nf4")


def fit(
    algo: GRPO,
    engine: str,
    steps: int,
    folder: Path,
    callbacks: Sequence[Callback] = (),
    checkpoint: Path | None = None,
) -> list[dict[str, float]]:
    """Trains, and returns the metrics of each step."""
    data = RolloutDataModule(
        QUESTIONS,
        reward=digit_share,
        engine=engine,
        prompts_per_epoch=2,
        responses_per_prompt=8,
        responses_per_step=16,
        max_prompt_tokens=64,
        max_response_tokens=6,
    )
    rows = Rows()
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=steps,
        limit_val_batches=0,
        callbacks=[rows, *callbacks],
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=bool(callbacks),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(algo, datamodule=data, ckpt_path=checkpoint)
    return rows.rows


def fit_until_killed(model: str, engine: str, steps: int, folder: Path) -> None:
    torch.set_num_threads(1)
    fit(new_algorithm(model), engine, steps, folder, [ModelCheckpoint(folder, "killed"), Kill()])


def killed_and_resumed(model: str, engine: str, steps: int, folder: Path) -> GRPO:
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=fit_until_killed, args=(model, engine, steps, folder))
    process.start()
    process.join()
    if process.exitcode != -signal.SIGKILL:
        raise RuntimeError(f"The run was not killed, but ended with {process.exitcode}.")
    algo = new_algorithm(model)
    fit(algo, engine, steps, folder, checkpoint=folder / "killed.ckpt")
    return algo


def layer_bytes(algo: GRPO) -> dict[str, float]:
    """Of the frozen linear layers with their scales."""
    states = [layer.state_dict() for layer in quantized_layers(algo.policy).values()]
    measured = sum(x.nbytes for state in states for name, x in state.items() if name != "bias")
    config = plain_config(algo.policy)
    shape = formulas.shape_of(config, empty_model(config))
    layers_alone = shape._replace(parameters=shape.linear)
    forecast = formulas.module_states(layers_alone, formulas.Setting(adapters=0, quantized=True))
    return {
        "bytes": measured,
        "bytes_over_bfloat16": measured / (2 * shape.linear),
        "forecast_over_bytes": forecast["weights"] / measured,
    }


@torch.no_grad()
def logprobs(model: nn.Module) -> Tensor:
    logits: Tensor = model(torch.arange(100, 132)[None]).logits
    return logits.log_softmax(-1)


def measure(model: str, steps: int, engines: Sequence[str], folder: Path) -> dict[str, Any]:
    from peft import AutoPeftModelForCausalLM

    algo = new_algorithm(model)
    rows = fit(algo, engines[0], steps, folder)
    resumed = killed_and_resumed(model, engines[0], steps, folder)
    algo.save_pretrained(folder / "saved")
    adapted = AutoPeftModelForCausalLM.from_pretrained(folder / "saved" / "adapter")
    gaps = {engines[0]: max(row[GAP] for row in rows if GAP in row)}
    figures = {
        "rewards": [round(row["reward"], 3) for row in rows],
        "logprob_gap": gaps,
        "resumes_equal": all(
            map(torch.equal, algo.parameters(), resumed.parameters(), strict=True)
        ),
        "peft_logprob_difference": float((logprobs(adapted) - logprobs(algo.policy)).abs().max()),
        **layer_bytes(algo),
    }
    for engine in engines[1:]:
        gaps[engine] = fit(GRPO(algo.policy, lr=1e-6, updates=1), engine, 1, folder)[0][GAP]
    return figures


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench qlora", description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=8, help="at least 2")
    parser.add_argument("--engines", nargs="+", default=["transformers", "vllm"])
    arguments = parser.parse_args(argv)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        figures = measure(arguments.model, arguments.steps, arguments.engines, Path(folder))
    print(json.dumps(figures))
