"""No sequence of commands loses a run or misreports it. tests/README.md has the rules."""

import os
import shutil
from dataclasses import replace
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM

import hypothesis
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from rlzoo.logs.status import has_final_policy
from tests.sequences import rules
from tests.sequences.programs import Settings
from tests.sequences.rules import RUN_WEIGHTS, Run
from tests.sequences.workspace import Workspace

pytestmark = pytest.mark.slow

CI_SEEDS = [6, 17, 20]
ONE_SEQUENCE = hypothesis.settings(
    max_examples=1,
    stateful_step_count=8,
    phases=[hypothesis.Phase.generate],
    suppress_health_check=list(hypothesis.HealthCheck),
    verbosity=hypothesis.Verbosity.quiet,
)
PARTS = (
    "checkpoints/last.ckpt",
    "checkpoints/step_*",
    "checkpoints/weights_*",
    "policy",
    "summary.json",
    "metrics.csv",
    "rollouts",
    "config.yaml",
    "evaluation/*/figures.json",
    ".rlzoo-files",
)


class User(RuleBasedStateMachine):
    """Takes random steps, mostly on the run of the previous step."""

    def __init__(self, workspace: Workspace, has_lora: bool, num_ranks: int) -> None:
        super().__init__()
        self.workspace = workspace
        self.has_lora = has_lora
        self.num_ranks = num_ranks
        self.runs: list[Run] = []

    def choose(self, *options):
        """Draws one of the options. One that is listed twice is twice as likely."""
        return self.data.draw(st.sampled_from(options))

    @initialize(data=st.data(), seed=st.integers(0, 99))
    def first_step(self, data, seed):
        # Hypothesis begins with the simplest sequence, which is the same in every test.
        hypothesis.assume(seed > 0)
        self.data = data
        self.seed = seed
        self.changes_directory = self.choose(False, True)
        self.run = Run(self.workspace.new_folder("run"), self.new_settings())
        self.runs.append(self.run)
        # In an empty folder, these steps start a run, as a job script with ckpt_path=auto does.
        self.take(self.choose(*4 * [self.resume], self.stop, self.kill))

    # With a rule for each step, Hypothesis would switch most of them off for a whole sequence.
    @rule()
    def next_step(self):
        self.run = self.choose(self.run, self.run, self.choose(*self.runs))
        steps = [self.start, self.repeat, self.resume, self.resume, self.stop, self.kill]
        steps += [self.copy, self.move, self.delete, self.delete]
        if self.run.checkpoint:
            steps += [self.change_setting, self.change_setting, self.branch, self.export]
        if self.run.existing(*RUN_WEIGHTS):
            steps += [self.evaluate, self.evaluate, self.evaluate]
        if self.run.existing("policy"):
            steps += [self.interrupt_evaluation]
        if self.finished_runs():
            steps += [self.compare]
        self.take(self.choose(*steps))

    def take(self, step):
        workspace = self.workspace
        if self.changes_directory:
            workspace.cwd = workspace.home / self.choose(".", "elsewhere")
            workspace.path_style = self.choose("relative", "relative", "absolute", "~")
        print(f"{step.__name__} {self.run.path.name}")
        with workspace.noting_violation():
            step()

    @invariant()
    def scores_are_those_of_the_weights_they_name(self):
        for run in self.runs:
            with self.workspace.noting_violation():
                rules.check_stored_scores(run)
                if run.existing("config.yaml"):
                    rules.check_table_row(rules.table_row(run.path), run)

    def new_settings(self) -> Settings:
        self.seed += 1
        interfaces = ["command", "command", "train", "trainer"]
        if self.num_ranks == 1:
            interfaces.append("objects")
        return Settings(
            interface=self.choose(*interfaces),
            seed=self.seed,
            has_lora=self.has_lora,
            num_ranks=self.num_ranks,
            checkpoint_every=self.choose(1, None),
        )

    def finished_runs(self) -> list[Run]:
        files = "config.yaml", "metrics.csv", "summary.json"
        return [run for run in self.runs if len(run.existing(*files)) == len(files)]

    def continue_run(self, num_steps, interrupt=None):
        """Repeats the run's command, which may be refused only if there are results to lose."""
        run = self.run
        ckpt_path = "auto"
        if run.checkpoint:
            ckpt_path = self.choose("auto", "last", self.workspace.spell(run.checkpoint))
        may_refuse = not run.checkpoint and run.has_lost_files
        self.workspace.train(
            run, run.settings, num_steps, ckpt_path, interrupt=interrupt, may_refuse=may_refuse
        )

    def start(self):
        """Starts another run in a folder that is in use."""
        ckpt_path = None if self.run.checkpoint else self.choose(None, "auto", "last")
        self.workspace.train(self.run, self.new_settings(), 1, ckpt_path, may_refuse=True)

    def repeat(self):
        self.continue_run(self.run.num_steps)

    def resume(self):
        self.continue_run(self.run.num_steps + self.choose(1, 2))

    def stop(self):
        self.interrupt(self.choose(SIGINT, SIGTERM))

    def kill(self):
        self.interrupt(SIGKILL)

    def interrupt(self, signal):
        step = self.run.saved_step + self.choose(1, 2)
        print(f"  {signal.name} in step {step}")
        self.continue_run(step + 1, (signal, step))

    def change_setting(self):
        old = self.run.settings
        values = {
            "monitor": ["val/reward", "reward", None],
            "lr": [0.1, 0.15],
            "interface": ["command", "train", "trainer"],
        }
        name = self.choose("monitor", *values)
        value = self.choose(*(x for x in values[name] if x != getattr(old, name)))
        self.workspace.train(
            self.run,
            replace(old, **{name: value}),
            self.run.num_steps + 1,
            "last",
            resume=self.choose("exact", "weights"),
            may_refuse=name != "monitor",
        )

    def branch(self):
        """Resumes the run in a new folder, or in that of another run."""
        trunk = self.run
        new = Run(self.workspace.new_folder("run"), trunk.settings)
        self.run = self.choose(new, *(run for run in self.runs if run is not trunk))
        if self.run is new:
            self.runs.append(new)
        self.workspace.train(
            self.run,
            trunk.settings,
            trunk.saved_step + 1,
            self.workspace.spell(trunk.checkpoint),
            trunk=trunk,
            may_refuse=self.run is not new,
        )

    def evaluate(self):
        run = self.run
        weights = run.existing(*RUN_WEIGHTS)
        # A run's name means its latest weights, and is refused if only an earlier policy is left.
        latest = run.path / "policy" if has_final_policy(run.path) else run.checkpoint
        has_name = latest and run.existing("config.yaml")
        kind = self.choose("run", "run", "python", "file") if has_name else "file"
        if kind == "run":
            # `rlzoo.compare` shows the evaluation in this folder as that of the run.
            self.workspace.evaluate(run.path, latest, run.path / "evaluation/default")
        elif kind == "python":
            self.workspace.evaluate_in_python(run, latest)
        else:
            model = self.choose(*weights)
            self.workspace.evaluate(model, model, self.workspace.home / "evaluation")

    def interrupt_evaluation(self):
        self.workspace.interrupt_evaluation(self.run.path / "policy")

    def compare(self):
        self.workspace.compare(self.finished_runs())

    def export(self):
        checkpoint = self.choose(self.run.checkpoint, *self.run.existing("checkpoints/best.ckpt"))
        new = self.workspace.new_folder("model")
        self.workspace.export(checkpoint, self.choose(new, new, self.run.path / "policy"))

    def copy(self):
        source = self.run.path
        self.run = replace(self.run, path=self.workspace.new_folder("run"))
        self.runs.append(self.run)
        how = self.choose("whole", "following links", "without links", "without hidden files")
        print(f"  to {self.run.path.name}, {how}")

        def is_left_out(path: Path) -> bool:
            if path.is_symlink():
                return how == "without links" or not path.exists()
            return how == "without hidden files" and path.name.startswith(".")

        shutil.copytree(
            source,
            self.run.path,
            symlinks=how != "following links",
            ignore=lambda folder, names: [x for x in names if is_left_out(Path(folder, x))],
            copy_function=shutil.copy,
        )

    def move(self):
        self.run.path = self.run.path.rename(self.workspace.new_folder("run"))
        print(f"  to {self.run.path.name}")

    def delete(self):
        parts = [part for part in PARTS if any(self.run.path.glob(part))]
        part = self.choose(*4 * ["checkpoints"], *parts)
        print(f"  {part}")
        self.run.has_lost_files = True
        for path in list(self.run.path.glob(part)):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


def seeds() -> list[int]:
    """Returns the seeds that `SEQUENCES=FIRST-LAST` names, or else those of CI."""
    if "SEQUENCES" not in os.environ:
        return CI_SEEDS
    first, _, last = os.environ["SEQUENCES"].partition("-")
    return list(range(int(first), int(last or first) + 1))


@pytest.mark.deepspeed
@pytest.mark.parametrize("seed", seeds())
def test_no_sequence_loses_or_misreports_a_run(seed, tmp_path):
    workspace = Workspace(tmp_path)

    @hypothesis.seed(seed)
    def make_user():
        return User(workspace, has_lora=seed % 4 == 1, num_ranks=2 if seed % 10 == 9 else 1)

    run_state_machine_as_test(make_user, settings=ONE_SEQUENCE)
    assert not workspace.violations
