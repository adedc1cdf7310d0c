"""Runs a study's jobs (one per variant and seed) in parallel, with resumes and retries."""

import argparse
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from threading import Event

import torch

from rlzoo.cli.study.arguments import parse_seeds
from rlzoo.cli.study.changes import (
    FINGERPRINT,
    changed_jobs,
    describe_jobs,
    handle_changes,
    label_outdated_rows,
    record_start,
)
from rlzoo.cli.study.evaluation import Evaluation, plan_evaluation
from rlzoo.cli.study.metric import check_metric
from rlzoo.cli.study.output import StudyOutput, check_folders
from rlzoo.cli.study.overlap import compare_with_training_data
from rlzoo.cli.study.settings import (
    process_overrides,
    repeated_settings,
    start_overrides,
    variant_devices,
)
from rlzoo.cli.study.variants import Job, Variant, read_study
from rlzoo.config import texts
from rlzoo.config.repeated import as_overrides
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.figure_options import FigureOptions
from rlzoo.logs.machine import available_cores, machine_bytes
from rlzoo.logs.status import has_ended
from rlzoo.utils.own_files import require_own, reserve

# A run that was stopped by Ctrl-C has one of these exit codes.
INTERRUPTED = (128 + signal.SIGINT, -signal.SIGINT)
# The memory of one run of the tiny policy, including its verifier processes.
BYTES_PER_RUN = 3 * 10**9


def run_all(
    jobs: Sequence[Job],
    folder: Path,
    max_parallel: int,
    retries: int,
    on_end: Callable[[Job, Path], None],
    prefix: Sequence[str] = (),
    evaluation: Evaluation | None = None,
) -> list[Job]:
    """Runs or resumes all jobs that have not ended.

    Args:
        folder: the folder for the run directories and the runs' terminal output.
        max_parallel: the number of runs at the same time. They share GPUs if there are too few.
        retries: how often a failed run is resumed.
        on_end: called after each successful run, from several threads.
        prefix: the words to put before each command, such as `srun --gpus=1`.
        evaluation: the evaluation to do after each run, as part of the same job.

    Returns:
        The failed jobs.

    Raises:
        KeyboardInterrupt: after Ctrl-C, when the current runs have saved.
    """
    folder.mkdir(parents=True, exist_ok=True)
    slots: SimpleQueue[int] = SimpleQueue()
    for slot in range(max_parallel):
        slots.put(slot)
    slot_size = max_devices(job.variant for job in jobs) if torch.cuda.device_count() else 1
    start = time.monotonic()
    results = dict[Job, str]()
    stopped = Event()

    def run_job(job: Job) -> None:
        slot = slots.get()
        run_dir = folder / job.name
        try:
            attempt = partial(run, job, run_dir, (slot, slot_size), prefix, evaluation)
            if run_with_retries(attempt, retries, stopped):
                on_end(job, run_dir)
                results[job] = "done"
            elif stopped.is_set():
                return
            else:
                results[job] = f"failed {1 + retries} times: see {run_dir}.out"
        except UserError as error:
            results[job] = f"finished, but {error}"
        finally:
            slots.put(slot)
        minutes = (time.monotonic() - start) / 60
        count = len(results)
        remaining = (len(jobs) - count) * minutes / count
        print(
            f"{job.name} {results[job]}; {count} of {len(jobs)} runs;"
            f" {minutes:.0f} min, about {remaining:.0f} min remaining",
            flush=True,
        )

    run_in_threads(run_job, jobs, max_parallel, stopped)
    return [job for job, result in results.items() if result != "done"]


def run_with_retries(attempt: Callable[[], int], retries: int, stopped: Event) -> bool:
    """Calls `attempt` until it returns exit code 0, at most 1 + `retries` times.

    Returns whether an attempt succeeded.

    An attempt that is interrupted sets `stopped`, which prevents further attempts.
    """
    for _ in range(1 + retries):
        if stopped.is_set():
            return False
        code = attempt()
        if code == 0:
            return True
        if code in INTERRUPTED:
            stopped.set()
    return False


