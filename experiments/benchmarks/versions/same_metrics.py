"""Does this version compute the same metrics as another one?

    rlzoo bench same_metrics CHECKOUT [NAME ...]

Trains for four rollout steps at seed 0 with each algorithm, and with GRPO and each sampler, and in
the other ways to generate: in this checkout and in another one, such as a `git worktree` of an
earlier commit. Prints every difference in metrics.csv, columns of time aside, and exits with 1 if
there is one. New columns do not count, and algorithms that the other version lacks do not run. With
names, only these run. All take about five minutes of a core for each checkout.
"""

import argparse
import contextlib
import io
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

PARTS = ("shared", "clipped")  # of other files in conf/algo
SHARED = (
    *("logger=csv", "report=false", "val_every=0", "seed=0", "num_threads=1"),
    *("data.num_train=64", "data.num_val=4"),
)
ONLINE = (
    *("engine=transformers", "algo.updates=2", "limits.max_responses=96"),
    "algo.old_logprobs=trainer",  # the default has differed by rounding since aa0b002
    *("datamodule.prompts_per_epoch=8", "datamodule.responses_per_prompt=8"),
    *("datamodule.responses_per_step=32", "datamodule.max_response_tokens=24"),
)
OPTIONS = {  # that an algorithm needs
    "gdpo": ("reward=accuracy_format",),
    "opd": ("algo.teacher=tiny",),
}
ONE_STEP = ("pipeline=one_step", "engine=transformers_process", "algo.tis_cap=2.0")
LONG_EPOCHS = ("datamodule.prompts_per_epoch=12", "limits.max_responses=192")
GENERATION = {
    "one_step": ("sampler=uniform", *ONE_STEP, *LONG_EPOCHS),
    "one_step_gvm": ("sampler=gvm", *ONE_STEP, *LONG_EPOCHS),
    "partial": ("sampler=uniform", "datamodule.partial_rollout_tokens=8", *LONG_EPOCHS),
}


def cases(conf: Path, names: Sequence[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Name and overrides of each run."""
    algorithms, samplers = (
        sorted(path.stem for path in (conf / group).glob("*.yaml")) for group in ("algo", "sampler")
    )
    for name in algorithms:
        if name not in PARTS and (not names or name in names):
            kind = ("limits.max_updates=3",) if name == "sft" else ("sampler=uniform", *ONLINE)
            yield name, (f"algo={name}", *kind, *OPTIONS.get(name, ()))
    for name in samplers:
        if not names or name in names:
            yield f"grpo_{name}", ("algo=grpo", f"sampler={name}", *ONLINE)
    for name, overrides in GENERATION.items():
        if not names or name in names:
            yield name, ("algo=grpo", *ONLINE, *overrides)


def train(folder: Path, conf: Path, names: Sequence[str]) -> None:
    """Runs all cases in this process, with the version of rlzoo that it imports."""
    from rlzoo.run import main as run

    for name, overrides in cases(conf, names):
        output = io.StringIO()
        sys.argv = ["rlzoo run", *SHARED, *overrides, f"run_dir={folder / name}"]
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            with contextlib.suppress(SystemExit):
                run()
        if not (folder / name / "metrics.csv").exists():
            print(f"{name} has not trained:\n{output.getvalue()[-1000:]}", flush=True)


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench same_metrics", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("names", nargs="*", help=f"algorithms, samplers, {', '.join(GENERATION)}")
    options = parser.parse_args(argv)
    from rlzoo_bench import ROOT
    from rlzoo_bench.helpers._equal import equal_but_time

    differences = 0
    with tempfile.TemporaryDirectory() as folder:
        for checkout, name in ((ROOT, "this"), (options.checkout.absolute(), "other")):
            command = [sys.executable, "-P", __file__, f"{folder}/{name}", str(options.checkout)]
            environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
            subprocess.run([*command, *options.names], env=environment, check=True)
        for run in sorted(Path(folder, "this").iterdir()):
            other = Path(folder, "other", run.name, "metrics.csv")
            for difference in equal_but_time(run / "metrics.csv", other):
                print(f"{run.name}: {difference}")
                is_new_column = difference.endswith(f"only in {run / 'metrics.csv'}")
                if not is_new_column:
                    differences += 1
        print(f"{len(list(Path(folder, 'this').iterdir()))} runs, {differences} differences")
    sys.exit(differences > 0)


if __name__ == "__main__":  # in a process of its own, with either version
    train(Path(sys.argv[1]), Path(sys.argv[2]) / "conf", sys.argv[3:])
