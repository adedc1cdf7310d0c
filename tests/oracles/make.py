"""Runs public functions of verl, TRL, OpenRLHF and Trinity-RFT and stores what they return.

`make oracles` runs it once per peer, each in an environment of its own under build/oracles, and
first for the inputs, which every peer gets alike. The arrays of data/PEER.npz are named
function/batch/options/quantity; its `header` is JSON with versions, and with the defaults
that a translation assumes. Tests need only these files.
"""

import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

import numpy as np
import torch
from torch import Tensor

DATA = Path(__file__).with_name("data")
SEED = 20251121
GROUP_SIZES = (4, 1, 3, 2, 3)  # uneven, with a singleton; the last group's rewards are all equal
WIDTH = 12  # tokens, padded
MAX_LENGTH = 20  # limit of a response, more than any has: Dr. GRPO's fixed divisor
CLIP_LOW, CLIP_HIGH = 0.2, 0.28
DUAL_CLIPS = {"dual_clip_3": 3.0, "no_dual_clip": None}
NO_DUAL_CLIP = 1e12  # verl cannot switch its dual clip off; no ratio here comes near this
IS_CAP = 2.0
IS_RANGES = {"token": (0.5, 2.0), "seq": (0.8, 1.25)}  # of masked importance sampling
CHANGE = 0.05  # of a token's probability, in DPPO
REWARD_WEIGHTS = (1.0, 0.25)
TOP_K = 5
VALUE_CLIP = 0.3
GAE = {"undiscounted": (1.0, 1.0), "discounted": (0.97, 0.9)}  # gamma, lambda
BETAS = {"beta_0.1": 0.1, "beta_0.5": 0.5}
OVERLONG = {"buffer_8": (20, 8), "buffer_5": (20, 5)}  # max_length, buffer
GIGPO = {"scaled": (0.95, 1.0, "std"), "unscaled": (0.8, 0.5, "none")}  # gamma, omega, norm

Arrays = dict[str, Tensor]


# --- inputs ---------------------------------------------------------------------------------


def make_inputs() -> Arrays:
    """Seeded float64 tensors; what stands off the mask is noise, so that a leak shows."""
    generator = torch.Generator().manual_seed(SEED)

    def normal(*shape: int) -> Tensor:
        return torch.randn(*shape, generator=generator, dtype=torch.float64)

    rows = sum(GROUP_SIZES)
    lengths = torch.randint(2, WIDTH + 1, (rows,), generator=generator)
    lengths[0], lengths[1] = 1, WIDTH
    mask = torch.arange(WIDTH) < lengths[:, None]
    group_ids = torch.arange(len(GROUP_SIZES)).repeat_interleave(torch.tensor(GROUP_SIZES))
    rewards = normal(rows)
    rewards[:4] = torch.tensor([1.0, 0.0, 0.0, 1.0])  # verdicts
    rewards[-3:] = 0.3
    order = torch.randperm(rows, generator=generator)  # groups must not need to be contiguous
    old = normal(rows, WIDTH) * 0.8 - 2
    advantages = normal(rows)
    advantages[5] = 0.0
    values = normal(rows, WIDTH)
    token_rewards = torch.zeros(rows, WIDTH, dtype=torch.float64)
    token_rewards[torch.arange(rows), lengths - 1] = rewards[order]
    return {
        "mask": mask,
        "group_ids": group_ids[order],
        "rewards": rewards[order],
        "advantages": advantages,
        "token_advantages": normal(rows, WIDTH),
        "old_logprobs": old,
        "logprobs/ordinary": old + 0.3 * normal(rows, WIDTH),
        "logprobs/wild": old + (8 * normal(rows, WIDTH)).clamp(-19, 19),
        "logprobs/beyond": old + 16 * normal(rows, WIDTH),  # some log-ratios over 20 nats
        "ref_logprobs/ordinary": old + 0.5 * normal(rows, WIDTH),
        "ref_logprobs/wild": old + (5 * normal(rows, WIDTH)).clamp(-9.5, 9.5),
        "sampler_logprobs/ordinary": old + 0.5 * normal(rows, WIDTH),
        "sampler_logprobs/beyond": old + 16 * normal(rows, WIDTH),
        "token_rewards": token_rewards,
        "token_penalties": 0.1 * normal(rows, WIDTH) * mask,
        "old_values": values,
        "values": values + 0.4 * normal(rows, WIDTH),
        "returns": normal(rows, WIDTH),
        "chosen_logprobs": 4 * normal(9) - torch.tensor([30.0] * 7 + [500.0, 0.0]),
        "rejected_logprobs": 4 * normal(9) - torch.tensor([30.0] * 7 + [0.0, 500.0]),
        "ref_chosen_logprobs": 4 * normal(9) - 30,
        "ref_rejected_logprobs": 4 * normal(9) - 30,
        "response_lengths": torch.arange(0, 27),
        "reward_parts": torch.stack([(normal(rows) > 0).double(), 5 * normal(rows)]),
        "student_logits": 2 * normal(6, 20),
        "teacher_logits": 2 * normal(6, 20),
        "sampled_tokens": torch.randint(0, 20, (6,), generator=generator),
        "turn_states": torch.randint(-1, 4, (rows, WIDTH), generator=generator),  # -1: none
        "turn_rewards": normal(rows, WIDTH),
    }


