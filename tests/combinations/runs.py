"""Trains a case of `cases.py`, and records what the invariants are about.

As a program, it is a rank of the run that its argument describes in JSON.
"""

import json
import os
import sys
import zlib
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import torch
from lightning import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint

import rlzoo
from rlzoo import samplers
from rlzoo.algos.distillation import OPD
from rlzoo.callbacks import RolloutLog
from rlzoo.utils.ranks import all_gather
from tests.helpers import forked, warm

NUM_STEPS = 3  # an epoch has two
LARGE_MICROBATCHES = 4096  # tokens
PROBE = torch.arange(20, 32)[None]  # token ids whose logits identify a policy
ALGORITHMS = {
    "grpo": rlzoo.GRPO,
    "gspo": rlzoo.GSPO,
    "gdpo": rlzoo.GDPO,
    "ppo": rlzoo.PPO,
    "iterative_dpo": rlzoo.IterativeDPO,
    "raft_pp": rlzoo.RAFTPlusPlus,
    "opd": OPD,
}
SAMPLERS = {
    "uniform": samplers.Uniform,
    "gvm": partial(samplers.GVM, pilots=2),
    "auto": samplers.Auto,
    "dynamic": samplers.Dynamic,
    "pods": partial(samplers.PODS, group_size=2),
}
PRECISIONS = {"float32": "32-true", "bf16_mixed": "bf16-mixed", "bf16_true": "bf16-true"}
SIZES = {
    **{"prompts_per_epoch": 8, "responses_per_prompt": 4, "responses_per_step": 16},
    **{"max_prompt_tokens": 128, "max_response_tokens": 6, "val_prompts": 2, "val_responses": 1},
}


def digest(completion):
    return zlib.crc32(str(completion).encode())


def is_odd(completions, **columns):
    """Calls half of all responses correct, so that every algorithm has something to learn from."""
    return [float(digest(x) % 2) for x in completions]


def style(completions, **columns):
    return [digest(x) % 7 / 7 for x in completions]


