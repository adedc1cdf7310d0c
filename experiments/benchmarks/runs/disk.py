"""Disk space of real runs, against the dry run's estimate.

    rlzoo bench disk [--cases full lora zero2] [--width 256] [--layers 4]
    rlzoo bench disk --rollouts HuggingFaceTB/SmolLM2-135M-Instruct

Each case trains a random Qwen2 on the CPU for one step. The sizes of its checkpoint, best weights
and exported policy are compared with `rlzoo.cli.plan_disk.disk_space`. With `--rollouts`, a
pretrained model instead counts letters in words, and the size of its rollouts is compared.
"""

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import pyarrow.parquet

from rlzoo.cli.plan import plan_run
from rlzoo.cli.plan_disk import DiskSpace, disk_space
from rlzoo.config.composition import compose_config
from rlzoo.launch.inputs import check_start
from rlzoo.launch.training import train
from rlzoo_bench.training._host_saves import write_policy

LORA = ("model.lora={r: 16}", "model.dtype=bfloat16")
HALF = "trainer.precision=bf16-mixed"
CASES = {
    "full": (),
    "lora": (*LORA, HALF, "callbacks.checkpoint.save_frozen_weights=false"),
    "lora_with_base": (*LORA, HALF),
    "ppo": ("algo=ppo", "algo.critic=separate"),
    "fsdp": ("strategy=fsdp",),
    "zero1": ("strategy=deepspeed_zero1", HALF),
    "zero2": ("strategy=deepspeed_zero2", HALF),
    "zero2_lora": ("strategy=deepspeed_zero2", HALF, *LORA),
    "zero3": ("strategy=deepspeed_zero3", HALF),
    "zero3_float32": ("strategy=deepspeed_zero3", "trainer.precision=32-true"),
    "zero3_lora": ("strategy=deepspeed_zero3", HALF, *LORA),
}
ONE_STEP = (
    *("engine=transformers", "sampler=uniform", "algo.updates=1", "trainer.max_epochs=1"),
    *("num_threads=1", "logger=csv", "report=false", "callbacks.logprob_check=null"),
    "reward=rlzoo_bench.runs.disk.reward_by_tokens",
)
SHORT_RESPONSES = (
    *("data=arithmetic", "data.num_train=16", "data.val_prompts=2", "val_responses=1"),
    *("prompts_per_epoch=2", "responses_per_prompt=2", "responses_per_step=4"),
    *("max_response_tokens=4", "callbacks.checkpoint.monitor=rollout_step"),
)
REAL_RESPONSES = (
    *(
        "data=letter_counting",
        "prompts_per_epoch=8",
        "responses_per_prompt=4",
        "responses_per_step=32",
    ),
    *("max_prompt_tokens=256", "max_response_tokens=192", "model.lora={r: 4}"),
    *("callbacks.validation=null", "callbacks.checkpoint=null", "callbacks.export=null"),
)


def reward_by_tokens(completion_ids: list[list[int]], **columns: object) -> list[float]:
    """Returns rewards that differ within groups. A skipped update leaves no optimizer state."""
    return [sum(ids) % 101 / 101 for ids in completion_ids]


def size_of(*paths: Path) -> int:
    """Returns the bytes of some files and folders. A missing one has none."""
    files = (file for path in paths for file in (path, *path.resolve().rglob("*")))
    return sum(file.stat().st_size for file in files if file.is_file())


def estimate(settings: Sequence[str], mean_tokens: float) -> DiskSpace:
    cfg = compose_config([*settings, "plan=true"], "train")
    check_start(cfg)
    plan = plan_run(cfg, (mean_tokens / cfg.datamodule.max_response_tokens,))
    return disk_space(cfg, plan.memory.inputs, plan.work[0])


def measure_weights(case: str, model: Path) -> dict[str, tuple[float, float]]:
    """Returns the measured and the estimated bytes of each kind of file."""
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder)
        settings = [*ONE_STEP, *SHORT_RESPONSES, f"model={model}", f"run_dir={run}", *CASES[case]]
        train(compose_config(settings, "train"))
        disk = estimate(settings, 4)
        return {
            f"{case}_checkpoint": (size_of(run / "checkpoints/last.ckpt"), disk.checkpoint),
            f"{case}_best_weights": (size_of(run / "checkpoints/best.ckpt"), disk.best_weights),
            f"{case}_export": (size_of(run / "policy", run / "adapter"), disk.export),
        }


def measure_rollouts(model: str) -> dict[str, tuple[float, float]]:
    """Returns the measured bytes of a step's rollouts, and the estimate for their mean length."""
    with tempfile.TemporaryDirectory() as folder:
        settings = [*ONE_STEP, *REAL_RESPONSES, f"model={model}", f"run_dir={folder}"]
        train(compose_config(settings, "train"))
        rollouts = Path(folder, "rollouts")
        lengths = pyarrow.parquet.read_table(rollouts, columns=["length"])["length"].to_numpy()
        return {"rollouts": (size_of(rollouts), estimate(settings, float(lengths.mean())).rollouts)}


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench disk")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES], help="default: all")
    parser.add_argument("--width", type=int, default=256, help="the model's hidden size")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--rollouts", metavar="MODEL", help="measure this model's rollouts")
    arguments = parser.parse_args(argv)
    sizes = {}
    if arguments.rollouts:
        sizes = measure_rollouts(arguments.rollouts)
    else:
        with tempfile.TemporaryDirectory() as folder:
            count = write_policy(Path(folder), arguments.width, arguments.layers, is_tied=True)
            for case in arguments.cases:
                sizes |= measure_weights(case, Path(folder))
        print(f"{count:,} parameters")
    print(f"{'kB':30}{'measured':>10}{'estimated':>11}{'ratio':>7}")
    ratios = {name: round(measured / estimated, 3) for name, (measured, estimated) in sizes.items()}
    for name, (measured, estimated) in sizes.items():
        print(f"{name:30}{measured / 1e3:10,.0f}{estimated / 1e3:11,.0f}{ratios[name]:7.2f}")
    print(json.dumps(ratios))


if __name__ == "__main__":
    main(sys.argv[1:])
