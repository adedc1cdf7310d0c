"""`tis_cap=auto`: which losses get importance weights, and that none loses them in silence."""

import itertools
from types import SimpleNamespace

import lightning
import pytest
import torch

from rlzoo import GRPO, RolloutDataModule
from rlzoo.algos.base.correction import resolve_auto_cap
from rlzoo.algos.base.needs import ignores
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.learning.losses import LossOutput
from rlzoo.loop.supervised.sft import SFT
from rlzoo.models.checkpoints import run_state
from rlzoo.models.head_dtype import has_float32_head
from rlzoo.models.vocabulary import has_float32_output
from rlzoo.utils.conf_folder import conf_dir
from tests.helpers import warm, zoo
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.toy_runs import varied

# These have no ratio to the old log-probs, or no advantages.
UNCORRECTED = {"raft", "iterative_dpo", "opsd_paper", "sdpo_paper"}
PAPERS = ("gvm/*", "minimalist/*", "open_rs/*", "geometry3k")
SAID = "algo.tis_cap=auto resolved to 2"


def passes_of(algo):
    """What decides the forward passes of a later rollout step."""
    passes = algo.logprob_passes
    return {*passes.read_scores}, passes.old_logprobs(is_first=False)


@zoo.each_kind
def test_auto_corrects_half_precision_without_a_pass(name):
    algo = zoo.build(name, configure=False, updates=2)
    before = passes_of(algo)
    assert resolve_auto_cap(algo, "float32", prefetches=False) is None
    line = resolve_auto_cap(algo, "bfloat16", prefetches=False)
    assert (algo.tis_cap, bool(line)) == ((None, False) if name in UNCORRECTED else (2, True))
    assert passes_of(algo) == before


class Ignoring(GRPO):
    @ignores("tis_cap")
    def policy_loss(self, logprobs, batch):
        return super().policy_loss(logprobs, batch)


def test_only_auto_follows_the_engine():
    dtypes = ("float32", "float16")
    for cap, source, dtype in itertools.product(("auto", None, 3), ("auto", "engine"), dtypes):
        algo = GRPO("tiny", tis_cap=cap, old_logprobs=source)
        resolve_auto_cap(algo, dtype, prefetches=False)
        is_corrected = source == "auto" and dtype == "float16"
        assert algo.tis_cap == (cap if cap != "auto" else 2 if is_corrected else None)
    assert resolve_auto_cap(Ignoring("tiny"), "bfloat16", prefetches=False) is None
    assert "one_step" in resolve_auto_cap(GRPO("tiny"), "float32", prefetches=True)


@pytest.mark.slow
@pytest.mark.sweep("open_rs/exp1")
@pytest.mark.parametrize(
    "recipe",
    [
        str(file.relative_to(conf_dir() / "experiment").with_suffix(""))
        for pattern in PAPERS
        for file in sorted((conf_dir() / "experiment").glob(f"{pattern}.yaml"))
    ],
)
def test_recipe_of_a_paper_has_no_weights(recipe):
    assert compose_config([f"experiment={recipe}"], "train").algo.tis_cap is None


def weighted(batch, values):
    return LossOutput((batch.weights * values).sum(), {})


def through_numpy(logprobs, batch):
    return weighted(batch, -logprobs * torch.from_numpy(batch.advantages.numpy()))


def without_gradient(logprobs, batch):
    with torch.no_grad():
        advantages = batch.advantages.detach().clamp(-5, 5)
    return weighted(batch, -logprobs * advantages)


