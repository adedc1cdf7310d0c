"""The items of `gpu_check` about the kernels of engine=transformers and of the output head."""

from functools import partial
from typing import Any

import torch
from torch.profiler import ProfilerActivity, profile

from rlzoo.engines.transformers.decoding import StateDecoder
from rlzoo.engines.transformers.states import optional_kernels
from rlzoo.models.policy import load_policy
from rlzoo.models.vocabulary import add_product
from rlzoo_bench.generation.state_cache import engine_with, generate, logprob_gaps, random_policy
from rlzoo_bench.gpu._gpu_speed import seconds
from rlzoo_bench.gpu._gpu_workspace import GAP, ItemReport, Workspace

MAX_SUM_ERROR = 1e-4  # relative; a product that is rounded to bfloat16 has 2e-3


def decoding_attention(workspace: Workspace, report: ItemReport) -> None:
    """A plan of cuDNN for each new length would make the first responses the slowest."""
    num_tokens = workspace.sized(64, 2)
    policy: Any = load_policy(str(workspace.policy), dtype="bfloat16")
    policy.to(workspace.device)
    engine = engine_with(policy, "bf16-mixed")
    for name in ("first", "second"):
        duration = seconds(partial(generate, engine, num_tokens))
        report.figures[f"{name}_ms_per_token"] = 1000 * duration / num_tokens
    with profile(activities=[ProfilerActivity.CPU]) as profiler:
        generate(engine, 4)
    names = {event.name for event in profiler.events() if "scaled_dot_product" in event.name}
    report.figures["attention"] = ", ".join(sorted(names))
    report.expect(bool(names), "the profiler has seen no attention")
    report.expect(not any("cudnn" in name for name in names), "decoding calls cuDNN's attention")


def state_decoding(workspace: Workspace, report: ItemReport) -> None:
    """With the optional kernels that are installed."""
    num_tokens = workspace.sized(256, 4)
    policy: Any = random_policy()
    policy.to(workspace.device)
    engine = engine_with(policy, "bf16-mixed")
    installed = [name for name, is_installed in optional_kernels(policy).items() if is_installed]
    report.figures["kernels"] = ", ".join(installed) or "none"
    report.expect(engine.decoder is StateDecoder, "the cache has failed its check at loading")
    responses = generate(engine, num_tokens)
    with torch.autocast(workspace.device, torch.bfloat16):
        gap = float(logprob_gaps(policy, responses).mean())
    duration = seconds(partial(generate, engine, num_tokens))
    report.figures |= {"gap_mean": gap, "ms_per_token": 1000 * duration / num_tokens}
    report.expect(gap < GAP, f"the gap is {gap}, over {GAP} nats")


def head_sums(workspace: Workspace, report: ItemReport) -> None:
    """In the layouts of the head's backward pass and of GVM's norms, against float64."""
    generator = torch.Generator().manual_seed(0)
    for dtype in (torch.bfloat16, torch.float16):
        left, right = torch.randn(2, 512, 512, generator=generator).to(workspace.device, dtype)
        layouts = {"plain": (left, right), "left": (left.T, right), "right": (left, right.T)}
        for name, (one, other) in layouts.items():
            total = torch.ones(520, 520, device=workspace.device)[8:, :512]  # a part of a buffer
            add_product(total, one, other)
            expected = 1 + one.cpu().double() @ other.cpu().double()
            error = float((total.cpu() - expected).norm() / expected.norm())
            report.figures["error"] = max(error, float(report.figures.get("error", 0.0)))
            report.expect(error < MAX_SUM_ERROR, f"{dtype}, {name}: the error is {error:.1e}")
