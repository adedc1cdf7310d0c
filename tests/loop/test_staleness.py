"""`max_staleness` in whole runs: on all ways in and real engines; stopped, killed, replayed."""

import copy
import os
import random
import signal
import threading
import time
from collections import Counter
from contextlib import suppress

import lightning
import pandas as pd
import pytest
import torch

import rlzoo
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.logs.limits import Limits
from rlzoo.types import turn_tokens
from tests.environments import calling
from tests.environments.agents.scripted import say
from tests.environments.calling import assert_same_weights, rollouts
from tests.helpers import forked, warm

pytestmark = pytest.mark.slow

HERE = "tests.loop.test_staleness"
FIVE_STEPS = ("engine=transformers", "limits.max_responses=80", "callbacks.validation=null")
SIZES = {"prompts_per_epoch": 8, "responses_per_step": 8, "responses_per_prompt": 2}
started = []  # the question of each episode


def slow_tool(client, question):
    started.append(question)
    answer = say(client, question)
    time.sleep(min(0.5, random.SystemRandom().lognormvariate(-3.5, 1.2)))
    say(client, f"{answer[-4:]}?", max_tokens=3)
    return answer


def metrics(run_dir):
    return pd.read_csv(run_dir / "metrics.csv").dropna(subset="num_rollouts")


def groups(run_dir):
    return Counter(map(tuple, rollouts(run_dir)[["rollout_step", "prompt_id"]].values))


def fit(algo, tmp_path, trainer=None, **settings):
    data = rlzoo.RolloutDataModule("arithmetic", **SIZES | {"max_response_tokens": 4} | settings)
    options = {"max_epochs": 2, "limit_val_batches": 0, "enable_checkpointing": False}
    options |= {"logger": False, "enable_progress_bar": False} | (trainer or {})
    with warm.process_kept():
        trainer = lightning.Trainer(accelerator="cpu", default_root_dir=tmp_path, **options)
        trainer.fit(algo, datamodule=data)
    return data


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    run_dir = tmp_path_factory.mktemp("staleness") / "run"
    warm.passed(run_dir, *FIVE_STEPS, f"agent={HERE}.slow_tool", "max_staleness=2")
    return run_dir


def test_steps_have_the_prompts_of_an_on_policy_run(whole, tmp_path):
    warm.passed(tmp_path, *FIVE_STEPS, f"agent={HERE}.slow_tool")
    assert groups(whole) == groups(tmp_path)
    table = metrics(whole)
    assert table["responses"].tolist() == [16, 32, 48, 64, 80]
    assert table["staleness/max_age"].iloc[0] == 0 < table["staleness/max_age"].max() <= 2 * 2
    assert table["tokens/train"].iloc[-1] == rollouts(whole)["length"].sum()
    assert table["tokens/ahead"].iloc[-1] == 0
    assert 0 < metrics(tmp_path)["time/idle_share"].mean() < 1


def test_a_replay_reproduces_the_weights(whole, tmp_path):
    warm.passed(tmp_path, *FIVE_STEPS, f"replay={whole / 'rollouts'}", "max_staleness=2")
    assert_same_weights(whole, tmp_path)


class CheckingAges(rlzoo.GRPO):
    """Compares each token's stored log-prob with that of the weights which its age names."""

    def setup(self, stage):
        super().setup(stage)
        self.history = {}
        self.errors = {"own": [], "other": []}

    def compute_advantages(self, rollouts):
        self.history[rollouts.policy_version] = copy.deepcopy(self.policy)
        ages = rollouts.token_ages
        for i, response in enumerate(rollouts.responses):
            prompt = rollouts.prompts[int(rollouts.group_ids[i])].token_ids
            calls = [(prompt, response.tolist(), slice(None))]
            if rollouts.turns[i]:
                turns = rollouts.turns[i]
                calls = [(*turn_tokens(prompt, response, x), slice(x.start, x.stop)) for x in turns]
            for read, sampled, span in calls:
                versions = rollouts.policy_version - ages[i][span]
                self.compare(read, sampled, rollouts.engine_logprobs[i][span], versions)
        return torch.linspace(-1, 1, len(rollouts))

    @torch.no_grad()
    def compare(self, read, sampled, stored, versions):
        ids = torch.tensor([[*read, *sampled]])
        for version, policy in self.history.items():
            logits = policy(input_ids=ids).logits[0, len(read) - 1 : -1]
            logprobs = logits.log_softmax(-1).gather(1, torch.tensor(sampled)[:, None])[:, 0]
            errors = (logprobs - stored).abs()
            self.errors["own"] += errors[versions == version].tolist()
            self.errors["other"] += errors[versions != version].tolist()


