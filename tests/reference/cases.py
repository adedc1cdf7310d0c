"""Draws a combination of settings from a seed. Its run has about three steps of 20 responses."""

import math
import random
import re

ALGORITHMS = ("raft", "raft_pp", "grpo", "iterative_dpo", "ppo", "reinforce_rej")
SAMPLERS = ("gvm", "uniform", "gvm_paper", "auto", "gvm")
STEP_SIZE = 20
COMMON = {
    "reward": f"{__name__}.last_box",
    "num_threads": 1,
    "logger": "csv",
    "data.num_train": 128,
    "data.num_val": 1,
    "data.levels": [1, 2, 3],
    "datamodule.responses_per_step": STEP_SIZE,
    "callbacks.validation": None,
}
# Adam's default of 1e-8 turns the rounding of 1 - p, about 1e-6, into 1% of the weights' move.
ADAM_EPSILON = 1e-6


def last_box(completions, answer):
    """Grades without the verifier, whose start takes seconds."""
    boxes = [re.findall(r"\\boxed\{(.*?)\}", text)[-1:] for text in completions]
    return [float(box == [expected]) for box, expected in zip(boxes, answer, strict=True)]


def brevity(completion_ids):
    return [1 - len(ids) / 100 for ids in completion_ids]


last_box.gives_verdicts = True
brevity.gives_verdicts = False