def run_in_threads(
    run_job: Callable[[Job], None], jobs: Sequence[Job], max_parallel: int, stopped: Event
) -> None:
    """Runs the jobs in a thread pool. On Ctrl-C, sets `stopped` and waits for running jobs."""
    with ThreadPoolExecutor(max_parallel) as pool:
        try:
            for future in [pool.submit(run_job, job) for job in jobs]:
                future.result()
        except KeyboardInterrupt:
            stopped.set()
            print(
                "\nStopping once the current runs have saved a checkpoint. Press Ctrl-C again to "
                "stop immediately.",
                file=sys.stderr,
            )
    if stopped.is_set():
        raise KeyboardInterrupt


def run(
    job: Job,
    run_dir: Path,
    slot: tuple[int, int],
    prefix: Sequence[str],
    evaluation: Evaluation | None,
) -> int:
    """Trains and evaluates one variant with one seed, and returns the exit code.

    Interrupted training is resumed, and work that is already done is skipped.

    Args:
        slot: the index of the parallel slot and the number of GPUs per slot; see `slot_gpus`.
    """
    start = partial(run_module, job, run_dir, slot, prefix)
    overrides = job.variant.overrides
    if not has_ended(run_dir):
        reserve(run_dir.parent, f"{run_dir.name}{FINGERPRINT}")
        record_start(job, run_dir)
        position = f"seed={job.seed}", f"run_dir={texts.text(str(run_dir))}"
        if code := start(
            "rlzoo.run", *overrides, *position, *start_overrides(job.variant, run_dir)
        ):
            return code
    if evaluation is None:
        return 0
    evaluation.forget_other_request(run_dir)
    if evaluation.is_done(run_dir):
        return 0
    processes = process_overrides(job.variant)
    repeated = as_overrides(repeated_settings(job.variant, job.seed))
    arguments = evaluation.arguments(run_dir)
    return start("rlzoo.cli.evaluate", *processes, *repeated, "num_threads=1", *arguments)


def run_module(
    job: Job, run_dir: Path, slot: tuple[int, int], prefix: Sequence[str], *arguments: str
) -> int:
    """Runs `python -m ARGUMENTS` on the job's GPUs, appending its output to `RUN_DIR.out`.

    With a `prefix` such as `srun`, the choice of GPUs is left to that command.
    """
    command = [*prefix, sys.executable, "-m", *arguments]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    if not prefix and torch.cuda.device_count():
        environment["CUDA_VISIBLE_DEVICES"] = slot_gpus(*slot, variant_devices(job.variant))
    with reserve(run_dir.parent, f"{run_dir.name}.out").open("a") as out:
        return subprocess.run(command, env=environment, stdout=out, stderr=out).returncode


def slot_gpus(slot: int, slot_size: int, count: int) -> str:
    """Returns CUDA_VISIBLE_DEVICES for a run that needs `count` GPUs.

    Each of the runs that train in parallel has a `slot`, which is a range of `slot_size` GPUs.

    The GPUs are chosen from those that this process may use.
    """
    all_gpus = ",".join(map(str, range(torch.cuda.device_count())))
    gpus = (os.environ.get("CUDA_VISIBLE_DEVICES") or all_gpus).split(",")
    return ",".join(gpus[(slot * slot_size + i) % len(gpus)] for i in range(min(count, len(gpus))))


def max_devices(variants: Iterable[Variant]) -> int:
    """Returns the largest number of GPUs that a run of any of these variants uses."""
    return max(map(variant_devices, set(variants)), default=1)


