"""The items of `gpu_check`, one function each: what it tries, its figures, what is wrong."""

import gc
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple, cast

import torch
from lightning import Callback, Trainer
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoModelForCausalLM, Qwen2Config

from rlzoo import GRPO, GVM, RolloutDataModule, Uniform
from rlzoo.callbacks import LogprobCheck, WeightSync
from rlzoo.data.rollout_files import write_rollouts
from rlzoo.engines.auto import missing_build_tools
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.diagnosis.sampling import SamplingResult
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.engines.vllm.options import lacks_suffix_package
from rlzoo.errors import UserError
from rlzoo.loop import RolloutLoop
from rlzoo.memory.offload import Offload
from rlzoo.memory.oom_fallbacks import Reductions
from rlzoo.models.allocator import has_expandable_segments
from rlzoo.models.loading import load_config
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.cuda_driver import DRIVER, driver_version, why_no_cuda
from rlzoo_bench.families._vllm_models import save_model
from rlzoo_bench.generation.sampling_bias import QUESTIONS
from rlzoo_bench.gpu._gpu_hook import Alternating
from rlzoo_bench.gpu._gpu_kernels import decoding_attention, head_sums, state_decoding
from rlzoo_bench.gpu._gpu_layouts import layout_speed, offloaded_shards
from rlzoo_bench.gpu._gpu_speed import (
    engine_speed,
    norms,
    replay,
    seconds,
    update_speed,
    write_random_rollouts,
)
from rlzoo_bench.gpu._gpu_watch import Ballast, Coin, TokenGaps, UnevenAgent
from rlzoo_bench.gpu._gpu_workspace import (
    GAP,
    GB,
    ItemReport,
    Pytest,
    Sizes,
    Workspace,
    column,
    memory_lines,
    random_rollouts,
    skewed_lengths,
)

MAX_FRAGMENTED_GB = 1.0  # a quarter of what the forecast leaves beside tensors and engine
MAX_TOKEN_GAP = 0.1  # nats, between engines in bfloat16, each of which tunes its own kernels
VLLM_TESTS = tuple(f"tests/engines/vllm/test_vllm{name}.py" for name in ("_gpu", "", "_models"))
STRATEGY_TESTS = ("tests/strategies/test_on_device.py",)
ON_TWO_GPUS = "(two_ranks or replica)"  # keywords of tests


class Item(NamedTuple):
    what: str
    limit: int  # seconds on one H100 after which it counts as hung: twice what is expected
    fix: str  # where to look if it fails
    check: Callable[[Workspace, ItemReport], None]
    gpus: int = 0  # without which it is left out
    runs_test_program: bool = False  # whether the check calls `run_program`

    @property
    def needs_clone(self) -> bool:
        return self.runs_test_program or isinstance(self.check, Pytest)


# --- 1: the environment -------------------------------------------------------------------------


def environment(workspace: Workspace, report: ItemReport) -> None:
    driver = driver_version(DRIVER)
    report.figures |= {"torch": torch.__version__, "driver": driver or "none"}
    if (reason := why_no_cuda()) is not None:
        (report.left_out if driver is None else report.wrong).append(f"the GPU: {reason}")
    else:
        card = torch.cuda.get_device_properties(0)
        report.figures |= {"device": card.name, "memory_gb": round(card.total_memory / GB, 1)}
        report.expect(torch.cuda.is_bf16_supported(), "the GPU does not compute in bfloat16")
    imports = "import vllm, deepspeed; print(vllm.__version__)"
    done = subprocess.run([sys.executable, "-c", imports], capture_output=True, text=True)
    version = (done.stdout.strip() or done.stderr.strip()).splitlines()[-1:] or ["nothing"]
    report.figures["vllm"] = version[0][:100]
    report.expect(done.returncode == 0, f"vLLM or DeepSpeed cannot be imported: {version[0]}")
    if workspace.cuda:  # a CPU's environment leaves out some that vLLM names
        # A figure, no fault: packages work together that declare otherwise.
        command = [sys.executable, "-m", "pip", "check"]
        checked = subprocess.run(command, capture_output=True, text=True)
        lines = (checked.stdout or checked.stderr).strip().splitlines()
        report.figures["pip_check"] = "; ".join(lines)[:300] or "nothing"
        missing = missing_build_tools()
        report.expect(missing is None, str(missing))
    report.expect(takes_flash(workspace), "attention in training is not computed by a flash kernel")