class Case:
    """The `settings` of a run, and the `limits` on responses of its starts. Two mean a resume."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        self.algo = ALGORITHMS[seed % len(ALGORITHMS)]
        self.sampler = SAMPLERS[seed % len(SAMPLERS)]
        self.uses_rewards = self.algo in ("grpo", "ppo", "reinforce_rej")
        self.group_size = self.random.choice([4, 4, 5])
        self.steps_per_epoch = self.random.choice([1, 2, 2, 3])
        self.settings = {"algo": self.algo, "sampler": self.sampler, "seed": seed} | COMMON
        self.draw_responses()
        self.draw_updates()
        self.draw_optimizer()
        self.draw_penalties()
        if self.algo == "iterative_dpo":
            self.draw_preference_loss()
        else:
            self.draw_token_loss()
            self.draw_advantages()
        if self.sampler.startswith("gvm"):
            self.draw_gvm()
        else:
            self.maybe(0.15, "datamodule.partial_rollout_tokens", 20)
        self.limits = [self.responses_after(3)]
        if self.random.random() < 0.3:
            self.limits.insert(0, self.responses_after(self.random.choice([1, 2])))
            self.settings |= {"ckpt_path": "auto", "callbacks.checkpoint.every": None}
        else:
            self.settings["callbacks.checkpoint"] = None

    def __str__(self) -> str:
        return f"{self.seed}-{self.algo}-{self.sampler}"

    def maybe(self, chance: float, key: str, *values: object) -> bool:
        """Sets one of the values with this probability, and returns whether it did."""
        is_set = self.random.random() < chance
        if is_set:
            self.settings[key] = self.random.choice(values)
        return is_set

    def draw_responses(self) -> None:
        num_prompts = self.steps_per_epoch * STEP_SIZE // self.group_size
        self.settings["datamodule.responses_per_prompt"] = self.group_size
        self.settings["datamodule.prompts_per_epoch"] = num_prompts
        self.maybe(1.0, "datamodule.max_response_tokens", 24, 32, 48)
        self.maybe(0.6, "datamodule.temperature", 0.7, 1.3)
        self.maybe(0.12, "reward", "math", "accuracy_format")
        self.maybe(0.3, "+reward.parts.brevity", {"_target_": f"{__name__}.brevity", "weight": 0.5})
        self.maybe(0.5, "reward.truncated", "drop", "wrong")

    def draw_updates(self) -> None:
        self.maybe(0.6, "algo.updates", 1, 2, 3)
        self.maybe(0.25, "algo.passes", 1 if self.algo == "iterative_dpo" else 2)
        self.maybe(0.5, "algo.tokens_per_microbatch", 96, 200)
        self.maybe(0.2, "model.attention", "sdpa", "eager")
        self.maybe(0.15, "model.gradient_checkpointing", True)
        self.maybe(0.25, "model.lora", {"r": 4, "alpha": 8}, {"r": 2, "target_modules": ["v_proj"]})

    def draw_optimizer(self) -> None:
        self.settings["lr"] = 3e-3 if "model.lora" in self.settings else 2e-4
        self.maybe(0.5, "trainer.gradient_clip_val", 0.2, 5.0)
        if self.maybe(0.3, "algo.optimizer._target_", "torch.optim.SGD"):
            self.settings |= {"~algo.optimizer.betas": None, "~algo.optimizer.fused": None}
            self.settings["lr"] *= 100
        else:
            self.settings["+algo.optimizer.eps"] = ADAM_EPSILON
            self.maybe(0.1, "lr", "auto")
            self.maybe(0.3, "algo.optimizer.betas", [0.9, 0.999])
            self.maybe(0.3, "algo.optimizer.weight_decay", 0.0, 0.5)
        if self.maybe(0.2, "algo.scheduler", None):
            return
        self.maybe(0.6, "algo.scheduler.num_warmup_steps", 0, 2, 3)
        schedules = [f"transformers.get_{x}_schedule_with_warmup" for x in ("linear", "cosine")]
        if self.maybe(0.4, "algo.scheduler._target_", *schedules):
            self.settings["+algo.scheduler.num_training_steps"] = 40

    def draw_penalties(self) -> None:
        self.maybe(0.35, "algo.entropy_coef", 0.02, 0.2)
        if self.maybe(0.5, "algo.kl_coef", 0.05, 0.5):
            self.maybe(0.5, "algo.kl_estimator", "k1", "k2")
            if self.uses_rewards:
                self.maybe(0.5, "algo.kl_in", "reward")
        if self.uses_rewards:
            self.maybe(0.25, "algo.overlong_buffer", 0.25, 0.5)
            self.maybe(0.3, "algo.reward_scale", "zero_one", "plus_minus_one")

    def draw_preference_loss(self) -> None:
        self.maybe(0.5, "algo.beta", 0.5)
        self.maybe(0.5, "algo.reference", "initial")
        self.maybe(0.4, "algo.nll_coef", 0.5)
        self.maybe(0.4, "algo.chosen_must_be_correct", False)
        if not self.maybe(0.25, "algo.loss", "ipo"):
            self.maybe(0.5, "algo.label_smoothing", 0.1)
        elif "algo.optimizer._target_" in self.settings:
            # IPO's large gradient would make SGD diverge, and the rounding errors with it.
            self.settings["lr"] /= 10

    def draw_token_loss(self) -> None:
        aggregations = "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"
        self.maybe(0.6, "algo.aggregation", *aggregations)
        self.maybe(0.5, "algo.rejected", "drop", "zero")
        self.maybe(0.4, "algo.old_logprobs", "trainer", "engine")
        if self.maybe(0.4, "algo.tis_cap", 1.05, 2.0):
            self.draw_importance_weights()
        if self.algo != "raft":
            self.maybe(0.6, "algo.clip_high", 0.03, 0.28, None)
        if self.uses_rewards:
            self.maybe(0.6, "algo.clip_low", 0.05, None)
            self.maybe(0.6, "algo.dual_clip", 1.1, None)

    def draw_importance_weights(self) -> None:
        if self.maybe(0.5, "algo.tis_mode", "token_mask", "geometric_mask"):
            is_geometric = self.settings["algo.tis_mode"] == "geometric_mask"
            self.settings["algo.tis_min"] = 0.99 if is_geometric else 0.97
        if self.settings.get("algo.old_logprobs") == "engine":
            return
        # The case may also have stale tokens, which need the flag.
        if self.maybe(0.6, "datamodule.top_k", 3):
            self.settings["datamodule.allow_truncated_sampling"] = True
            self.maybe(0.5, "datamodule.top_p", 0.9)

    def draw_advantages(self) -> None:
        if self.algo == "grpo":
            # Standardizing rewards that differ only by a tiny KL would magnify rounding errors.
            self.maybe(1.0 if "algo.kl_in" in self.settings else 0.2, "algo.scale_by_std", False)
            self.maybe(0.3, "algo.singleton", "reward")
            self.maybe(0.3, "algo.group_size", 3, 4)
            self.maybe(0.3, "algo.mixed_groups_only", True)
        elif self.algo == "ppo":
            self.maybe(0.4, "algo.critic", "shared")
            self.maybe(0.3, "algo.critic_warmup", 1)
            self.maybe(0.5, "algo.gamma", 0.95)
            self.maybe(0.5, "algo.lam", 0.9)
            self.maybe(0.3, "algo.whiten_advantages", False)
            self.maybe(0.4, "algo.value_coef", 0.5)
            self.maybe(0.5, "algo.value_clip", 0.02, None)
        elif self.algo == "reinforce_rej":
            self.maybe(0.3, "algo.scale_by_std", True)
        else:
            self.maybe(0.3, "algo.num_best", 1, 2)

    def draw_gvm(self) -> None:
        self.maybe(1.0, "sampler.pilots", *([2, 2, 2, 3, 0] if self.sampler == "gvm" else [3, 4]))
        self.maybe(0.4, "sampler.weighting", "uniform", "per_prompt_mean", "unbiased")
        if not self.settings["sampler.pilots"]:
            # The estimates come from earlier epochs, so the prompts must return.
            self.settings["datamodule.prompts_per_epoch"] = STEP_SIZE // self.group_size
            self.settings["data.num_train"] = STEP_SIZE // self.group_size
            self.settings["sampler.discount"] = 0.7
        elif self.settings.get("sampler.weighting") != "unbiased":
            self.maybe(0.3, "sampler.reuse", True, False, "first_step")
        frozen_by_lora = () if "model.lora" in self.settings else ("embed_tokens", "lm_head")
        self.maybe(0.3, "sampler.norm_of", "full", "last_layer", *frozen_by_lora)
        self.maybe(0.3, "sampler.unsolved", "floor", "drop", "posterior")
        others = {
            "alpha": 0.1,
            "beta": 3.0,
            "logprob": "mean",
            "average": "rms",
            "power": 2.0,
            "n_min": 1,
            "n_max": self.group_size + 2,
            "max_weight": 1.2,
            "rounding": "low_p_first",
            "max_accept_rate": 0.7,
            "min_accepted": 1.0,
        }
        for name, value in others.items():
            self.maybe(0.18, f"sampler.{name}", value)

    def responses_after(self, num_steps: int) -> int:
        """Returns the number of responses in so many steps, with the pilots that do not train."""
        settings = self.settings
        is_unbiased = settings.get("sampler.weighting") == "unbiased"
        if settings.get("sampler.reuse", self.sampler == "gvm" and not is_unbiased):
            return num_steps * STEP_SIZE
        num_pilots = settings["datamodule.prompts_per_epoch"] * settings.get("sampler.pilots", 0)
        return num_steps * STEP_SIZE + math.ceil(num_steps / self.steps_per_epoch) * num_pilots
