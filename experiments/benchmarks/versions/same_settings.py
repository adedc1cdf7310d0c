"""Do the documented commands get the same settings as in another version?

    rlzoo bench same_settings CHECKOUT [PATH ...]

Composes and checks the settings of each `rlzoo run` and `rlzoo evaluate` in the Markdown files of
CHECKOUT, of each of its recipes, and of each variant of its studies, with both versions. Nothing
trains, so values that depend on the model's size or the data stay placeholders. Prints every
difference in settings, warnings and refusals, and exits with 1 if there is one. With paths, such as
docs/guide, only the files below them count.
"""

import argparse
import contextlib
import io
import json
import logging
import os
import re
import shlex
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

PATTERNS = (
    "README.md",
    "docs/**/*.md",
    "experiments/**/*.md",
    "conf/experiment/**/*.yaml",
    "experiments/**/variants.yaml",
)
BLOCK = re.compile(r"^ *```\w*\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"(?:# Needs .*\n)?# ([\w/]+\.(?:py|yaml))\b")
COMMAND = re.compile(r"(?:\brlzoo |-m rlzoo(?:\.| ))((?:run|evaluate) [^`\n]*)")

Outcome = dict[str, str]


def commands_in(file: Path) -> Iterator[list[str]]:
    """Yields the name and the arguments of each command that a page, a recipe or a study has."""
    from rlzoo.cli.study.variants import read_study

    if file.name == "variants.yaml":
        yield from (["run", *variant.overrides] for variant in read_study(file.parent).variants)
    elif file.suffix == ".yaml":
        name = file.with_suffix("").as_posix().rpartition("conf/experiment/")[2]
        yield ["run", f"experiment={name}"]
    else:
        for line in COMMAND.findall(file.read_text("utf-8").replace("\\\n", " ")):
            # A sentence that only begins like a command may have an open quote.
            with contextlib.suppress(ValueError):
                words = shlex.split(line, comments=True)
                if any("=" in word or word == "--config" for word in words):
                    yield words


def save_examples(page: Path) -> None:
    """Saves the modules and files of settings that a page prints, as its reader would."""
    for block in map(textwrap.dedent, BLOCK.findall(page.read_text("utf-8"))):
        if match := FILE_NAME.match(block):
            file = Path(match[1])
            file.parent.mkdir(parents=True, exist_ok=True)
            with file.open("a" if file.suffix == ".py" else "w") as stream:
                stream.write(block)


@contextlib.contextmanager
def in_new_folder(folder: Path) -> Iterator[None]:
    """Works in a new folder, and afterwards forgets its modules, whose names other pages reuse."""
    folder.mkdir(parents=True)
    sys.path.insert(0, str(folder))
    with contextlib.chdir(folder):
        yield
    sys.path.remove(str(folder))
    for file in folder.glob("*.py"):
        sys.modules.pop(file.stem, None)


def checked_settings(command: str, *arguments: str) -> Outcome:
    """Returns the settings that a command starts with, by dotted key."""
    from omegaconf import OmegaConf

    from rlzoo.cli.evaluate import command_overrides, configuration
    from rlzoo.config.python_overrides import configured_by
    from rlzoo.launch.inputs import check_start
    from rlzoo.launch.preflight import warn_unused
    from rlzoo.run import expand_arguments
    from rlzoo.utils.plain_values import leaves

    if command == "evaluate":
        cfg = configuration(command_overrides(arguments))
    else:
        # With plan=true, the start reads neither model nor data.
        with configured_by([*expand_arguments([*arguments]), "plan=true"], {}) as cfg:
            check_start(cfg)
            warn_unused(cfg)
        # Later commands of the page may repeat or evaluate this run.
        Path(cfg.run_dir).mkdir(parents=True, exist_ok=True)
        OmegaConf.save(cfg, Path(cfg.run_dir, "config.yaml"), resolve=True)
    return {key: repr(value) for key, value in leaves(OmegaConf.to_container(cfg))}


def outcome_of(words: Sequence[str]) -> Outcome:
    """Returns a command's settings or its refusal, and what it prints or logs."""
    output = io.StringIO()
    logging.basicConfig(stream=output, format="%(message)s", force=True)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        try:
            outcome = checked_settings(*words)
        # A command may lack a file or a module of its reader. Both versions must then fail equally.
        except (Exception, SystemExit) as error:
            outcome = {"refusal": f"{type(error).__name__}: {error}"}
    return outcome | {"messages": output.getvalue()}


def compose_all(folder: Path, checkout: Path, paths: Sequence[str]) -> dict[str, Outcome]:
    """Returns the outcome of each command of `checkout`, with the rlzoo of this process."""
    from tests.helpers.memoized import memoize_hydra

    memoize_hydra()
    outcomes = {}
    for file in sorted(file for pattern in PATTERNS for file in checkout.glob(pattern)):
        name = file.relative_to(checkout)
        if paths and not any(map(name.is_relative_to, paths)):
            continue
        with in_new_folder(folder / name):
            save_examples(file)
            for words in dict.fromkeys(map(tuple, commands_in(file))):
                outcomes[f"{name}: {shlex.join(words)}"] = outcome_of(words)
    return outcomes


def outcomes_with(version: Path, checkout: Path, paths: Sequence[str]) -> dict[str, Outcome]:
    """Runs `compose_all` of the checkout `version`, in a process that imports rlzoo from there."""
    script = version / "experiments/benchmarks/versions/same_settings.py"
    environment = {"PYTHONPATH": str(version), "HF_HUB_OFFLINE": "1", "RLZOO_RUN_NAME": "run"}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-P", str(script), folder, str(checkout), *paths]
        subprocess.run(command, env={**os.environ, **environment}, check=True)
        text = Path(folder, "outcomes.json").read_text()
    outcomes: dict[str, Outcome] = json.loads(text.replace(folder, "").replace(str(version), ""))
    return outcomes


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench same_settings", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("paths", nargs="*", help="files or folders within that checkout")
    options = parser.parse_args(argv)
    from rlzoo.migration.import_paths import current_path
    from rlzoo_bench import ROOT

    checkout = options.checkout.absolute()
    others = outcomes_with(checkout, checkout, options.paths)
    outcomes = outcomes_with(ROOT, checkout, options.paths)
    differences = 0
    for command, outcome in outcomes.items():
        # Values are compared by their `repr`. A class that has moved is no difference.
        other = {
            key: re.sub(r"(?<=^')[\w.]+(?='$)", lambda path: current_path(path[0]), value)
            for key, value in others[command].items()
        }
        for key in sorted(outcome.keys() | other.keys()):
            if outcome.get(key) != other.get(key):
                print(f"{command}\n  {key}: {other.get(key)!r} -> {outcome.get(key)!r}")
                differences += 1
    refused = sum("refusal" in outcome for outcome in outcomes.values())
    print(f"{len(outcomes)} commands, {refused} of them refused, {differences} differences")
    sys.exit(differences > 0)


# This runs in a process of its own, with either version.
if __name__ == "__main__":
    results = compose_all(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
    Path(sys.argv[1], "outcomes.json").write_text(json.dumps(results))
