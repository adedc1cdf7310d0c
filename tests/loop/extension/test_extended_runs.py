"""Whole runs of algorithms with `extend_rollouts`."""

import pytest
import torch

from rlzoo import GRPO, RolloutDataModule
from rlzoo.logs.loggers import read_metrics
from rlzoo.utils.conf_folder import conf_dir
from rlzoo_bench.gpu._gpu_items import extended_steps
from rlzoo_bench.gpu._gpu_workspace import ItemReport, Workspace
from tests.helpers import forked, warm
from tests.lightning_table.programs import make_trainer
from tests.loop.extension import methods, random_calls
from tests.loop.extension.random_calls import assert_counts_agree
from tests.loop.whole_runs import (
    ONLY_TRAINING,
    SHORT_RESPONSES,
    assert_same_results,
    one_layer_model,
    run,
    weights,
)
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.short_runs import SMALL_VLLM, STEP, short_rows

pytestmark = pytest.mark.slow

# Responses in the last step of 4 prompts with 4 responses: those that are added, and given.
METHODS = {
    "SPO": (32, 0),
    "TreeRL": (16, 0),
    "SGRPO": (16, 0),
    "BREAD": (4, 0),
    "PrefixRFT": (4, 4),
    "RISE": (8, 0),
    "CritiqueGRPO": (2, 1),
    "LUFFY": (0, 4),
    "ExGRPO": (3, 1),
    "SvS": (6, 0),
    "AbsoluteZero": (20, 0),
    "VeriFree": (0, 16),
}


@pytest.mark.sweep("SPO", "LUFFY")
@pytest.mark.parametrize("name", METHODS)
def test_published_method_is_a_subclass(name, tmp_path):
    algo = getattr(methods, name)("tiny", lr=1e-4, updates=2)
    steps = 2 if name == "ExGRPO" else 1  # It adds nothing to its first step.
    sizes = {"prompts_per_epoch": 4 * steps, "responses_per_prompt": 4, "responses_per_step": 16}
    data = RolloutDataModule(
        engine="transformers", num_train=16, num_val=2, max_response_tokens=40, **sizes
    )
    with warm.process_kept():
        make_trainer(tmp_path, max_epochs=1, limit_val_batches=0).fit(algo, datamodule=data)
    counts = algo.ledger.counts
    assert (counts["responses/added"], counts["responses/given"]) == METHODS[name]
    assert algo.ledger.responses == 16 * steps + counts["responses/added"] and counts["updates"] > 0


ALGO = f"algo={random_calls.__name__}.RandomCalls"
RANDOM = (
    *(x for x in warm.SMALL if not x.startswith(("reward.", "sampler", "limits"))),
    *(ALGO, "report=false", *ONLY_TRAINING),
    *("lr=1e-4", "limits.max_responses=null"),
)
SAMPLERS = sorted(file.stem for file in (conf_dir() / "sampler").glob("*.yaml"))
LARGER_GROUPS = ("datamodule.responses_per_prompt=16", "datamodule.responses_per_step=64")
SHORT = (*SHORT_RESPONSES, "datamodule.max_response_tokens=6")  # The longest cut prefix has 5.
SHORT_WITH_KL = ("sampler=uniform", "algo.kl_coef=0.1", *SHORT)
ON_TWO_RANKS = ("ddp", "fsdp", "deepspeed_zero1", "deepspeed_zero2", "deepspeed_zero3")
SETUPS = {
    **{name: (f"sampler={name}", *LARGER_GROUPS) for name in SAMPLERS},
    **{name: (f"sampler={name}",) for name in ("neyman", "vip")},  # their largest group is 16
    "gvm": ("sampler=gvm", "sampler.pilots=2", "algo.kl_coef=0.1"),
    "lora": ("sampler=uniform", "+model.lora.r=4", *SHORT),
    "votes": ("sampler=uniform", "reward=majority_vote"),
    "process": ("sampler=uniform", "engine=transformers_process"),
    **{name: (*SHORT_WITH_KL, "trainer.devices=2", f"strategy={name}") for name in ON_TWO_RANKS},
}