def with_gradient(function: Callable[[Tensor], Tensor], at: Tensor) -> Arrays:
    """The function's value, and the gradient of its sum."""
    leaf = at.detach().clone().requires_grad_()
    value = function(leaf)
    (gradient,) = torch.autograd.grad(value.sum(), leaf)
    return {"value": value.detach(), "gradient": gradient}


def cases(*names: str) -> Iterator[tuple[str, float | None, str]]:
    """(batch, dual clip, prefix of the array names) for batches of log-ratios."""
    for batch in names:
        for label, dual_clip in DUAL_CLIPS.items():
            yield batch, dual_clip, f"{batch}/{label}"


# --- verl -----------------------------------------------------------------------------------


def verl(x: Arrays) -> Arrays:
    import verl.trainer.ppo.core_algos as algos

    return {
        **verl_policy_losses(algos, x),
        **verl_advantages(algos, x),
        **verl_dppo(algos, x),
        **verl_gdpo(algos, x),
        **verl_critic(algos, x),
        **verl_divergences(algos, x),
        **verl_importance_weights(x),
    }


def verl_config(dual_clip: float | None = None, **options: object) -> object:
    from verl.workers.config import ActorConfig

    return ActorConfig(
        strategy="fsdp",
        rollout_n=1,
        ppo_micro_batch_size_per_gpu=1,
        clip_ratio_low=CLIP_LOW,
        clip_ratio_high=CLIP_HIGH,
        clip_ratio_c=dual_clip or NO_DUAL_CLIP,
        **options,
    )


VERL_MODES = {
    "token_mean": "token-mean",
    "seq_mean_token_mean": "seq-mean-token-mean",
    "seq_mean_token_sum": "seq-mean-token-sum",
    "fixed_length": "seq-mean-token-sum-norm",
}


def verl_policy_losses(algos: ModuleType, x: Arrays) -> Arrays:
    mask, old = x["mask"].double(), x["old_logprobs"]
    per_rollout = x["advantages"][:, None] * torch.ones_like(mask)
    out: Arrays = {}

    def store(name: str, function: Callable, mode: str, batch: str, adv: Tensor, c=None) -> None:
        scale = {"global_batch_info": {"loss_scale_factor": MAX_LENGTH}}
        config = verl_config(c, **(scale if mode == "fixed_length" else {}))
        result = with_gradient(
            lambda lp: function(old, lp, adv, mask, VERL_MODES[mode], config)[0],
            x[f"logprobs/{batch}"],
        )
        out.update({f"{name}/{key}": value for key, value in result.items()})

    for mode in VERL_MODES:
        for batch, dual_clip, label in cases("ordinary", "wild", "beyond"):
            vanilla = algos.compute_policy_loss_vanilla
            store(f"clip/{label}/{mode}", vanilla, mode, batch, x["token_advantages"], dual_clip)
        for batch in ("ordinary", "wild"):  # GSPO's mean is held at other bounds beyond 10 nats
            store(f"gspo/{batch}/{mode}", algos.compute_policy_loss_gspo, mode, batch, per_rollout)
        for batch in ("ordinary", "wild", "beyond"):
            cispo, token_level = algos.compute_policy_loss_cispo, x["token_advantages"]
            store(f"cispo/{batch}/{mode}", cispo, mode, batch, token_level)
        if mode == "seq_mean_token_mean":  # SAPO's only one in verl
            sapo = algos.compute_policy_loss_sapo
            store(f"sapo/{mode}", sapo, mode, "ordinary", x["token_advantages"])
        reinforce = algos.compute_policy_loss_reinforce
        store(f"reinforce/{mode}", reinforce, mode, "ordinary", x["token_advantages"])
    return out