def takes_flash(workspace: Workspace) -> bool:
    """Whether the attention of a training pass, with grouped heads of 128, has a flash kernel."""
    sizes: Sizes = {"hidden_size": 256, "num_attention_heads": 2, "num_key_value_heads": 1}
    sizes |= {"vocab_size": 512, "intermediate_size": 256, "num_hidden_layers": 1}
    config = Qwen2Config(**sizes)
    policy: Any = AutoModelForCausalLM.from_config(config, attn_implementation="sdpa").to(
        workspace.device
    )
    tokens = torch.arange(64, device=workspace.device)[None]
    try:
        with (
            sdpa_kernel(SDPBackend.FLASH_ATTENTION),
            torch.autocast(workspace.device, torch.bfloat16),
        ):
            policy.model(input_ids=tokens, use_cache=False).last_hidden_state.sum().backward()
    except RuntimeError:
        return False
    return True


# --- 4 and 5: the tiny policy, sampled by vLLM --------------------------------------------------

STEPS = 6
TINY = (
    *("sampler=uniform", "engine=vllm", "callbacks.weight_sync.check=always", "val_every=0"),
    *("datamodule.responses_per_prompt=4", "algo.updates=2"),
)
SHORT_RESPONSES = [  # whose rewards differ, since a step without an update measures no gap
    *("datamodule.max_response_tokens=8", "datamodule.temperature=2"),
    *("data.num_val=2", "reward=rlzoo_bench.families._vllm_runs.byte_sums"),
]


def tiny_options(workspace: Workspace) -> tuple[str, ...]:
    """With a small cache: a share of a GPU would be millions of blocks of this policy."""
    num_responses = workspace.sized(64, 8)
    return (
        *TINY,
        *workspace.sized([], SHORT_RESPONSES),
        f"datamodule.prompts_per_epoch={num_responses // 4}",
        f"datamodule.responses_per_step={num_responses}",
        f"limits.max_responses={STEPS * num_responses}",
        f"engine.kv_cache_gb={1 if workspace.cuda else 0.25}",
    )


def check_gaps(report: ItemReport, rows: list[dict[str, str]]) -> None:
    gaps = column(rows, "logprob_gap/mean")
    report.figures |= {"gap_mean_worst": max(gaps, default=float("nan")), "steps": len(gaps)}
    report.expect(len(gaps) == STEPS, f"the gap was taken in {len(gaps)} of {STEPS} steps")
    report.expect(max(gaps, default=1.0) < GAP, f"the gap is over {GAP} nats: {gaps}")


def tiny_run(workspace: Workspace, report: ItemReport) -> None:
    rows = workspace.run("run", *tiny_options(workspace))
    check_gaps(report, rows)
    asleep = [line["asleep_gb"] for line in memory_lines(workspace.memory("run"))]
    report.figures |= {"asleep_gb_first": asleep[1], "asleep_gb_last": asleep[-1]}
    report.figures["engine_start_s"] = column(rows, "time/engine_start")[0]
    if workspace.cuda:  # from the second step on, since Adam's states come with the first
        # A cache that stays is 1 GB each time; kernels that CUDA loads late are far less.
        report.expect(
            max(asleep[1:]) < asleep[1] + 0.5, f"a sleep gives back less each time: {asleep} GB"
        )
    else:
        report.left_out.append("sleep and CUDA graphs, which need a GPU")


def killed_run(workspace: Workspace, report: ItemReport) -> None:
    options, name = tiny_options(workspace), "run"
    metrics = workspace.folder / name / "metrics.csv"
    process = workspace.start(workspace.command(name, *options), name)
    workspace.kill_when(process, lambda: metrics.exists() and len(rows_of(metrics)) >= 3, name)
    began = time.perf_counter()
    rows = workspace.run(name, *options, "ckpt_path=last")
    report.figures["seconds_from_the_kill"] = time.perf_counter() - began
    check_gaps(report, rows)


def rows_of(metrics: Any) -> list[str]:
    """Lines below the header."""
    return list(metrics.read_text().splitlines()[1:])


# --- 10 and 11: checkpoints, and a whole run ----------------------------------------------------