def default_parallel(variants: Sequence[Variant]) -> int:
    """Returns how many runs fit on this machine at once.

    The number of GPUs decides. Without GPUs, memory and CPU cores do.
    """
    if num_gpus := torch.cuda.device_count():
        return max(1, num_gpus // max_devices(variants))
    return max(1, min(available_cores(), machine_bytes() // BYTES_PER_RUN))


def finished_jobs(variants: Sequence[Variant], runs: Path) -> list[Job]:
    """Returns the (variant, seed) jobs that have a finished run in `runs`, for any seed."""
    by_folder = {variant.folder: variant for variant in variants}
    jobs = []
    for run_dir in filter(has_ended, sorted(runs.glob("*/"))):
        folder, _, seed = run_dir.name.rpartition("_")
        if folder in by_folder and seed.isdecimal():
            jobs.append(Job(by_folder[folder], int(seed)))
    return jobs


def describe_work(missing: Sequence[Job], num_jobs: int, max_parallel: int) -> str:
    """Returns the study's start-up message, which says which runs are left to do."""
    if not missing:
        return "Nothing is left to run."
    seeds = ", ".join(map(str, sorted({job.seed for job in missing})))
    runs = "1 run" if len(missing) == 1 else f"{len(missing)} runs"
    text = f"Starting {runs}, {min(max_parallel, len(missing))} at a time. Seeds: {seeds}."
    return f"{text} The study has {num_jobs} runs in total." if num_jobs > len(missing) else text


def run_study(args: argparse.Namespace) -> None:
    """Runs a study's unfinished jobs and writes its results, given the parsed command line."""
    study = read_study(args.folder)
    if args.against:
        study = study._replace(design=replace(study.design, against=args.against))
    selected = study.only(args.only).variants
    if args.metric is not None:
        check_metric(args.metric, study)
    runs = args.runs or Path("outputs") / args.folder.resolve().name
    evaluation = plan_evaluation(study.evaluation).continued_in(runs) if study.evaluation else None
    requested = [Job(variant, seed) for seed in parse_seeds(args.seeds) for variant in selected]
    jobs = list(dict.fromkeys([*requested, *finished_jobs(study.variants, runs)]))
    check_folders(args.folder, runs)
    beside_runs = [job.name + ending for job in jobs for ending in (".out", FINGERPRINT)]
    require_own(runs, beside_runs, "--runs")
    changed = handle_changes(jobs, runs, args.changed)
    figure = FigureOptions(args.columns, args.xlabel, args.ylabel, args.metric)
    output = StudyOutput(study, jobs, args.folder, runs, evaluation, figure)
    if args.keep or args.only:
        output.read_stored(without=[*changed], renewed=[] if args.keep else selected)
        label_outdated_rows(output.results, study.variants, runs)
    output.read_runs()
    missing = [job for job in jobs if job.variant in selected and output.lacks(job)]
    max_parallel = args.jobs or default_parallel(selected)
    print(describe_work(missing, len(jobs), max_parallel), flush=True)
    compared = [job for job in jobs if job in missing or has_ended(runs / job.name)]
    output.print_new_warnings(compare_with_training_data(compared, runs, evaluation, changed))
    prefix = shlex.split(args.through)
    failed = run_all(missing, runs, max_parallel, args.retries, output.add, prefix, evaluation)
    if evaluation and (owners := output.find_initial_models()):
        print(f"Evaluating the initial model of {', '.join(x.name for x in owners)}.", flush=True)
        initial = evaluation._replace(is_initial=True)
        # A failure costs only that row of the table, since the weights may be gone for good.
        run_all(owners, runs, max_parallel, args.retries, lambda *_: None, prefix, initial)
    output.finish()
    if args.changed != "keep" and (changed := changed_jobs(jobs, runs)):
        raise UserError(
            "Settings, data or code were changed while the study ran, so the table may mix two"
            f" versions:\n{describe_jobs(changed)}\nAdd --changed rerun to repeat these runs."
        )
    if failed:
        sys.exit(f"{len(failed)} runs failed. Fix them and run the same command again.")
    if args.metric is not None and output.results and not output.has_figure:
        sys.exit(
            f"No figure was created for {args.metric}. You can choose a different --metric "
            "without repeating any runs."
        )