def verl_dppo(algos: ModuleType, x: Arrays) -> Arrays:
    config = verl_config()
    object.__setattr__(config, "clip_ratio_low", CHANGE)
    object.__setattr__(config, "clip_ratio_high", CHANGE)
    mask, advantages = x["mask"].double(), x["token_advantages"]
    result = with_gradient(
        lambda lp: algos.compute_policy_loss_dppo_tv(
            x["old_logprobs"], lp, advantages, mask, "token-mean", config
        )[0],
        x["logprobs/ordinary"],
    )
    return {"dppo/gradient": result["gradient"]}  # its value has log pi in place of the ratio


def verl_gdpo(algos: ModuleType, x: Arrays) -> Arrays:
    """GDPO's advantages of the groups that are no singletons, each response with one token."""
    groups = x["group_ids"]
    rows = (groups[:, None] == groups).sum(-1) > 1
    ones = torch.ones(int(rows.sum()), 1)
    parts = dict(zip("ab", x["reward_parts"][:, rows].numpy(), strict=True))
    return {
        "gdpo/advantages": algos.compute_gdpo_outcome_advantage(
            ones,
            ones,
            groups[rows].numpy().astype(object),
            config={"gdpo_reward_keys": [*parts], "gdpo_reward_weights": REWARD_WEIGHTS},
            non_tensor_batch=parts,
            batch={"prompts": ones, "attention_mask": torch.ones(len(ones), 2).long()},
        )[0][:, 0]
    }


def verl_advantages(algos: ModuleType, x: Arrays) -> Arrays:
    mask, rewards = x["mask"].double(), x["token_rewards"]
    index = x["group_ids"].numpy().astype(object)
    first = slice(0, 1)  # outcome advantages are the same on every token

    def grpo(**options: object) -> Tensor:
        return algos.compute_grpo_outcome_advantage(rewards, mask, index, **options)[0]

    return {
        "grpo/advantages": grpo()[:, first],
        "grpo_unscaled/advantages": grpo(norm_adv_by_std_in_grpo=False)[:, first],
        "rloo/advantages": algos.compute_rloo_outcome_advantage(rewards, mask, index)[0][:, first],
        "rloo_vectorized/advantages": algos.compute_rloo_vectorized_outcome_advantage(
            rewards, mask, x["group_ids"].numpy()
        )[0][:, first],
        "reinforce_pp_baseline/advantages": (
            algos.compute_reinforce_plus_plus_baseline_outcome_advantage(rewards, mask, index)[0]
        )[:, first],
    }


def verl_critic(algos: ModuleType, x: Arrays) -> Arrays:
    mask, out = x["mask"].double(), {}
    rewards = x["token_rewards"] - x["token_penalties"]
    for label, (gamma, lam) in GAE.items():
        advantages, returns = algos.compute_gae_advantage_return(
            rewards, x["old_values"], mask, gamma, lam
        )
        out[f"gae/{label}/advantages"], out[f"gae/{label}/returns"] = advantages, returns
    result = with_gradient(
        lambda v: algos.compute_value_loss(v, x["returns"], x["old_values"], mask, VALUE_CLIP)[0],
        x["values"],
    )
    return out | {f"value_loss/clipped/{key}": value for key, value in result.items()}


def verl_divergences(algos: ModuleType, x: Arrays) -> Arrays:
    return divergences(x, lambda lp, ref, kind: algos.kl_penalty(lp, ref, kind))