def checkpoint(workspace: Workspace, report: ItemReport) -> None:
    count = workspace.sized(64, 16)
    file, _ = write_random_rollouts(workspace, count)
    workspace.run("run", *replay(workspace, file, count))
    saved = (workspace.folder / "run" / "checkpoints").resolve() / "last.ckpt"
    report.figures["checkpoint_gb"] = saved.resolve().stat().st_size / GB
    ledger = json.loads((workspace.folder / "run" / "summary.json").read_text())["ledger"]
    report.figures["checkpoint_s"] = ledger["time/checkpointing"]
    many = workspace.sized(8192, 512)
    lengths = skewed_lengths(many, workspace.sized(688, 60), workspace.sized(3072, 200))
    rollouts, tokenizer = random_rollouts(lengths, 8, 150), load_tokenizer(str(workspace.policy))
    written = workspace.folder / "many" / "step_000000.parquet"
    report.figures["rollouts_s"] = seconds(lambda: write_rollouts(written, rollouts, tokenizer))
    report.figures["rollouts_mb"] = written.stat().st_size / 1e6


def small_run(workspace: Workspace, report: ItemReport) -> None:
    tokens = workspace.sized(1024, 16)
    num_prompts = workspace.sized(64, 4)
    cache = () if workspace.cuda else ("engine.kv_cache_gb=0.25",)
    outside = workspace.folder / "conf"
    (outside / "reward").mkdir(parents=True)
    (outside / "reward" / "coin.yaml").write_text("_target_: rlzoo_bench.gpu._gpu_watch.Coin\n")
    rows = workspace.run(
        "run",
        *("sampler=gvm", "model=hf", f"model.path={workspace.policy}", "engine=vllm", *cache),
        *("lr=1e-6", "val_every=0", "callbacks.validation=null", "callbacks.export=null"),
        *("callbacks.checkpoint=null", f"datamodule.prompts_per_epoch={num_prompts}"),
        *("datamodule.responses_per_prompt=8", f"datamodule.responses_per_step={4 * num_prompts}"),
        *("datamodule.max_prompt_tokens=128", f"datamodule.max_response_tokens={tokens}"),
        *("sampler.pilots=4", f"limits.max_responses={16 * num_prompts}"),
        *("reward=coin", f"hydra.searchpath=[file://{outside}]"),  # or there is nothing to learn
    )
    updates = column(rows, "updates")
    report.expect(len(rows) == 4 and updates[-1] == 16, f"{len(rows)} steps, {updates} updates")
    phases: dict[str, float] = {}
    for line in memory_lines(workspace.memory("run")):
        for phase, used in line["phases_gb"].items():
            phases[phase] = max(phases.get(phase, 0.0), used)
    report.figures |= {f"{phase.partition('/')[0]}_gb": used for phase, used in phases.items()}
    for name in ("time/sampling/train", "time/training", "time/weight_sync", "time/planning"):
        report.figures[f"{name.removeprefix('time/')}_s"] = sum(column(rows, name))
    report.figures["engine_start_s"] = sum(column(rows, "time/engine_start"))


# --- 13: Lightning's Trainer --------------------------------------------------------------------


def quiet_trainer(workspace: Workspace, precision: Any = "bf16-mixed", **settings: Any) -> Trainer:
    """A Trainer that writes nothing."""
    return Trainer(
        accelerator=workspace.device,
        devices=1,
        precision=precision,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        default_root_dir=workspace.folder,
        **settings,
    )


def plain_trainer(workspace: Workspace, report: ItemReport) -> None:
    """The engine starts within Lightning's autocast, ends asleep, and starts again."""
    data = RolloutDataModule(
        engine="vllm",
        kv_cache_gb=1 if workspace.cuda else 0.25,
        num_val=workspace.sized(16, 2),
        prompts_per_epoch=workspace.sized(32, 4),
        responses_per_prompt=4,
        responses_per_step=workspace.sized(64, 8),
    )
    algo = GRPO("tiny", lr=0.0, updates=2)
    trainer = quiet_trainer(workspace, max_steps=2)  # within the epoch, so that none is validated
    trainer.fit(algo, datamodule=data)
    gap = float(trainer.callback_metrics["logprob_gap/mean"])
    (metrics,) = trainer.validate(algo, datamodule=data, verbose=False)
    accuracy = metrics["val/avg_at_8"]
    report.figures |= {"gap_mean": gap, "accuracy": accuracy}
    report.expect(gap < GAP, f"the gap is {gap}, over {GAP} nats")
    report.expect(accuracy > 0, "after its second start the engine answers no question correctly")
    if not workspace.cuda:
        report.left_out.append("CUDA's autocast and the shutdown after a sleep, which need a GPU")


# --- 14 to 19: models that fill a GPU ----------------------------------------------------------