LOSSES = {  # Each has the hook that it replaces, and whether it leaves the weights out.
    "plain": ("policy_loss", lambda x, batch: weighted(batch, -x * batch.advantages), False),
    "numpy": ("policy_loss", through_numpy, False),
    "no_grad": ("policy_loss", without_gradient, False),
    "rewards": ("policy_loss", lambda x, batch: weighted(batch, -x * batch.rewards), True),
    "total": ("total_loss", lambda x, b: weighted(b, -x["logprobs"] * b.advantages), True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_loss_that_leaves_the_weights_out_is_named(name, caplog):
    hook, loss, is_left_out = LOSSES[name]
    algo = zoo.build("grpo")
    setattr(algo, hook, loss)
    resolve_auto_cap(algo, "bfloat16", prefetches=False)
    zoo.gradient(algo, recorded_rollouts((2,), longest=4))
    assert ("ignored the importance weights" in caplog.text) == is_left_out


@pytest.mark.slow
def test_loss_that_leaves_out_the_weights_of_a_given_cap_is_refused():
    algo = zoo.build("grpo", tis_cap=2.0)
    algo.total_loss = LOSSES["total"][1]
    with pytest.raises(UserError, match="ignored the importance weights"):
        zoo.gradient(algo, recorded_rollouts((2,), longest=4))


@pytest.mark.slow
@pytest.mark.heavy
def test_compiled_loss_is_not_accused(caplog):
    algo = zoo.build("grpo", tis_cap=2)
    algo.policy_loss = torch.compile(algo.policy_loss, backend="eager")
    assert zoo.gradient(algo, recorded_rollouts((4, 4), longest=4)).any()
    assert "importance weights" not in caplog.text


def test_auto_head_is_float32_on_a_gpu_alone():
    for cls, device in itertools.product((GRPO, SFT), ("cpu", "cuda")):
        trainer = SimpleNamespace(strategy=SimpleNamespace(root_device=torch.device(device)))
        for head_dtype, expected in {"auto": device == "cuda", "float32": 1, "model": 0}.items():
            algo = cls("tiny", head_dtype=head_dtype)
            algo.trainer = trainer
            assert has_float32_head(algo) == expected


# --- whole runs in bfloat16 -----------------------------------------------------------------------


class Fixed(GRPO):
    """No setting reaches its parent."""

    def __init__(self, policy):
        super().__init__(policy, updates=1, lr=1e-4)


def recorded_arguments(checkpoint):
    algo = run_state(torch.load(checkpoint, weights_only=True))["record"]["settings"]["algo"]
    return algo["tis_cap"], algo["head_dtype"]


@pytest.mark.slow
@pytest.mark.sweep("grpo")
@pytest.mark.parametrize("algo", ["grpo", f"{__name__}.Fixed"])
def test_run_reports_the_automatic_correction(algo, tmp_path):
    toy = [x for x in warm.TOY if not x.startswith("algo.")]
    options = ("trainer.precision=bf16-mixed", "callbacks.validation=null", "callbacks.export=null")
    output = warm.passed(
        tmp_path, *toy, f"algo={algo}", *options, "limits.max_responses=16", small=False
    )
    assert SAID in output and "bfloat16" in output and "set algo.tis_cap=2" not in output
    assert recorded_arguments(tmp_path / "checkpoints" / "last.ckpt") == ("auto", "auto")


@pytest.mark.slow
def test_trainer_gets_the_cap_and_the_float32_head(tmp_path, monkeypatch):
    on_any_device = "rlzoo.models.head_dtype.wants_float32_head"
    monkeypatch.setattr(on_any_device, lambda head_dtype, on_gpu: head_dtype != "model")
    lines = []
    monkeypatch.setattr("rlzoo.loop.wiring.rank_zero_info", lines.append)
    assert fit(tmp_path, 1) == (2, {True})
    assert len(lines) == 1 and SAID in lines[0]


def fit(folder, num_steps, ckpt_path=None, **arguments):
    algo = GRPO("tiny", updates=1, kl_coef=0.1, **arguments)
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 2, "max_response_tokens": 3}
    data = RolloutDataModule(reward=varied, num_train=4, num_val=1, temperature=2, **sizes)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar"), False)
    trainer = lightning.Trainer(
        accelerator="cpu", precision="bf16-mixed", max_steps=num_steps, limit_val_batches=0, **quiet
    )
    trainer.fit(algo, datamodule=data, ckpt_path=ckpt_path)
    trainer.save_checkpoint(folder / "last.ckpt")
    models = (algo.policy, algo.frozen["ref"], data.engine.model)
    return algo.tis_cap, {has_float32_output(x.get_output_embeddings()) for x in models}