def age_cases():
    engines = ["transformers", "transformers_process", "transformers", "vllm"] * 2
    for seed, engine in enumerate(engines):
        rng = random.Random(seed)
        settings = {"engine": engine, "seed": seed, "max_staleness": rng.randint(1, 3)}
        settings["sampler"] = ["auto", "uniform", "gvm"][seed % 3]
        if seed % 4 == seed // 4 or seed in (2, 7):
            settings["agent"] = slow_tool
        if engine != "vllm":
            settings["engine.max_rows"] = rng.choice([6, 16])
        marks = [pytest.mark.vllm] * (engine == "vllm")
        yield pytest.param(settings, id=f"{engine}-{seed}", marks=marks)


@pytest.mark.sweep("transformers-0")
@pytest.mark.parametrize("settings", [*age_cases()])
def test_stored_logprobs_are_those_of_the_weights_of_their_age(settings, tmp_path):
    algo = CheckingAges("tiny", lr=3e-4, updates=2)
    with forked.forks_for_spawn():
        fit(algo, tmp_path, {"max_epochs": 3}, max_response_tokens=24, **settings)
    assert len(algo.errors["own"]) == algo.ledger.counts["tokens/train"]
    assert max(algo.errors["own"]) < 1e-3 < 0.05 < max(algo.errors["other"])


@pytest.mark.parametrize(
    "trainer, limits, steps",
    [
        ({}, {"max_responses": 20}, 3),
        ({"max_steps": 3}, {}, 3),
        ({}, {"max_tokens": 20}, 1),
    ],
)
def test_no_episode_starts_that_a_limit_leaves_untrained(trainer, limits, steps, tmp_path):
    class Always(rlzoo.GRPO):
        def compute_advantages(self, rollouts):
            return torch.linspace(-1, 1, len(rollouts))

    started.clear()
    callbacks = {"callbacks": [rlzoo.callbacks.StopAtLimits(Limits(**limits))]}
    algo = Always("tiny", updates=1)
    data = fit(algo, tmp_path, trainer | callbacks, agent=slow_tool, max_staleness=3)
    assert (data.rollout_step, len(started)) == (steps, 8 * steps)


def test_a_wrong_sync_is_noticed_after_the_first_ones(tmp_path, monkeypatch):
    load_weights = TransformersEngine.load_weights

    def damage(self, named_tensors, version):
        factor = 0.7 if version >= 6 else 1.0
        load_weights(self, ((name, factor * x) for name, x in named_tensors), version)

    monkeypatch.setattr(TransformersEngine, "load_weights", damage)
    outcome = warm.run(tmp_path, *FIVE_STEPS, "max_staleness=2")
    assert outcome.code != 0 and "After a weight sync" in outcome.output


sandboxes = threading.Semaphore(4)


def in_sandbox(client, question):
    if not sandboxes.acquire(timeout=20):
        raise ConnectionError("no sandbox is free")
    try:
        return say(client, question)
    finally:
        sandboxes.release()


@pytest.mark.heavy
def test_a_validation_gets_the_sandboxes_of_later_steps_and_one_version(tmp_path):
    options = ("engine=transformers", "limits.max_responses=64", "val_every=1", "max_staleness=2")
    warm.passed(tmp_path, *options, f"agent={HERE}.in_sandbox")
    validations = pd.read_parquet(tmp_path / "validation")
    assert validations["environment_error"].isna().all() and "token_ages" not in validations
    assert validations["rollout_step"].nunique() == 5


@pytest.mark.sweep("uniform", "gvm")
@pytest.mark.parametrize("sampler", ["auto", "uniform", "gvm"])
def test_the_queue_stays_full_between_epochs_unless_pilots_drain_it(sampler, tmp_path):
    lengths = []

    class Watching(lightning.Callback):
        def on_boundary(self, run, algo):
            lengths.append(len(run.stream.queue.steps))

    trainer = {"callbacks": [Watching()], "max_epochs": 3}
    fit(rlzoo.GRPO("tiny"), tmp_path, trainer, sampler=sampler, max_staleness=2)
    assert lengths == ([1, 0] * 3 if sampler == "gvm" else [2, 2, 2, 2, 1, 0])


@pytest.mark.parametrize(
    "options, fix",
    [
        (("sampler=dynamic",), "sampler.oversample=true"),
        (("sampler=reinforce_ada",), "sampler=auto"),
        (("algo=iterative_dpo",), "algo=grpo"),
        (("partial_rollout_tokens=8",), "partial_rollout_tokens"),
        (("pipeline=one_step", "algo.tis_cap=2.0", "engine=transformers_process"), "pipeline=none"),
    ],
)
def test_what_cannot_be_stale_is_refused(options, fix, tmp_path):
    message = warm.refused(tmp_path, "max_staleness=2", *options)
    assert "max_staleness=2" in message and fix in message