def verl_importance_weights(x: Arrays) -> Arrays:
    from verl.trainer.ppo.rollout_corr_helper import compute_rollout_correction_weights

    out = {}
    for batch in ("ordinary", "beyond"):
        log_ratio = x["old_logprobs"] - x[f"sampler_logprobs/{batch}"]
        out[f"tis/{batch}/weights"], _ = compute_rollout_correction_weights(
            log_ratio, x["mask"].double(), "token", IS_CAP
        )
    return out


def divergences(x: Arrays, estimate: Callable[[Tensor, Tensor, str], Tensor]) -> Arrays:
    out = {}
    for batch in ("ordinary", "wild"):
        reference = x[f"ref_logprobs/{batch}"]
        for kind in ("k1", "k2", "k3"):
            result = with_gradient(
                lambda lp, ref=reference, kind=kind: estimate(lp, ref, kind), x["old_logprobs"]
            )
            out.update({f"kl/{batch}/{kind}/{key}": value for key, value in result.items()})
    return out


# --- TRL ------------------------------------------------------------------------------------


def trl(x: Arrays) -> Arrays:
    out: Arrays = {}
    for batch, dual_clip, label in cases("ordinary", "wild"):  # TRL does not clamp log-ratios
        for loss_type in ("dapo", "bnpo", "grpo", "dr_grpo", "luspo"):
            result = trl_loss(x, f"logprobs/{batch}", loss_type=loss_type, delta=dual_clip)
            out.update({f"clip/{label}/{loss_type}/{key}": v for key, v in result.items()})
    for batch in ("ordinary", "wild"):
        result = trl_loss(x, f"logprobs/{batch}", importance_sampling_level="sequence")
        out.update({f"gspo/{batch}/grpo/{key}": v for key, v in result.items()})
        result = trl_loss(x, f"logprobs/{batch}", loss_type="cispo", epsilon_high=1 + CLIP_HIGH)
        out.update({f"cispo/{batch}/{key}": v for key, v in result.items()})
        for estimator, has_ratio in (("k3", False), ("k3_ratio", True)):
            result = trl_loss(
                x,
                "logprobs/ordinary",
                "dapo",
                beta=1.0,
                advantage=0.0,
                ref=x[f"ref_logprobs/{batch}"],
                use_bias_correction_kl=has_ratio,
            )
            out.update({f"kl/{batch}/{estimator}/{key}": v for key, v in result.items()})
    out.update({f"sapo/{key}": v for key, v in trl_loss(x, "logprobs/ordinary", "sapo").items()})
    return out | trl_overlong(x) | trl_distillation(x) | trl_runs()


def trl_runs() -> Arrays:
    """The gradient of each update that `GRPOTrainer` makes in the runs of small_run.py."""
    import small_run
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import GRPOConfig, GRPOTrainer

    class FixedResponses(GRPOTrainer):
        def _generate_single_turn(self, prompt_ids, images, num_generations):
            prompts = enumerate(prompt_ids)
            return [small_run.response(ids, i % num_generations) for i, ids in prompts], None, None

    class Gradients(TrainerCallback):
        def __init__(self) -> None:
            self.updates: list[Tensor] = []

        def on_pre_optimizer_step(self, args, state, control, model, **kwargs):
            self.updates.append(small_run.flat_gradient(model))

    out = {}
    for name, settings in small_run.CASES.items():
        gradients = Gradients()
        with tempfile.TemporaryDirectory() as folder:
            FixedResponses(
                model=small_run.save_model(Path(folder, "model")),
                args=GRPOConfig(output_dir=folder, **settings),
                reward_funcs=small_run.reward,
                train_dataset=Dataset.from_list(small_run.ROWS),
                callbacks=[gradients],
            ).train()
        out[f"run/{name}/gradients"] = torch.stack(gradients.updates)
    return out