def better_half(completions):
    median = sorted(map(digest, completions))[len(completions) // 2]
    return [float(digest(x) >= median) for x in completions]


is_odd.gives_verdicts = True
better_half.by_group = True
REWARDS = {"function": is_odd, "parts": [is_odd, style], "by_group": better_half}


class TwoMoves:
    def reset(self, *, seed=None, options=None):
        self.num_moves = 0
        return "Go", {}

    def step(self, action):
        self.num_moves += 1
        return "On", float(digest(action) % 2), self.num_moves == 2, False, {}


def second_thought(client, question):
    """An agent whose two calls are two sequences."""
    text = question
    for _ in range(2):
        messages = [{"role": "user", "content": text}]
        reply = client.chat.completions.create(model="policy", messages=messages, max_tokens=4)
        text = f"So {reply.choices[0].message.content}"
    return text


ROLLOUTS = {
    "partial": {"partial_rollout_tokens": 4},
    "game": {"environment": TwoMoves, "max_response_tokens": 48},
    "agent": {"agent": second_thought, "max_response_tokens": 48},
}


class Observer(Callback):
    """Writes `observed.pt` at the end of a run."""

    def __init__(self, folder):
        self.folder = folder
        self.engine_tokens = 0  # of this rank
        self.gradients = {}  # by rollout step, from 1: of each update, its microbatches and itself

    def on_fit_start(self, trainer, algo):
        engine = trainer.datamodule.engine
        engine.generate = partial(self.count_tokens, engine.generate)
        self.initial_weights = flat(trainable(algo))

    def count_tokens(self, generate, requests, params, version, on_response=None, *others):
        def count(request, index, response):
            self.engine_tokens += len(response.token_ids)
            if on_response is not None:
                on_response(request, index, response)

        return generate(requests, params, version, count, *others)

    def on_train_batch_start(self, trainer, algo, update, batch_idx):
        self.num_microbatches = len(update.microbatches)

    def on_before_optimizer_step(self, trainer, algo, optimizer):
        gradient = flat(torch.zeros_like(x) if x.grad is None else x.grad for x in trainable(algo))
        updates = self.gradients.setdefault(trainer.datamodule.rollout_step, [])
        updates.append((self.num_microbatches, gradient))

    def on_boundary(self, run, algo):
        algo.trainer.should_stop = algo.trainer.datamodule.rollout_step == NUM_STEPS

    def on_train_end(self, trainer, algo):
        self.algo = algo
        weights = flat(trainable(algo))
        self.observed = {
            "initial_weights": self.initial_weights,
            "weights": weights,
            "ranks_agree": len({*all_gather(zlib.crc32(weights.numpy().tobytes()))}) == 1,
            "gradients": self.gradients,
            "counts": dict(algo.ledger.counts),
            "prompts": algo.loop.run.prompt_counts.figures(),
            "metrics": {name: float(x) for name, x in trainer.callback_metrics.items()},
            "engine_tokens": sum(all_gather(self.engine_tokens)),
        }

    def write(self):
        if self.algo.global_rank == 0:
            logits = probe_logits(self.algo.policy)
            torch.save(self.observed | {"logits": logits}, self.folder / "observed.pt")


def trainable(algo):
    return [x for x in algo.parameters() if x.requires_grad]


def flat(tensors):
    return torch.cat([x.detach().float().flatten() for x in tensors])


@torch.no_grad()
def probe_logits(model):
    model.set_attn_implementation("sdpa")
    return model.float().eval()(input_ids=PROBE).logits


@dataclass
class Job:
    """A run of a case until its last rollout step.

    Attributes:
        inputs: the paths of the `model`, a `teacher` and two files of `questions`.
    """

    case: dict[str, str]
    inputs: dict
    folder: str
    ckpt_path: str | None = None
    tokens_per_microbatch: int = LARGE_MICROBATCHES

    def run(self):
        """Returns what the `Observer` has recorded."""
        folder = Path(self.folder)
        if self.case["ranks"] == "one_rank":
            with warm.process_kept():
                self.train()
        else:
            arguments = [json.dumps(asdict(self))]
            variables = os.environ | {"RLZOO_RUN_NAME": "unused"}  # no torchrun to agree on one
            log = folder.with_suffix(".txt")
            ranks = forked.Ranks("tests.combinations.runs", arguments, log, variables=variables)
            output, _ = ranks.communicate(timeout=900)
            assert ranks.returncode == 0, output
        return torch.load(folder / "observed.pt")

    def checkpoint(self, step):
        name = f"step_{step:06d}" if self.case["way"] == "train" else f"{step * self.updates}"
        return f"{self.folder}/checkpoints/{name}.ckpt"

    @property
    def updates(self):
        return 1 if self.case["updates"] == "one_update" else 4

    def algorithm_arguments(self):
        case = self.case
        arguments = {
            "lr": 1e-3 if case["lr"] == "fixed_lr" else "auto",
            "updates": min(self.updates, 2),
            "passes": min(self.updates, 2),
            "kl_coef": 0.05 if case["kl"] == "kl" else 0.0,
            "tokens_per_microbatch": self.tokens_per_microbatch,
        }
        if case["weights"] == "lora":
            arguments["lora"] = {"r": 2}
        if case["algo"] == "opd":
            arguments["teacher"] = self.inputs["teacher"]
        if case["algo"] == "ppo":
            arguments["critic_lr"] = 1e-3
        return arguments

    def data_arguments(self):
        case = self.case
        first, second = self.inputs["questions"]
        mixture = {"a": rlzoo.Source(first, weight=2), "b": rlzoo.Source(second, weight=1)}
        arguments = {
            "data": mixture if case["data"] == "mixture" else first,
            "reward": REWARDS[case["reward"]],
            "engine": case["engine"],
            "template": "plain",
            "temperature": 0.9,
        }
        if case["engine"] == "vllm":
            arguments["engine.kv_cache_gb"] = 0.125
        return SIZES | arguments | ROLLOUTS.get(case["rollouts"], {})

    def train(self):
        observer = Observer(Path(self.folder))
        if self.case["way"] == "train":
            self.call_train(observer)
        else:
            self.fit(observer)
        observer.write()

    def call_train(self, observer):
        arguments = self.algorithm_arguments()
        short = {name: arguments.pop(name) for name in ("lr", "lora") if name in arguments}
        rlzoo.train(
            algo=ALGORITHMS[self.case["algo"]],
            sampler=SAMPLERS[self.case["sampler"]](),
            model=self.inputs["model"],
            callbacks=[observer],
            run_dir=self.folder,
            ckpt_path=self.ckpt_path,
            precision=PRECISIONS[self.case["precision"]],
            **{"max_responses": 10_000, "val_every": 0, "keep_every_n_steps": 1},
            **{"report": False, "logger": "csv", "num_threads": 1},
            **short,
            **{f"algo.{name}": value for name, value in arguments.items()},
            **self.data_arguments(),
        )

    def fit(self, observer):
        seed_everything(0, verbose=False)
        saves = ModelCheckpoint(
            f"{self.folder}/checkpoints",
            filename="{step}",
            auto_insert_metric_name=False,
            every_n_train_steps=self.updates,
            save_top_k=-1,
        )
        trainer = Trainer(
            accelerator="cpu",
            devices=1 if self.case["ranks"] == "one_rank" else 2,
            precision=PRECISIONS[self.case["precision"]],
            max_epochs=2,
            callbacks=[SAMPLERS[self.case["sampler"]](), observer, RolloutLog(self.folder), saves],
            default_root_dir=self.folder,
            **{"logger": False, "enable_progress_bar": False, "enable_model_summary": False},
        )
        algo = ALGORITHMS[self.case["algo"]](self.inputs["model"], **self.algorithm_arguments())
        data = rlzoo.RolloutDataModule(**self.data_arguments())
        trainer.fit(algo, datamodule=data, ckpt_path=self.ckpt_path)
        algo.save_pretrained(f"{self.folder}/policy")


if __name__ == "__main__":
    from tests.combinations import runs  # so that settings name its functions as one rank does

    runs.Job(**json.loads(sys.argv[1])).train()
