"""The items of `gpu_check` that time layouts on all GPUs, and offloaded shards. Their figures are
those by which the constants of `rlzoo.memory.speed` and `rlzoo.memory.communication` can be set."""

import json

from rlzoo.cli.plan import Plan, plan_run
from rlzoo.config.composition import compose_config
from rlzoo.launch.inputs import check_start
from rlzoo.memory.layouts import layout_of
from rlzoo.models.nvlink import has_nvlink
from rlzoo_bench.gpu._gpu_speed import ONE_STEP
from rlzoo_bench.gpu._gpu_workspace import GAP, GB, ItemReport, Workspace, column

NUM_STEPS = 2  # Only the last one is timed, since the first also compiles and checks.
PHASES = {  # For each column of metrics.csv, the phases of the plan that it covers.
    "time/sampling/train": ("generation",),
    "time/training": ("training", "communication"),
}


def layout_speed(workspace: Workspace, report: ItemReport) -> None:
    settings = run_settings(workspace)
    plan = plan_of(workspace, settings)
    chosen = layout_of(plan.memory.inputs)
    others = [x.layout for x in plan.layouts if x.layout != chosen]
    report.figures["chosen"] = str(chosen)
    report.figures["nvlink_by_nvml"] = str(has_nvlink(range(workspace.gpus)))
    time_run(workspace, report, "chosen", settings)
    if not others:
        report.left_out.append(
            "the runner-up: no other layout fits, or these GPUs have no data sheet"
        )
        return
    report.figures["runner_up"] = str(others[0])
    time_run(workspace, report, "runner_up", (*settings, *str(others[0]).split()))


def offloaded_shards(workspace: Workspace, report: ItemReport) -> None:
    """Trains with each sharded strategy while its optimizer waits in host memory for vLLM."""
    for strategy in ("fsdp", "deepspeed_zero2", "deepspeed_zero3"):
        settings = (*run_settings(workspace), f"strategy={strategy}", "offload_trainer=true")
        rows = workspace.run(strategy, *settings)
        forecast = json.loads((workspace.folder / strategy / "forecast.json").read_text())
        report.figures[f"{strategy}_estimated_gb"] = forecast["offloaded_bytes"] / GB
        report.figures[f"{strategy}_offload_s"] = column(rows, "time/offload")[-1]
        gap = column(rows, "logprob_gap/mean")[-1]
        report.expect(gap < GAP, f"{strategy}: the gap is {gap}, over {GAP} nats")
        output = " ".join((workspace.folder / f"{strategy}.txt").read_text().split())
        is_freed = "of GPU memory was freed" not in output
        report.expect(is_freed, f"{strategy}: the GPU did not get back what was moved")


def run_settings(workspace: Workspace) -> tuple[str, ...]:
    """Returns a short run on all GPUs, in which every group has a gradient."""
    num_prompts = workspace.gpus * workspace.sized(8, 1)
    return (
        *(f"trainer.devices={workspace.gpus}", "model=hf", f"model.path={workspace.policy}"),
        *(*ONE_STEP, "callbacks.checkpoint=null", "engine=vllm", "lr=1e-6", "algo.updates=1"),
        "reward=rlzoo_bench.gpu._gpu_layouts.by_parity",
        f"datamodule.prompts_per_epoch={num_prompts}",
        f"datamodule.responses_per_step={8 * num_prompts}",
        f"limits.max_responses={NUM_STEPS * 8 * num_prompts}",
        "datamodule.max_prompt_tokens=128",
        f"datamodule.max_response_tokens={workspace.sized(2048, 4)}",
    )


def by_parity(completion_ids: list[list[int]], **_: object) -> list[float]:
    return [float(sum(ids) % 2) for ids in completion_ids]


def plan_of(workspace: Workspace, settings: tuple[str, ...]) -> Plan:
    """Plans a run of the random policy, whose responses nearly all reach the maximum length."""
    cfg = compose_config([*workspace.trainer, *settings, "plan=true", "run_dir=unused"], "train")
    check_start(cfg)
    return plan_run(cfg, mean_lengths=(1.0,))


def time_run(
    workspace: Workspace, report: ItemReport, name: str, settings: tuple[str, ...]
) -> None:
    """Reports the measured seconds of a rollout step beside the estimated ones."""
    (hours,) = plan_of(workspace, settings).hours
    rows = workspace.run(name, *settings)
    for metric, phases in PHASES.items():
        figure = f"{name}_{phases[0]}"
        report.figures[f"{figure}_s"] = column(rows, metric)[-1]
        if hours:
            estimate = 3600 * sum(hours[phase] for phase in phases) / NUM_STEPS
            report.figures[f"{figure}_estimated_s"] = estimate