def trl_loss(
    x: Arrays,
    at: str,
    loss_type: str = "grpo",
    *,
    importance_sampling_level: str = "token",
    epsilon_high: float = CLIP_HIGH,
    delta: float | None = None,
    beta: float = 0.0,
    advantage: float = 1.0,
    ref: Tensor | None = None,
    use_bias_correction_kl: bool = True,
) -> Arrays:
    """`GRPOTrainer._compute_loss` on a stand-in for the trainer: its private part, hence the pin.

    Args:
        at: input that holds the log-probs of the trained policy.
        advantage: factor on the advantages; 0 leaves the KL term alone.
    """
    from collections import defaultdict

    from trl import GRPOTrainer

    mask = x["mask"].double()
    tokens = torch.zeros_like(x["mask"], dtype=torch.long)
    inputs = {
        "prompt_ids": tokens[:, :1],
        "prompt_mask": torch.ones_like(tokens[:, :1]),
        "completion_ids": tokens,
        "completion_mask": mask,
        "advantages": advantage * x["advantages"],
        "old_per_token_logps": x["old_logprobs"],
        "ref_per_token_logps": ref,
        "num_items_in_batch": mask.sum(),
    }

    def loss(logprobs: Tensor) -> Tensor:
        trainer = SimpleNamespace(
            _get_per_token_logps_and_entropies=lambda *a, **k: (logprobs, 0 * mask, None),
            accelerator=SimpleNamespace(
                num_processes=1, gather=lambda t: t, reduce=lambda t, reduction: t
            ),
            args=SimpleNamespace(
                delta=delta,
                use_bias_correction_kl=use_bias_correction_kl,
                steps_per_generation=1,
                sapo_temperature_pos=1.0,
                sapo_temperature_neg=1.05,
            ),
            model=SimpleNamespace(training=True),
            _metrics=defaultdict(lambda: defaultdict(list)),
            _entropy_bonus_enabled=False,
            aux_loss_enabled=False,
            beta=beta,
            current_gradient_accumulation_steps=1,
            epsilon_low=CLIP_LOW,
            epsilon_high=epsilon_high,
            importance_sampling_level=importance_sampling_level,
            loss_type=loss_type,
            max_completion_length=MAX_LENGTH,
            off_policy_mask_threshold=None,
            top_entropy_quantile=1.0,
            use_vllm=False,
        )
        return GRPOTrainer._compute_loss(trainer, None, inputs)

    return with_gradient(loss, x[at])


def trl_distillation(x: Arrays) -> Arrays:
    """Divergences of token distributions. TRL compares the student's top k, so student and teacher
    change places for the teacher's."""
    from trl.experimental.gkd import GKDTrainer
    from trl.experimental.sdpo import loss_utils

    teacher, tokens, out = x["teacher_logits"], x["sampled_tokens"], {}

    def store(name: str, function: Callable[[Tensor], Tensor]) -> None:
        # GKD's loss casts its logits to float32, which would hide small differences.
        with mock.patch.object(Tensor, "float", lambda tensor: tensor):
            result = with_gradient(function, x["student_logits"])
        out.update({f"distillation/{name}/{key}": value for key, value in result.items()})

    for name, beta in (("forward", 0), ("mixed", 0.5), ("reverse", 1)):
        store(
            name,
            lambda student, beta=beta: GKDTrainer.generalized_jsd_loss(
                student, teacher, beta=beta, reduction="none"
            ).sum(-1),
        )
        store(
            f"top/{name}",
            lambda student, beta=beta: loss_utils.compute_topk_self_distillation_loss(
                teacher,
                student,
                distillation_topk=TOP_K,
                distillation_alpha=1.0 - beta,
                distillation_add_tail=True,
            ),
        )
        store(
            f"student_top/{name}",
            lambda student, beta=beta: loss_utils.compute_topk_self_distillation_loss(
                student,
                teacher,
                distillation_topk=TOP_K,
                distillation_alpha=beta,
                distillation_add_tail=True,
            ),
        )
    store(
        "sampled",
        lambda student: loss_utils.compute_sampled_token_self_distillation_loss(
            student, teacher, tokens, distillation_alpha=1.0
        ),
    )
    return out


def trl_overlong(x: Arrays) -> Arrays:
    from trl.rewards import get_soft_overlong_punishment

    responses = [[0] * n for n in x["response_lengths"].tolist()]
    return {
        f"overlong/{label}/penalties": torch.tensor(
            get_soft_overlong_punishment(limit, buffer)(responses), dtype=torch.float64
        )
        for label, (limit, buffer) in OVERLONG.items()
    }


# --- OpenRLHF -------------------------------------------------------------------------------


