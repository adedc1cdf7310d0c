"""Evaluates models on benchmarks.

rlzoo evaluate model=DIR 'eval=[math500,aime24]' k=16    generates and scores responses
rlzoo evaluate model=DIR eval=heldout.jsonl              the same for a file of questions
rlzoo evaluate rescore=DIR                               scores existing responses again
rlzoo evaluate 'compare=[DIR_A,DIR_B]'                   a table of both, and a paired test
"""

import os
import re
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from omegaconf import DictConfig

from rlzoo.config.composition import compose_config, no_flag, quoted_homes
from rlzoo.config.config_file import expand_rewards
from rlzoo.config.origins import is_set_by_user, user_settings
from rlzoo.config.schema import check_values, include_base_model, node_types, raise_problems
from rlzoo.config.secrets import STORED
from rlzoo.errors import UserError, describe_raised, print_stack_trace, write_error
from rlzoo.evaluation.tables import SUFFIXES, TableFormat
from rlzoo.logs.details import log_to_terminal
from rlzoo.logs.folder_lock import make
from rlzoo.models.paths import model_directory
from rlzoo.redaction import redact
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.garbage import large_imports
from rlzoo.utils.own_files import require_own, reserve, write_text
from rlzoo.utils.values import (
    AtLeast0,
    AtLeast1,
    NonNegative,
    PathText,
    Seed,
    ShareAbove0,
    Text,
    Threads,
)

# These top-level settings apply to every benchmark of the evaluation.
SHARED_SETTINGS = (
    "k",
    "temperature",
    "top_p",
    "top_k",
    "max_response_tokens",
    "stop",
    "end_of_turn",
    "math_verify",
)
# The settings that `compare=` and `rescore=` use. These two modes generate no responses, so they
# need only a few.
READ_BY = {"compare": ("reference", "format"), "rescore": ("reward", "k", "math_verify", STORED)}
# Config keys that `rlzoo evaluate` sets itself. Each maps to the advice shown to a user who tries
# to override it.
DERIVED = {
    "datamodule.max_prompt_tokens": "Remove it: evaluation never drops a question for being too "
    "long.",
    "datamodule.max_response_tokens": "Set max_response_tokens.",
    "model.init_from": "Set model=CHECKPOINT.",
}
# The types of the settings in conf/evaluate.yaml.
EVALUATE: dict[str, Any] = {
    "run_dir": PathText,
    "copies": PathText | None,
    "seed": Seed,
    "num_threads": Threads | None,
    "debug": bool,
    "untrusted": bool,
    "head_dtype": Literal["auto", "float32", "model"],
    "k": AtLeast1 | None,
    "temperature": NonNegative | None,
    "top_p": ShareAbove0 | None,
    "top_k": AtLeast0 | None,
    "max_response_tokens": AtLeast1 | None,
    "stop": Text | Sequence[Text] | None,
    "end_of_turn": Literal["template", "eos_token"] | None,
    "math_verify": bool | None,
    "template": Text | None,
    "shared_limit": bool | None,
    "rescore": PathText | None,
    "compare": Sequence[PathText] | Mapping[str, PathText | Sequence[PathText]] | None,
    "reference": Text | None,
    "format": TableFormat,
    "trainer.accelerator": Literal["auto", "cpu", "gpu"],
    "trainer.devices": AtLeast1,
    "trainer.num_nodes": AtLeast1,
}