@pytest.mark.sweep("lora")
@pytest.mark.parametrize("setup", SETUPS)
def test_random_calls_are_counted_and_resume_exactly(setup, tmp_path):
    options = (*RANDOM, *SETUPS[setup], f"seed={[*SETUPS].index(setup)}", "limits.max_updates=6")
    if setup in ON_TWO_RANKS:
        options += (one_layer_model(tmp_path / "model"),)
    whole = tmp_path / "whole"
    second_step = whole / "checkpoints" / "step_000002.ckpt"
    with forked.forks_for_spawn():
        run(whole, *options, "callbacks.checkpoint.keep_every_n_steps=2")
        run(tmp_path / "resumed", *options, f"ckpt_path={second_step}")
    assert_counts_agree(whole)
    assert_same_results(tmp_path / "resumed", whole)
    if setup in ON_TWO_RANKS:
        alone = [x for x in options if not x.startswith(("trainer.devices", "strategy"))]
        run(tmp_path / "alone", *alone)
        ours, theirs = (read_metrics(x) for x in (whole, tmp_path / "alone"))
        for name in ("tokens", "shaped/reward", "ref_kl", "grad_norm"):
            assert ours[name] == pytest.approx(theirs[name], rel=1e-3, abs=1e-6), name


def test_replay_repeats_the_run_without_the_hook(tmp_path):
    options = (*RANDOM, *SHORT, "limits.max_updates=4", "algo.old_logprobs=trainer")
    run(tmp_path / "first", *options, "sampler=pods", "sampler.group_size=2")
    replay = f"replay={tmp_path / 'first/rollouts'}"
    run(tmp_path / "again", *options, "sampler=uniform", replay)
    assert "mine/own_reward" not in read_metrics(tmp_path / "again")
    both = (weights(tmp_path / name) for name in ("first", "again"))
    torch.testing.assert_close(*both, rtol=0, atol=0)


@pytest.mark.vllm
@pytest.mark.heavy
def test_random_calls_find_vllm_awake_and_the_trainer_on_the_gpu(tmp_path):
    run_on_simulated_gpu(train_with_sleeping_vllm, tmp_path)
    assert_counts_agree(tmp_path)


def train_with_sleeping_vllm(folder):
    engine = (*SMALL_VLLM, "engine.dtype=float32")
    memory = ("offload_trainer=true", "trainer.precision=32-true")
    sizes = ("limits.max_responses=24", "datamodule.temperature=2")
    with short_rows():
        run(folder, *RANDOM, "sampler=uniform", *STEP, "algo.kl_coef=0.1", *engine, *memory, *sizes)


@pytest.mark.heavy
def test_item_of_gpu_check_passes(tmp_path):
    run_on_simulated_gpu(run_item, tmp_path)


def run_item(folder):
    report = ItemReport()
    with short_rows():
        extended_steps(Workspace(folder, gpus=1), report, engine="transformers")
    assert not report.wrong and "gap" in report.figures, report


class OnRankZero(GRPO):
    def extend_rollouts(self, rollouts, generator):
        if self.global_rank == 0:
            generator.generate(rollouts.prompts, 1)
        return rollouts


def test_ranks_with_different_calls_get_an_error(tmp_path):
    options = (*warm.TOY, *ONLY_TRAINING, f"algo={__name__}.OnRankZero")
    options += ("trainer.devices=2", "report=false")
    output = " ".join(run(tmp_path / "run", *options, expected=2).split())
    assert "Rank 0 asks for 4 added responses in extend_rollouts, but rank 1 returns 16" in output


@pytest.mark.parametrize(
    "setting", ["max_staleness=1", "partial_rollout_tokens=8", "pipeline=one_step", "tools="]
)
def test_steps_that_are_not_whole_and_on_policy_are_refused(setting, tmp_path):
    option = setting.replace("tools=", f"environment=tools environment.tools=[{__name__}.double]")
    message = warm.refused(tmp_path, ALGO, *option.split())
    assert "RandomCalls.extend_rollouts" in message and setting in message


def double(number: int) -> int:
    """Doubles a number.

    Args:
        number: any.
    """
    return 2 * number


class SecondPasses(GRPO):
    """Runs the policy once more on each microbatch, and on five tokens in each step."""

    def stored_responses(self, rollouts):
        self.log("mine/step", float(self.rollout_step))
        return []

    @torch.no_grad()
    def shape_rewards(self, rollouts):
        self.policy(torch.ones(1, 5, dtype=torch.long))
        return torch.arange(len(rollouts)).float()

    def auxiliary_loss(self, scores, batch):
        self.policy_scores(batch)


def test_passes_rewards_and_step_of_a_subclass_are_logged(tmp_path):
    run(tmp_path, *warm.TOY, f"algo={__name__}.SecondPasses")
    last = {name: values[-1] for name, values in read_metrics(tmp_path).items()}
    assert last["mine/step"] == 1
    assert last["backward/extra"] == last["backward/training"] == last["forward/extra"] - 10
    assert (last["shaped/reward"], last["shaped/degenerate_groups"]) == (7.5, 0)