@pytest.mark.heavy
@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
def test_train_runs_tools_with_it(precision, tmp_path):
    settings = dict(option.split("=") for option in calling.OPTIONS if "environment" in option)
    settings |= {"environment.describe": False, "environment.max_turns": 2}
    settings |= {"data": "arithmetic", "trainer.precision": precision, "callbacks.validation": None}
    with warm.process_kept():
        run = rlzoo.train(
            max_staleness=2, max_responses=32, run_dir=tmp_path, report=False, **SIZES, **settings
        )
    assert run.metrics["tools/turns"].dropna().min() > 1
    assert run.metrics["staleness/max_age"].max() > 0


# --- stopped and killed -------------------------------------------------------------------------


class Remembering(rlzoo.GRPO):
    """Keeps in its checkpoint the groups that it has trained on."""

    trained = ()

    def compute_advantages(self, rollouts):
        ids = [rollouts.prompts[i].id for i in rollouts.group_ids.tolist()]
        self.trained = [*self.trained, *((rollouts.rollout_step, x) for x in ids)]
        return super().compute_advantages(rollouts)

    def on_save_checkpoint(self, checkpoint):
        super().on_save_checkpoint(checkpoint)
        checkpoint["trained"] = self.trained

    def on_load_checkpoint(self, checkpoint):
        super().on_load_checkpoint(checkpoint)
        self.trained = checkpoint["trained"]


def launch(run_dir, num_ranks, *options, base=FIVE_STEPS):
    arguments = [*warm.SMALL, *base, "report=false", f"run_dir={run_dir}", *options]
    arguments += [f"trainer.devices={num_ranks}", "ckpt_path=auto", "callbacks.checkpoint.every=1"]
    if num_ranks == 1:
        return forked.Program("rlzoo.run", arguments, run_dir.with_suffix(".txt"))
    return forked.Ranks("rlzoo.run", arguments, run_dir.with_suffix(".txt"), count=num_ranks)


def wait_for(condition, process):
    deadline = time.monotonic() + 240
    while not condition() and process.poll() is None:
        assert time.monotonic() < deadline, "the run hangs"
        time.sleep(0.01)


def last_checkpoint(run_dir):
    with suppress(OSError):
        return os.readlink(run_dir / "checkpoints" / "last.ckpt")
    return None


@pytest.mark.heavy
@pytest.mark.sweep("2-2")
@pytest.mark.parametrize("num_kills", [2, 18])
@pytest.mark.parametrize("num_ranks", [1, 2])
def test_every_group_trains_once_after_kills_at_random_times(num_ranks, num_kills, tmp_path):
    rng = random.Random(num_ranks * num_kills)
    run_dir = tmp_path / "run"
    num_steps = 4 + 3 * num_kills
    limit = f"limits.max_responses={16 * num_steps}"
    options = (f"algo={HERE}.Remembering", f"agent={HERE}.slow_tool", "max_staleness=3", limit)
    for _ in range(num_kills):
        before = last_checkpoint(run_dir)
        process = launch(run_dir, num_ranks, *options)
        wait_for(lambda: last_checkpoint(run_dir) != before, process)  # noqa: B023
        time.sleep(rng.uniform(0, 0.4))
        assert process.poll() is None, process.communicate()[0]
        os.killpg(process.pid, signal.SIGKILL)
        process.wait(60)
    process = launch(run_dir, num_ranks, *options)
    assert process.wait(600) == 0, process.communicate()[0]
    warm.passed(tmp_path / "plain", *FIVE_STEPS, limit, "datamodule.max_response_tokens=1")
    state = torch.load(run_dir / "checkpoints" / "last.ckpt", weights_only=True)
    assert Counter(map(tuple, state["trained"])) == groups(run_dir) == groups(tmp_path / "plain")
    last = metrics(run_dir).iloc[-1]
    assert (last["responses/train"], last["responses/ahead"]) == (16 * num_steps, 0)
    assert (last["tokens/train"], last["tokens/ahead"]) == (rollouts(run_dir)["length"].sum(), 0)


FIRST_OF_STEP_3 = 8 + 2 * 16 + 1  # episode, after those of a validation and two steps


def hangs_in_step_3(client, question):
    started.append(question)
    if len(started) == FIRST_OF_STEP_3:
        time.sleep(3600)
    return say(client, question, max_tokens=2)


class Interrupted(rlzoo.GRPO):
    def compute_advantages(self, rollouts):
        if rollouts.rollout_step == 1:
            while len(started) < FIRST_OF_STEP_3:
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGINT)
        return torch.linspace(-1, 1, len(rollouts))


def test_ctrl_c_does_not_wait_for_later_steps(tmp_path):
    options = (f"agent={HERE}.hangs_in_step_3", f"algo={HERE}.Interrupted", "val_every=2")
    options += ("max_staleness=2", "environment.max_episodes=1")
    process = launch(tmp_path / "run", 1, *options, base=FIVE_STEPS[:2])
    assert process.wait(120) != 0
    assert last_checkpoint(tmp_path / "run") == "step_000002.ckpt", process.communicate()[0]
    assert metrics(tmp_path / "run")["val/avg_at_2"].notna().tolist() == [False, True]