def coin_data(engine: str, num_tokens: int, **settings: Any) -> RolloutDataModule:
    """Epochs of two small rollout steps, with rewards that a random policy trains on."""
    return RolloutDataModule(
        engine=engine,
        reward=Coin(),
        num_val=4,
        val_responses=1,
        prompts_per_epoch=8,
        responses_per_prompt=4,
        responses_per_step=16,
        max_response_tokens=num_tokens,
        **settings,
    )


def offloaded_trainer(
    workspace: Workspace, report: ItemReport, engine: str = "vllm", **options: Any
) -> None:
    """Every weight sync comes from host memory and is checked, also those of validations and of
    GVM's pilots. The second epoch is resumed."""
    policy = partial(load_policy, str(workspace.policy), dtype="bfloat16")
    saved = workspace.folder / "checkpoints" / "last.ckpt"
    for epochs, resumed in ((1, None), (2, saved)):
        data = coin_data(engine, workspace.sized(256, 2), offload_trainer=True)
        algo = GRPO(policy, lora={"r": 16}, lr=1e-4, updates=2, **options)
        callbacks = [WeightSync("always"), GVM(pilots=2)]
        trainer = quiet_trainer(workspace, max_epochs=epochs, callbacks=callbacks)
        trainer.fit(algo, datamodule=data, ckpt_path=resumed)
        trainer.save_checkpoint(saved)
    gap = float(trainer.callback_metrics["logprob_gap/mean"])
    phases = algo.ledger.spent()
    report.figures |= {"gap_mean": gap, "updates": algo.ledger.updates}
    report.figures |= {f"{name}_s": phases[name] for name in ("offload", "weight_sync")}
    report.expect(gap < GAP, f"the gap is {gap}, over {GAP} nats")
    report.expect(algo.ledger.updates > 0, "no update was made")
    offload = cast(Offload, cast(RolloutLoop, algo.loop).run.offload)
    is_freed = not offload.warn_once.kinds
    report.expect(is_freed, "the GPU did not get back what was moved to host memory")


class Fragmentation(Callback):
    """The most GB that PyTorch holds beyond its tensors when the engine is about to wake."""

    most_gb = 0.0

    def on_boundary(self, run: Any, algo: Any) -> None:
        torch.cuda.empty_cache()
        segments = torch.cuda.memory_snapshot()
        own = [x for x in segments if x["segment_pool_id"] == (0, 0)]  # the others are vLLM's
        unused = sum(x["total_size"] - x["allocated_size"] for x in own)
        self.most_gb = max(self.most_gb, unused / GB)


def memory_returns(workspace: Workspace, report: ItemReport) -> None:
    """All weights train, and the engine has all the memory that the forecast leaves."""
    watch = Fragmentation()
    algo = GRPO(str(workspace.policy), lr=1e-6, updates=1)
    trainer = quiet_trainer(workspace, max_epochs=1, callbacks=[watch])
    trainer.fit(algo, datamodule=coin_data("vllm", workspace.sized(2048, 2), offload_trainer=False))
    report.figures["fragmented_gb"] = watch.most_gb
    report.expect(has_expandable_segments(), "expandable segments are off")
    report.expect(watch.most_gb < MAX_FRAGMENTED_GB, "the memory of an update does not return")


PRECISIONS: dict[str, tuple[Any, str, str]] = {  # of weights, Trainer, and products of float32
    "float32": ("float32", "32-true", "highest"),
    "tf32": ("float32", "32-true", "high"),
    "bf16_mixed": ("float32", "bf16-mixed", "highest"),
    "bfloat16": ("bfloat16", "bf16-mixed", "highest"),
}


def precisions(workspace: Workspace, report: ItemReport) -> None:
    """The checks at the start accept the rounding of the GPU's own kernels."""
    for name, (dtype, precision, products) in PRECISIONS.items():
        torch.set_float32_matmul_precision(products)
        policy = partial(load_policy, str(workspace.policy), dtype=dtype)
        algo = GRPO(policy, lora={"r": 16}, lr=1e-4, updates=1)
        trainer = quiet_trainer(workspace, precision, max_steps=1, limit_val_batches=0)
        gc.collect()  # the models of the precision before
        trainer.fit(algo, datamodule=coin_data("transformers", workspace.sized(256, 2)))
        report.figures[f"{name}_training_s"] = algo.ledger.spent()["training"]
        report.figures[f"{name}_gap"] = float(trainer.callback_metrics["logprob_gap/mean"])
        report.expect(not algo.logprob_passes.pads, f"sequences are not packed in {name}")


