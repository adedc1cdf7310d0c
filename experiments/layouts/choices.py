"""Compares the layout that `auto` chooses with the fastest of a full search, by the plan's hours.

python -m experiments.layouts.choices
"""

import functools

from omegaconf import DictConfig

from experiments.layouts.runs import (
    COMMAND,
    LONG_RESPONSES,
    LORA,
    MIXTURE,
    markdown,
    planned_run,
    write_result,
)
from rlzoo.cli.plan import Plan, answer, assume_machine, plan_run
from rlzoo.cli.plan_hours import HoursEstimate
from rlzoo.cli.plan_layouts import MUCH_SLOWER, LayoutHours, rank_layouts
from rlzoo.config.assembly.layout import fills_host, with_sharding
from rlzoo.config.assembly.memory import assumed_model, describe_workload, read_inputs
from rlzoo.memory.forecast import exceeding_phase, forecast_memory
from rlzoo.memory.inputs import with_tensor_parallel
from rlzoo.memory.layouts import SHARDINGS, Layout, layout_of

SIZES = {"Default sizes": ("max_responses=102400",), "Long responses": LONG_RESPONSES}
ON_ONE_NODE = ("Qwen2.5-1.5B", "Qwen2.5-3B", "Qwen2.5-7B", "Qwen3-8B", "Qwen2.5-14B")
NODES = {
    "h100": [
        *((model, 1) for model in ON_ONE_NODE),
        *(("Qwen2.5-32B", 2), ("Qwen2.5-32B", 4), ("Llama-3.1-70B", 4), ("Llama-3.1-70B", 8)),
    ],
    "a6000": [*((model, 1) for model in ON_ONE_NODE), ("Qwen2.5-32B", 4), ("Llama-3.1-70B", 8)],
}
# Each run of the mixture has a number of nodes and further settings.
MIXTURE_RUNS = ((1, ()), (2, ()), (1, LORA))
# verl's defaults shard with FSDP, recompute activations, offload nothing, and give an engine two
# GPUs.
VERL_LAYOUT = (
    *("strategy=fsdp", "engine.vllm.tensor_parallel=2"),
    *("model.gradient_checkpointing=true", "offload_trainer=false"),
)
BESIDE_VERL = (
    *((model, 1, ()) for model in ("Qwen2.5-7B", "Qwen3-8B", "Qwen2.5-14B")),
    *((MIXTURE, nodes, settings) for nodes, settings in MIXTURE_RUNS),
)
NAMES = {"ddp": "DDP", "zero2": "ZeRO-2", "zero3": "ZeRO-3", "fsdp": "FSDP"}
HEADER = ("model", "GPUs", "`auto`", "hours", "full search", "hours", "loss", "why `auto` chose so")
LEGEND = (
    "A layout is a strategy and `engine.tensor_parallel`. The hours are those by data sheets, near"
    " the lower end of a plan's range, for responses of half the maximum length. The reason is"
    " given where `auto` loses over 20%, and the plan then names the faster layout.\n"
)
VERL_HEADER = ("model", "GPUs", "hours with `auto`", "hours in verl's layout", "ratio")
VERL_LEGEND = (
    "Both columns are rlzoo's estimate for long responses, the second with"
    f" `{' '.join(VERL_LAYOUT)}`. The engine gets all free memory in both, although verl gives it"
    " half of a GPU by default. verl itself has not been run.\n"
)


def full_search(cfg: DictConfig, plan: Plan) -> list[LayoutHours]:
    """Ranks each strategy with each tensor parallelism that vLLM accepts, if GPU and host fit."""
    machine = assume_machine(cfg)
    model = assumed_model(cfg, machine)
    workload = describe_workload(cfg)
    forecasts = []
    for sharding in SHARDINGS:
        inputs = read_inputs(with_sharding(workload, sharding), model, machine)
        if fills_host(inputs, machine.host_bytes):
            continue
        sizes = [size for size in (1, 2, 4, 8) if inputs.shape.heads % size == 0]
        forecasts += [forecast_memory(with_tensor_parallel(inputs, size)) for size in sizes]
    fitting = [forecast for forecast in forecasts if exceeding_phase(forecast) is None]
    estimate = HoursEstimate(cfg, workload.algo, model, machine.gpu, segment_tokens=None)
    return rank_layouts(estimate, fitting, plan.work[0])


def describe(layout: Layout) -> str:
    return f"{NAMES[layout.sharding]}, {layout.tensor_parallel}"


@functools.cache
def planned(model: str, gpu: str, nodes: int, settings: tuple[str, ...]) -> tuple[DictConfig, Plan]:
    cfg = planned_run(model, *COMMAND, *settings, f"plan={gpu}", f"trainer.num_nodes={nodes}")
    return cfg, plan_run(cfg, mean_lengths=(0.5,))


def run_cells(model: str, gpu: str, nodes: int, settings: tuple[str, ...]) -> list[str]:
    name = f"{model}, LoRA" if LORA[0] in settings else model
    return [name, f"{8 * nodes} {gpu.upper()}"]


def verl_row(model: str, nodes: int, settings: tuple[str, ...]) -> list[str]:
    settings = (*LONG_RESPONSES, *settings)
    own = planned(model, "h100", nodes, settings)[1].middle_hours
    other = planned(model, "h100", nodes, (*settings, *VERL_LAYOUT))[1].middle_hours
    assert own is not None
    cells = [*run_cells(model, "h100", nodes, settings), f"{own:.1f}"]
    if other is None:
        return [*cells, "does not fit", ""]
    return [*cells, f"{other:.1f}", f"{other / own:.2f}"]


def row(model: str, gpu: str, nodes: int, sizes: tuple[str, ...]) -> list[str]:
    """Raises a RuntimeError if a run that can fit is refused, or is not told of a faster layout."""
    cfg, plan = planned(model, gpu, nodes, sizes)
    ranking = full_search(cfg, plan)
    cells = run_cells(model, gpu, nodes, sizes)
    if not ranking:
        return [*cells, "", "", "nothing fits", "", "", ""]
    if plan.refusals or plan.middle_hours is None:
        raise RuntimeError(f"{cells} is refused: {plan.refusals or 'it does not fit'}")
    best = ranking[0]
    ratio = plan.middle_hours / best.hours
    reason = ""
    if ratio > MUCH_SLOWER:
        reason = plan.memory.layout_line.partition("because ")[2]
        if f"as long as with {best.layout}." not in " ".join(answer(cfg, plan)):
            raise RuntimeError(f"The plan of {cells} does not name {best.layout}.")
    cells += [describe(layout_of(plan.memory.inputs)), f"{plan.middle_hours:.1f}"]
    return [*cells, describe(best.layout), f"{best.hours:.1f}", f"{ratio - 1:.0%}", reason]


def main() -> None:
    text = LEGEND
    for title, sizes in SIZES.items():
        rows = [row(model, gpu, nodes, sizes) for gpu in NODES for model, nodes in NODES[gpu]]
        rows += [row(MIXTURE, "h100", nodes, (*sizes, *more)) for nodes, more in MIXTURE_RUNS]
        text += f"\n## {title}\n\n`{' '.join((*COMMAND, *sizes))}`\n\n{markdown(HEADER, rows)}"
    table = markdown(VERL_HEADER, [verl_row(*run) for run in BESIDE_VERL])
    text += f"\n## Beside the default layout of verl\n\n{VERL_LEGEND}\n{table}"
    write_result("choices", "The choice of `auto` beside a full search", text)


if __name__ == "__main__":
    main()