def main() -> None:
    """Runs `rlzoo evaluate`. Exits with code 2 after an error and with 130 after Ctrl-C."""
    log_to_terminal()
    arguments = sys.argv[1:]
    if not arguments or {"-h", "--help"} & set(arguments):
        names = ", ".join(suite_names())
        print(f"{__doc__}\nSettings: {conf_dir() / 'evaluate.yaml'}\nSuites: {names}")
        return
    run_dir = Path()
    try:
        check_arguments(arguments)
        cfg = configuration(command_overrides(arguments))
        run_dir = Path(cfg.run_dir)
        if cfg.compare is not None:
            compare(cfg)
        elif cfg.rescore is not None:
            from rlzoo.evaluation.conditions import check_rescorable
            from rlzoo.evaluation.runner import rescore_evaluation

            check_rescorable(Path(cfg.rescore).expanduser())
            rescore_evaluation(cfg)
        else:
            evaluate(cfg)
    except KeyboardInterrupt:
        print("\nInterrupted. Run the same command again to continue.", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
    except Exception as error:
        message = user_message(error, run_dir)
        if message is None or "debug=true" in map(str.lower, arguments):
            print_stack_trace()
        # Only the first process on each machine prints the error.
        if os.environ.get("LOCAL_RANK", "0") == "0":
            print(f"rlzoo: {redact(message or describe_raised(error))}", file=sys.stderr)
        sys.exit(2)


def command_overrides(arguments: Sequence[str]) -> list[str]:
    """Converts command-line arguments to Hydra overrides, expanding shorthands such as `model=`."""
    overrides = quoted_homes([*expand_rewards(arguments)])
    return [re.sub("^model=", "model.path=", text) for text in overrides]


def user_message(error: BaseException, run_dir: Path) -> str | None:
    """Returns the message for an error that the user can fix, or None if the error is a bug."""
    next_step = "The responses generated so far are saved: run the same command again to continue."
    cause: BaseException | None = error
    while cause is not None:
        problem = cause if isinstance(cause, UserError) else write_error(cause, run_dir, next_step)
        if isinstance(problem, UserError):
            return str(problem)
        if problem:
            return f"The disk is full: {problem}. Free some space. {next_step}"
        cause = cause.__cause__ or cause.__context__
    return None


def configuration(overrides: Sequence[str]) -> DictConfig:
    """Returns the settings of conf/evaluate.yaml with the command line's overrides applied.

    A top-level setting such as `k` is copied to every suite, unless the command line sets it for
    that suite, as in `eval.NAME.k=`.
    """
    overrides = [f"++{x}" if x.startswith(f"{STORED}.") else x for x in overrides]
    cfg = compose_config(overrides, "evaluate")
    settings = user_settings(cfg)
    if cfg.template is not None:
        templates = [f"data/template@eval.{name}.data.template={cfg.template}" for name in cfg.eval]
        # The user's overrides come last, so that a template for one suite wins.
        cfg = compose_config([*templates, *overrides], "evaluate")
    for name, suite in cfg.eval.items():
        for key in SHARED_SETTINGS:
            if cfg[key] is not None and not is_set_by_user(cfg, f"eval.{name}.{key}"):
                suite[key] = cfg[key]
        if cfg.copies is not None and suite.path is None and suite.files:
            suite.path = find_copy(name, str(cfg.copies), suite.files)
    check_evaluation(cfg)
    check_unused(cfg, settings)
    return cfg


def check_unused(cfg: DictConfig, settings: Mapping[str, str]) -> None:
    """Rejects overrides of keys that `rlzoo evaluate` sets, and warns of unused overrides.

    Args:
        settings: the user's overrides, by full key.
    """
    action = next((name for name in READ_BY if cfg[name] is not None), None)
    messages = []
    for key, override in settings.items():
        root = key.partition(".")[0]
        if key in DERIVED:
            raise UserError(
                f"{override}: {key} is set automatically during evaluation. {DERIVED[key]}"
            )
        if action and root not in (action, "run_dir", "debug", "untrusted", *READ_BY[action]):
            messages.append(f"{override} has no effect with {action}=.")
        elif not action and root in READ_BY["compare"]:
            messages.append(f"{override} has no effect without compare=.")
    # An override with braces sets several keys, but is named once.
    for message in dict.fromkeys(messages):
        print(message, file=sys.stderr)


def find_copy(name: str, folder: str, files: Sequence[str]) -> str:
    """Searches a folder and its subfolders for the local copy of a benchmark's questions.

    Args:
        name: the name of the suite.
        folder: the folder to search, from the setting `copies`.
        files: possible file names without suffix, such as `gsm8k/test`. If none exists, a file with
            the suite's name is used.
    """
    # Imported lazily, since it loads NumPy.
    from rlzoo.data.files import file_format

    folders = [*folders_below(Path(folder).expanduser())]

    def data_files(stems: Sequence[str]) -> list[str]:
        matches = (x for parent in folders for stem in stems for x in parent.glob(f"{stem}.*"))
        # Links may lead to one file by several paths.
        paths = {x.resolve(): str(x) for x in sorted(matches) if file_format(x)}
        return sorted(paths.values())

    copies = data_files(files) or data_files([name])
    if len(copies) != 1:
        problem = "has several copies" if copies else "has no copy"
        raise UserError(
            f"copies={folder} {problem} of {name}: {', '.join(copies[:3]) or ', '.join(files)}. Set"
            f" eval.{name}.path=FILE."
        )
    return copies[0]


def folders_below(root: Path) -> Iterator[Path]:
    """Yields a folder and each of its subfolders once. Unlike `Path.rglob`, it follows links."""
    visited = set()
    for folder, subfolders, _ in os.walk(root, followlinks=True):
        target = Path(folder).resolve()
        if target in visited:
            subfolders.clear()
            continue
        visited.add(target)
        subfolders.sort()
        yield Path(folder)


def check_arguments(arguments: Sequence[str]) -> None:
    """Raises a UserError for `--flags`, and for a model or suite given without its `KEY=`."""
    if flags := [text for text in arguments if text.startswith("--")]:
        raise no_flag(flags[0], arguments)
    names = [text for text in arguments if re.fullmatch(r"[^=~,\[\]{}][^=\[\]{}]*", text)]
    if names:
        raise UserError(
            f"{names[0]!r} is not a valid setting. Use KEY=VALUE, as in model=DIR eval=SUITE."
        )


def suite_names() -> list[str]:
    return sorted(x.stem for x in (conf_dir() / "eval").glob("*.yaml") if x.stem != "shared")


def check_evaluation(cfg: DictConfig) -> None:
    """Checks the types and values of the evaluation settings, like `check_settings` for a run."""
    include_base_model(cfg.model)
    path = cfg.model.path
    generates = cfg.compare is None and cfg.rescore is None and bool(cfg.eval)
    if generates and isinstance(path, str) and not Path(path).expanduser().exists():
        # Called only to report a wrong model path early, before PyTorch is imported.
        model_directory(path, "model")
    problems: dict[str, str] = {}
    # Checked separately, because the usual type error would print the value, which may be a secret.
    if not isinstance(cfg.get(STORED), DictConfig | None):
        problems[STORED] = f"must be a mapping. Set each value as {STORED}.KEY=VALUE."

    def types() -> Iterator[tuple[str, Any]]:
        yield from EVALUATE.items()
        groups = ["reward"] if cfg.model.path is None else ["reward", "engine", "model"]
        if cfg.get("environment") is not None:
            groups.append("environment")
        for key in (*groups, *(f"eval.{name}" for name in cfg.eval)):
            yield from node_types(cfg, key, problems)

    check_values(cfg, types(), problems)
    raise_problems(problems)
    if cfg.untrusted and cfg.model.trust_remote_code:
        raise UserError(
            "untrusted=true forbids running a model's code, but model.trust_remote_code=true "
            "allows it. Remove one of them."
        )


def evaluate(cfg: DictConfig) -> None:
    """Generates the missing responses of each benchmark, and writes and prints the metrics."""
    if not cfg.eval:
        names = ", ".join(suite_names())
        raise UserError(
            f"eval= is required, such as 'eval=[math500,aime24]'. Available suites: {names}."
        )
    if cfg.model.path is None:
        raise UserError(
            "model= is required. Pass a model directory, a checkpoint, a run directory or a Hub "
            "model name."
        )
    with large_imports():
        from rlzoo.evaluation.runner import evaluate_model

    evaluate_model(cfg)


def compare(cfg: DictConfig) -> None:
    """Compares stored evaluations, and prints and saves a score table with paired tests."""
    from rlzoo.evaluation.report.comparison.folders import compare_folders, named_folders
    from rlzoo.evaluation.report.comparison.formats import all_pairs, format_comparison

    too_few = "compare= needs the folders of at least two different evaluations: [A,B]."
    if len(cfg.compare) > 1 and len(set(cfg.compare)) == 1:
        raise UserError(too_few)
    comparison = compare_folders(named_folders(cfg.compare), reference=cfg.reference)
    if len(comparison.rows) < 2:
        raise UserError(too_few)
    if not comparison.metrics:
        reasons = " ".join([*comparison.notes, *comparison.warnings])
        raise UserError(f"{reasons} Evaluate all models on the same files.")
    run_dir = Path("outputs/evaluation/comparison" if cfg.run_dir == "auto" else cfg.run_dir)
    make(run_dir)
    names = [f"comparison.{suffix}" for suffix in (*SUFFIXES.values(), "json")]
    require_own(run_dir, names, "run_dir")
    for kind, suffix in SUFFIXES.items():
        write_text(run_dir, f"comparison.{suffix}", format_comparison(comparison, kind))
    write_json(reserve(run_dir, "comparison.json"), all_pairs(comparison))
    print(format_comparison(comparison, cfg.format), end="")
    if cfg.format == "markdown":
        print(f"\nAll files are in {run_dir}.")


if __name__ == "__main__":
    main()