def occupied_gpu(workspace: Workspace, report: ItemReport) -> None:
    """A run gets 0.7 of the memory that it takes on a free GPU: from its start, so that the
    rehearsal steps down, and only after the rehearsal, so that an update is repeated."""

    def fit(ballast: Ballast) -> tuple[Reductions, int]:
        gc.collect()  # the models of the run before
        policy = partial(load_policy, str(workspace.policy), gradient_checkpointing="auto")
        algo = GRPO(policy, lora={"r": 16}, lr=1e-4, updates=1, kl_coef=0.01)
        trainer = quiet_trainer(workspace, max_steps=1, limit_val_batches=0, callbacks=[ballast])
        trainer.fit(algo, datamodule=coin_data("transformers", workspace.sized(512, 24)))
        report.expect(algo.ledger.updates == 1, "no update was made")
        return cast(RolloutLoop, algo.loop).memory.reductions, algo.ledger.counts["out_of_memory"]

    free = Ballast()
    fit(free)
    run_bytes = 0.7 * free.peak_bytes
    del free  # which refers to its algorithm
    for name, is_late in {"rehearsal": False, "update": True}.items():
        reductions, repetitions = fit(Ballast(run_bytes, is_late))
        report.figures[name] = str(reductions)
        report.expect(reductions != Reductions(), f"the {name} reduced nothing")
        report.expect(bool(repetitions) == is_late, f"{repetitions} passes were repeated ({name})")


# --- 24 to 26: speculative decoding, and model families -----------------------------------------

REASONING_MODEL = "deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B"  # a random one would accept no draft
DECODINGS: dict[str, dict[str, Any]] = {  # engine.options
    "plain": {},
    "ngram": {"spec_method": "ngram", "spec_tokens": 4},
    "ngram_gpu": {"spec_method": "ngram_gpu", "spec_tokens": 4},
    "suffix": {"spec_method": "suffix", "spec_tokens": 8},
}
FAMILIES = (  # with experts, with recurrent states, on transformers' own classes, with images
    *("qwen3", "gemma3_text", "mixtral", "gpt_oss", "lfm2", "olmo3", "smollm3"),
    *("qwen3_vl+images", "gemma3+images"),
)


def speculative_decoding(workspace: Workspace, report: ItemReport) -> None:
    """The first rollout step of each decoding tests its tokens, and the second is timed."""
    model = workspace.sized(REASONING_MODEL, "tiny")
    try:
        load_config(model)
    except UserError as error:
        report.left_out.append(f"it needs a pretrained model: {error}")
        return
    speeds = {}
    for name, options in DECODINGS.items():
        if name == "suffix" and lacks_suffix_package():
            report.left_out.append("suffix, which needs the package arctic-inference")
            continue
        gc.collect()  # the models of the run before
        speeds[name], result = measure_decoding(workspace, model, options)
        report.figures[f"{name}_tokens_per_s"] = speeds[name]
        report.figures[f"{name}_over_plain"] = speeds[name] / speeds["plain"]
        report.figures[f"{name}_deviation"] = result.deviation
        report.figures[f"{name}_evidence"] = result.evidence


def measure_decoding(
    workspace: Workspace, model: str, options: dict[str, Any]
) -> tuple[float, SamplingResult]:
    """Generated tokens a second, and the result of their test; a UserError if they fail it."""
    num_prompts = workspace.sized(32, 1)
    settings: dict[str, Any] = {f"engine.options.{name}": x for name, x in options.items()}
    data = RolloutDataModule(
        QUESTIONS,
        engine="vllm",
        reward=Coin(),
        prompts_per_epoch=2 * num_prompts,
        responses_per_step=8 * num_prompts,
        max_response_tokens=workspace.sized(2048, 8),
        **settings,
    )
    algo = GRPO(partial(load_policy, model, dtype="bfloat16"), lora={"r": 16}, lr=1e-6, updates=1)
    check = LogprobCheck()
    trainer = quiet_trainer(workspace, max_epochs=1, limit_val_batches=0, callbacks=[check])
    trainer.fit(algo, datamodule=data)
    rollouts = cast(RolloutLoop, algo.loop).run.rollouts
    assert rollouts is not None and check.sampling_result is not None, "a step has been made"
    return int(rollouts.lengths.sum()) / rollouts.sampling_seconds, check.sampling_result