def openrlhf(x: Arrays) -> Arrays:
    losses, utils = openrlhf_modules()
    mask, old = x["mask"].double(), x["old_logprobs"]
    out: Arrays = {}

    def store(name: str, function: Callable[[Tensor], Tensor], at: Tensor) -> None:
        out.update({f"{name}/{key}": v for key, v in with_gradient(function, at).items()})

    for batch, dual_clip, label in cases("ordinary", "wild", "beyond"):
        for mode in ("token_mean", "seq_mean_token_mean"):
            loss = losses.PolicyLoss(CLIP_LOW, CLIP_HIGH, dual_clip, mode == "token_mean")
            store(
                f"clip/{label}/{mode}",
                lambda lp, loss=loss: loss(lp, old, x["token_advantages"], mask)[0],
                x[f"logprobs/{batch}"],
            )
    per_rollout = x["advantages"][:, None] * torch.ones_like(mask)
    gspo = losses.PolicyLoss(CLIP_LOW, CLIP_HIGH, policy_loss_type="gspo")
    for batch in ("ordinary", "wild"):
        store(
            f"gspo/{batch}/seq_mean_token_mean",
            lambda lp: gspo(lp, old, per_rollout, mask)[0],
            x[f"logprobs/{batch}"],
        )
    for batch in ("ordinary", "beyond"):
        tis = losses.PolicyLoss(
            CLIP_LOW,
            CLIP_HIGH,
            is_correction_level="token",
            is_correction_mode="clip",
            is_correction_threshold=(0.0, IS_CAP),
        )
        sampler = x[f"sampler_logprobs/{batch}"]
        store(
            f"tis/{batch}/token_mean",
            lambda lp, s=sampler, tis=tis: tis(lp, old, x["token_advantages"], mask, s)[0],
            x["logprobs/ordinary"],
        )
    for level, limits in IS_RANGES.items():
        masked = losses.PolicyLoss(
            CLIP_LOW, CLIP_HIGH, is_correction_level=level, is_correction_threshold=limits
        )
        sampler = x["sampler_logprobs/ordinary"]
        store(
            f"mis/{level}/token_mean",
            lambda lp, s=sampler, m=masked: m(lp, old, x["token_advantages"], mask, s)[0],
            x["logprobs/ordinary"],
        )
    for label, clip in (("clipped", VALUE_CLIP), ("unclipped", None)):
        critic = losses.ValueLoss(clip)
        store(
            f"value_loss/{label}",
            lambda v, critic=critic: critic(v, x["old_values"], x["returns"], mask),
            x["values"],
        )
    out |= divergences(x, lambda lp, ref, kind: utils.compute_approx_kl(lp, ref, kl_estimator=kind))
    return out | openrlhf_preferences(losses, x)


def openrlhf_preferences(losses: ModuleType, x: Arrays) -> Arrays:
    kinds = {"sigmoid": (0.0, False), "smoothed": (0.1, False), "ipo": (0.0, True)}
    others = [x[f"{name}_logprobs"] for name in ("rejected", "ref_chosen", "ref_rejected")]
    out = {}
    for label, beta in BETAS.items():
        for kind, (smoothing, ipo) in kinds.items():
            loss = losses.DPOLoss(beta, smoothing, ipo)
            result = with_gradient(
                lambda chosen, loss=loss: loss(chosen, *others)[0], x["chosen_logprobs"]
            )
            out.update({f"dpo/{label}/{kind}/{key}": v for key, v in result.items()})
    return out


def openrlhf_modules() -> tuple[ModuleType, ModuleType]:
    """models/loss.py and models/utils.py, without the package's `__init__` and DeepSpeed."""
    import importlib

    sys.modules["deepspeed"] = ModuleType("deepspeed")
    (root,) = find_spec("openrlhf").submodule_search_locations
    for name, path in (("openrlhf", root), ("openrlhf.models", f"{root}/models")):
        package = ModuleType(name)
        package.__path__ = [path]
        sys.modules[name] = package
    return tuple(importlib.import_module(f"openrlhf.models.{m}") for m in ("loss", "utils"))


# --- Trinity-RFT ----------------------------------------------------------------------------


