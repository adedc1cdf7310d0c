"""Compares the plan's seconds with steps that other libraries have published.

    python -m experiments.layouts.published

Each case is the nearest run of rlzoo. README.md has the sources, and what had to be assumed.
"""

from typing import NamedTuple

from experiments.layouts.runs import markdown, planned_run, write_result
from rlzoo.cli.plan import plan_run
from rlzoo.cli.plan_hours import ENGINE_RANGE, TRAINER_RANGE, hours_range

BETWEEN_STEPS = {"pilots", "validation", "planning"}
PHASES = {
    "generation": ("generation",),
    "reference": ("scoring",),
    "update": ("training", "communication"),
    "scoring and update": ("scoring", "training", "communication"),
}
TRAINER_ALONE = ("algo.updates=1", "max_prompt_tokens=4", "engine=transformers")
TRL = (
    *("plan=h200", "trainer.devices=2", "model.lora={r: 1}", "model.dtype=bfloat16"),
    *("responses_per_step=152", "max_response_tokens=1200", *TRAINER_ALONE),
)
NEMO = ("plan=h100", "responses_per_step=2048", "algo.updates=4", "algo.kl_coef=0.01")
NEMO += ("max_prompt_tokens=400", "max_response_tokens=4096")


class Case(NamedTuple):
    source: str
    model: str
    settings: tuple[str, ...]
    mean: float  # Tokens of a mean response.
    seconds: dict[str, float]  # What was published, by phase or for the whole "step".


CASES = [
    Case(
        "vime, 8 H100",
        "Qwen3-8B",
        (
            *("plan=h100", "responses_per_step=128", "responses_per_prompt=16", "algo.updates=1"),
            *("max_prompt_tokens=600", "max_response_tokens=7168", "algo.kl_coef=0.001"),
            "engine.tensor_parallel=1",
        ),
        mean=5400,
        seconds={"generation": 130, "reference": 21, "update": 81, "step": 252},
    ),
    Case(
        "Relax, 8 H200",
        "Qwen3-4B",
        (
            *("plan=h200", "responses_per_step=512", "max_response_tokens=9324"),
            *("model.gradient_checkpointing=true", "engine.tensor_parallel=1"),
        ),
        mean=1363,
        seconds={"generation": 62, "scoring and update": 42, "step": 115.6},
    ),
    Case(
        "NeMo-RL, 16 H100",
        "Llama-3.1-8B",
        (*NEMO, "trainer.num_nodes=2", "engine.tensor_parallel=1"),
        mean=1019,
        seconds={"step": 92.8},
    ),
    Case(
        "NeMo-RL, 32 H100",
        "Qwen3-32B",
        (*NEMO, "trainer.num_nodes=4", "engine.tensor_parallel=4"),
        mean=3251,
        seconds={"step": 376},
    ),
    Case(
        "prime-rl, 8 H100",
        "Qwen3-4B",
        (
            *("plan=h100", "responses_per_step=8", "max_response_tokens=16384", *TRAINER_ALONE),
            *("strategy=fsdp", "model.gradient_checkpointing=true"),
        ),
        mean=16384,
        seconds={"update": 5.04},
    ),
    Case(
        "TRL with LoRA, 2 H200",
        "Qwen2.5-1.5B",
        (*TRL, "model.gradient_checkpointing=true"),
        mean=1200,
        seconds={"update": 5.6},
    ),
    Case(
        "the same without checkpointing",
        "Qwen2.5-1.5B",
        (*TRL, "model.gradient_checkpointing=false"),
        mean=1200,
        seconds={"update": 4.6},
    ),
]
HEADER = ("source", "model", "phase", "published, s", "by data sheets, s", "ratio", "range, s")
LEGEND = (
    "The range is what a plan prints: {:g} to {:g} times the engine's time by data sheets, and {:g}"
    " to {:g} times the trainer's. These factors were fitted to this table, so it is no test of"
    " them.\n\n"
).format(*ENGINE_RANGE, *TRAINER_RANGE)


def rows(case: Case) -> list[list[str]]:
    """Raises a RuntimeError if a published time is outside the plan's range."""
    cfg = planned_run(case.model, "trainer=gpu8", "sampler=uniform", *case.settings)
    plan = plan_run(cfg, mean_lengths=(case.mean / cfg.datamodule.max_response_tokens,))
    (hours,) = plan.hours
    phases = PHASES | {"step": tuple(hours.keys() - BETWEEN_STEPS)}
    table = []
    for phase, published in case.seconds.items():
        seconds = {name: 3600 * hours[name] / plan.work[0].steps for name in phases[phase]}
        estimate = sum(seconds.values())
        low, high = hours_range(seconds)
        if not low <= published <= high:
            raise RuntimeError(f"{case.source}, {phase}: {published} s is not in {low} to {high}.")
        figures = f"{published:g}", f"{estimate:.1f}", f"{estimate / published:.2f}"
        table.append([case.source, case.model, phase, *figures, f"{low:.1f} to {high:.1f}"])
    return table


def main() -> None:
    table = markdown(HEADER, [row for case in CASES for row in rows(case)])
    write_result("published", "The estimate beside published steps", LEGEND + table)


if __name__ == "__main__":
    main()