def families(workspace: Workspace, report: ItemReport) -> None:
    """`rlzoo bench vllm_families` prints a line "FAMILY: RESULT" for each."""
    names = workspace.sized(list(FAMILIES), ["qwen3", "qwen3_vl+images"])
    command = [sys.executable, "-m", "rlzoo", "bench", "vllm_families", *names]
    process = workspace.start([*command, "--keep", str(workspace.folder / "runs")], "families")
    process.wait()
    for line in (workspace.folder / "families.txt").read_text().splitlines():
        name, _, result = line.partition(": ")
        if name in FAMILIES:
            report.figures[name] = result
    workspace.finish(process, "families")


def small_hybrid_cache(workspace: Workspace, report: ItemReport) -> None:
    """With CUDA graphs, vLLM needs a block for the recurrent state of each response of a batch."""
    num_blocks, num_responses, num_tokens = workspace.sized((40, 100, 8), (6, 8, 2))
    path = save_model("falcon_h1", workspace.folder / "policy")
    engine = VLLMEngine(
        path,
        [0],
        max_prompt_tokens=8,
        max_response_tokens=8,
        kv_cache_gb=0.25,
        options={"num_gpu_blocks_override": num_blocks},
        log_file=workspace.folder / "vllm.log",
    )
    with closing(engine):
        engine.wake()
        engine.load_weights(load_policy(path).named_parameters(), 0)
        request = Request((5, 6), tuple(range(num_responses)))
        engine.generate([request], SamplingParams(1.0, num_tokens), 0)
    report.figures["max_num_seqs"] = engine.max_num_seqs
    report.expect(engine.max_num_seqs == num_blocks, f"it should follow the {num_blocks} blocks")


# --- 27: asynchronous training ------------------------------------------------------------------


def stale_steps(workspace: Workspace, report: ItemReport) -> None:
    """vLLM sleeps and wakes while calls of later steps are cut, beside the trainer and without it.
    Every sync is checked, and the rate is so low that old tokens have the trainer's log-probs too.
    """
    num_tokens = workspace.sized(384, 12)
    cache = {"kv_cache_gb": workspace.sized(1, 0.25)}
    for offloads in (False, True) if workspace.cuda else (False,):
        name = "offloaded" if offloads else "resident"
        gc.collect()  # the models of the run before
        agent = UnevenAgent(num_tokens, episodes_per_step=16)
        data = coin_data(
            "vllm", num_tokens, agent=agent, max_staleness=2, offload_trainer=offloads, **cache
        )
        algo = GRPO(str(workspace.policy), lora={"r": 16}, lr=1e-6, updates=2)
        watch = TokenGaps()
        callbacks = [WeightSync("always"), Uniform(), watch]
        trainer = quiet_trainer(workspace, max_epochs=3, limit_val_batches=0, callbacks=callbacks)
        trainer.fit(algo, datamodule=data)
        rereads = algo.ledger.counts["reread_tokens"]
        report.figures |= {f"{name}_gap": max(watch.gaps), f"{name}_reread_tokens": rereads}
        report.expect(max(watch.gaps) < GAP, f"the gap is over {GAP} nats ({name}): {watch.gaps}")
        report.expect(rereads > 0, f"no call went on after an update ({name})")
        report.expect(algo.ledger.updates == 12, f"{algo.ledger.updates} of 12 updates ({name})")
    if not workspace.cuda:
        report.left_out.append("sleep and offload_trainer, which need a GPU")


def extended_steps(workspace: Workspace, report: ItemReport, engine: str = "vllm") -> None:
    """Trainer and engine take turns on the GPU within `extend_rollouts`."""
    cache = {"kv_cache_gb": 0.25} if engine == "vllm" else {}
    data = coin_data(engine, 8, offload_trainer=workspace.cuda, **cache)
    algo = Alternating("tiny", lr=1e-4, kl_coef=0.01, updates=1)
    trainer = quiet_trainer(workspace, max_epochs=1, limit_val_batches=0, callbacks=[Uniform()])
    trainer.fit(algo, datamodule=data)
    report.figures["gap"] = algo.gap
    report.expect(algo.gap < GAP, f"the gap is over {GAP} nats: {algo.gap}")
    report.expect(algo.ledger.responses == 40, f"{algo.ledger.responses} of 40 responses")


# --- 29 to 31: the start, the sleep and the end of engines --------------------------------------


def run_program(workspace: Workspace, report: ItemReport, name: str, *arguments: object) -> None:
    """Runs a program of the tests, which asserts its own results and simulates nothing."""
    module = "tests.simulated_gpu.vllm_programs"
    command = [sys.executable, "-m", module, name, *map(str, (workspace.folder, *arguments))]
    workspace.finish(workspace.start(command, name), name)
    report.figures["passed"] = name