def trinity(x: Arrays) -> Arrays:
    """GiGPO's advantages, with a turn for each token of the mask. Trinity-RFT compares equal states
    of all groups, so a state names its group."""
    gigpo, experience = trinity_modules()
    places = x["mask"].nonzero().tolist()
    turns = []
    for row, step in places:
        group = int(x["group_ids"][row])
        state = int(x["turn_states"][row, step])
        info = {"step_reward": float(x["turn_rewards"][row, step])}
        info["env_state_hash"] = None if state < 0 else f"{group}/{state}"
        eid = experience.EID(task=group, run=row, step=step)
        turns.append(experience.Experience(eid=eid, tokens=[0, 0], info=info))
    out = {}
    for label, (gamma, omega, norm) in GIGPO.items():
        results, _ = gigpo.GiGPOAdvantageFn(omega, gamma, norm)(turns)
        out[f"gigpo/{label}"] = torch.cat([result.advantages for result in results])
    return out


def trinity_modules() -> tuple[ModuleType, ModuleType]:
    """GiGPO's module and that of its input, without the packages' `__init__` and Ray."""
    import importlib

    (root,) = find_spec("trinity").submodule_search_locations
    for name in ("algorithm", "algorithm.advantage_fn", "buffer"):
        package = ModuleType(f"trinity.{name}")
        package.__path__ = [str(Path(root, *name.split(".")))]
        sys.modules[package.__name__] = package
    base = type("ExperienceOperator", (), {})
    sys.modules["trinity.buffer.operators"] = SimpleNamespace(ExperienceOperator=base)
    names = ("algorithm.advantage_fn.gigpo_advantage", "common.experience")
    return tuple(importlib.import_module(f"trinity.{name}") for name in names)


# --- files ----------------------------------------------------------------------------------


PEERS = {"verl": verl, "trl": trl, "openrlhf": openrlhf, "trinity-rft": trinity}


def trl_defaults() -> dict[str, object]:
    from dataclasses import fields

    from trl import GRPOConfig, ModelConfig, ScriptArguments

    from rlzoo.config.translation.trl import DEFAULTS

    classes = (GRPOConfig, ModelConfig, ScriptArguments)
    defaults = {field.name: field.default for cls in classes for field in fields(cls)}
    return {name: defaults[name] for name in DEFAULTS}


def verl_defaults() -> dict[str, object]:
    from omegaconf import OmegaConf

    from rlzoo.config.translation.verl import DEFAULTS
    from rlzoo.utils.plain_values import leaves

    (root,) = find_spec("verl").submodule_search_locations
    config = OmegaConf.load(Path(root, "trainer/config/_generated_ppo_trainer.yaml"))
    values = leaves(OmegaConf.to_container(config))
    defaults = {name.removeprefix("actor_rollout_ref."): value for name, value in values}
    return {name: defaults[name] for name in DEFAULTS}


DEFAULTS_OF = {"trl": trl_defaults, "verl": verl_defaults}


def save(name: str, arrays: Arrays, header: dict[str, object]) -> None:
    DATA.mkdir(exist_ok=True)
    path = DATA / f"{name}.npz"
    plain = {key: value.detach().numpy() for key, value in arrays.items()}
    if not all(np.isfinite(value).all() for value in plain.values()):
        raise ValueError(f"{name}: a stored number is not finite")
    np.savez_compressed(path, header=np.array(json.dumps(header)), **plain)
    print(f"{path.name}: {len(plain)} arrays, {path.stat().st_size / 1024:.0f} KB")


def load_inputs() -> Arrays:
    with np.load(DATA / "inputs.npz") as stored:
        return {name: torch.from_numpy(stored[name]) for name in stored.files if name != "header"}


def main(name: str) -> None:
    torch_version = version("torch").partition("+")[0]
    if name == "inputs":
        save(name, make_inputs(), {"torch": torch_version, "seed": SEED})
    else:
        arrays = PEERS[name](load_inputs())
        defaults = {"defaults": DEFAULTS_OF[name]()} if name in DEFAULTS_OF else {}
        save(name, arrays, {name: version(name), "torch": torch_version, **defaults})


if __name__ == "__main__":
    main(sys.argv[1])