def successive_engines(workspace: Workspace, report: ItemReport) -> None:
    """The tiny policy would not do: the kernels that CUDA loads take more memory than it does."""
    run_program(workspace, report, "engines_in_turn", 4, workspace.policy, MAX_TOKEN_GAP)
    run_program(workspace, report, "engine_after_failures")


def second_gpu(workspace: Workspace, report: ItemReport) -> None:
    run_program(workspace, report, "fit_and_validate", "auto", 1)


def alibi(workspace: Workspace, report: ItemReport) -> None:
    run_program(workspace, report, "sleep_with_alibi")


ITEMS = {
    1: Item(
        "driver, torch, vLLM, flash attention",
        180,
        "Update the driver, or make .venv anew: make venv REQUIREMENTS=requirements/cuda.txt.",
        environment,
    ),
    2: Item(
        "log-probs, gradients, GVM's norms and fused layers in bfloat16; the float32 head",
        180,
        "Train with trainer.precision=32-true meanwhile, and report the figures.",
        Pytest(
            (
                "tests/models/test_half_precision.py",
                "tests/models/test_float32_head.py",
                "tests/models/test_packed.py",
                "tests/models/test_packed_recurrence.py",
            ),
            "{device}",
        ),
    ),
    3: Item(
        "vLLM alone: sleep levels, CUDA graphs, seeds, log-probs after every sync",
        600,
        "Take engine=transformers, or engine.sleep_level=0 and engine.enforce_eager=true, whichever"
        " of the tests fail.",
        Pytest(VLLM_TESTS, f"not {ON_TWO_GPUS}", "sleep, CUDA graphs and the second model runner"),
    ),
    4: Item(
        "six steps of the tiny policy, weights compared at every sync",
        300,
        "Take engine.sleep_level=0 or engine.enforce_eager=true, whichever closes the gap.",
        tiny_run,
    ),
    5: Item(
        "the same, killed after three steps and resumed",
        480,
        "If there is too little free memory at the second start, lower engine.gpu_memory_share.",
        killed_run,
    ),
    6: Item(
        "vLLM drawing from 1.5B: start, sync, tokens a second",
        600,
        "Look at vllm.log; lower engine.gpu_memory_share or engine.max_num_seqs.",
        engine_speed,
    ),
    7: Item(
        "an update of 1.5B on 512 recorded rollouts: tokens a second, peak memory",
        900,
        "Lower the tokens of a microbatch, or keep to the way that passes.",
        update_speed,
    ),
    8: Item(
        "GVM's norms of 64 pilots of 1.5B",
        180,
        "Lower algo.tokens_per_microbatch; sampler=uniform plans without them.",
        norms,
    ),
    9: Item(
        "DeepSpeed ZeRO-2, ZeRO-3 and FSDP over the GPU's own exchange: update, checkpoint, export",
        360,
        "Take the strategy that passes; strategy=ddp needs none of them.",
        Pytest(STRATEGY_TESTS, "{device} and one_rank"),
    ),
    10: Item(
        "a checkpoint of 1.5B, a file of 8,192 rollouts",
        400,
        "Look for room and speed of the disk; raise the checkpoints' interval.",
        checkpoint,
    ),
    11: Item(
        "a whole run of 1.5B with GVM, two epochs: memory by phase",
        400,
        "Lower engine.gpu_memory_share, or set offload_trainer=true.",
        small_run,
    ),
    12: Item(
        "two ranks: DDP, one engine over both, own servers, weights by nccl, 1 GB of objects",
        600,
        "Train on one GPU meanwhile, and report which test failed.",
        Pytest((*VLLM_TESTS, *STRATEGY_TESTS), f"{ON_TWO_GPUS} and not cpu"),
        gpus=2,
    ),
    13: Item(
        "Lightning's Trainer in bf16-mixed with vLLM: fit, then validate",
        400,
        "Take engine.sleep_level=0, or validate in a process of its own.",
        plain_trainer,
    ),
    14: Item(
        "LoRA and GVM on 1.5B, in host memory while vLLM generates, and a resume",
        900,
        "Set offload_trainer=false, and take a model that fits beside its engine.",
        offloaded_trainer,
        gpus=1,
    ),
    15: Item(
        "FSDP loads policy, critic and reference: bytes on each of two GPUs",
        180,
        "Take strategy=deepspeed_zero3 for a model that is larger than a GPU.",
        Pytest(STRATEGY_TESTS, "only_shards"),
        gpus=2,
    ),
    16: Item(
        "all weights of 1.5B: the memory of an update returns, and vLLM wakes",
        600,
        "Leave expandable_segments out of PYTORCH_CUDA_ALLOC_CONF; lower engine.gpu_memory_share.",
        memory_returns,
        gpus=1,
    ),
    17: Item(
        "LoRA on 1.5B in float32, TF32, bf16-mixed and bfloat16: checks at the start, seconds",
        600,
        "Take a precision that passes, and report the message.",
        precisions,
        gpus=1,
    ),
    18: Item(
        "QLoRA on 1.5B with engine=vllm, otherwise as item 14",
        900,
        "Train without model.quantization meanwhile, and report the message.",
        partial(offloaded_trainer, engine="vllm", quantization="nf4"),
        gpus=1,
    ),
    19: Item(
        "QLoRA on 1.5B with engine=transformers, otherwise as item 14",
        900,
        "Train without model.quantization meanwhile, and report the message.",
        partial(offloaded_trainer, engine="transformers", quantization="nf4"),
        gpus=1,
    ),
    20: Item(
        "engine=transformers on 1.5B: no attention of cuDNN, milliseconds a token",
        180,
        "Take engine=vllm meanwhile, and report the figures.",
        decoding_attention,
        gpus=1,
    ),
    21: Item(
        "engine=transformers on a small Qwen3.5: its cache, with the kernels that are installed",
        300,
        "Uninstall the kernels that the line names, or take engine=vllm.",
        state_decoding,
    ),
    22: Item(
        "the head adds products of half precision in float32",
        60,
        "Train with trainer.precision=32-true meanwhile, and report the figures.",
        head_sums,
        gpus=1,
    ),
    23: Item(
        "LoRA on 1.5B with 0.7 of its memory: the rehearsal, and an update that is repeated",
        600,
        "Set algo.tokens_per_microbatch and model.gradient_checkpointing, and report the message.",
        occupied_gpu,
        gpus=1,
    ),
    24: Item(
        "speculative decoding beside plain decoding: the test of sampled tokens, tokens a second",
        2000,
        "Leave speculative decoding out of engine.options, and report the message.",
        speculative_decoding,
        gpus=1,
    ),
    25: Item(
        "small models of nine families in vLLM: two syncs, in full and with LoRA",
        1800,
        "Take engine=transformers for the families that the line names, and report it.",
        families,
        gpus=1,
    ),
    26: Item(
        "a small Falcon-H1 with CUDA graphs: max_num_seqs follows a small cache",
        400,
        "Set engine.max_num_seqs to the blocks that vLLM names, or engine.enforce_eager=true.",
        small_hybrid_cache,
        gpus=1,
    ),
    27: Item(
        "max_staleness on 1.5B: vLLM sleeps between the parts of a call, also with offload_trainer",
        600,
        "Take engine=vllm_server or max_staleness=0 meanwhile, and report the figures.",
        stale_steps,
    ),
    28: Item(
        "extend_rollouts with offload_trainer: self.logprobs and reset_reference between two calls",
        300,
        "Call both in add_scores meanwhile, and report the figures.",
        extended_steps,
    ),
    29: Item(
        "four engines of 1.5B follow each other in one process, and give their memory back",
        900,
        "Give each training and each validation a process of its own, and report the message.",
        successive_engines,
        gpus=1,
        runs_test_program=True,
    ),
    30: Item(
        "Trainer(devices=[1]): vLLM runs on that GPU, in fit and in validate",
        400,
        "Choose the GPU with CUDA_VISIBLE_DEVICES meanwhile, and report the message.",
        second_gpu,
        gpus=2,
        runs_test_program=True,
    ),
    31: Item(
        "a small Bloom keeps its ALiBi slopes when vLLM sleeps",
        240,
        "Take engine.sleep_level=0 for models with ALiBi, and report the message.",
        alibi,
        gpus=1,
        runs_test_program=True,
    ),
    32: Item(
        "1.5B on all GPUs: the layout of auto and the runner-up, measured and estimated seconds",
        1200,
        "Set strategy and engine.tensor_parallel to a layout that passes, and report the message.",
        layout_speed,
        gpus=2,
    ),
    33: Item(
        "1.5B on all GPUs with FSDP, ZeRO-2 and ZeRO-3: the optimizer moves to host memory",
        1200,
        "Set offload_trainer=false meanwhile, and report the message.",
        offloaded_shards,
        gpus=2,
    ),
}
