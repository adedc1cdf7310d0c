"""A study's `eval:` key, which evaluates each run's final policy on held-out questions."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.config.names import to_container
from rlzoo.config.suite_files import suite_name
from rlzoo.config.texts import text
from rlzoo.data.files import find_files, has_splits
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import has_shared_limit, read_conditions
from rlzoo.evaluation.provenance import is_of_latest_weights
from rlzoo.evaluation.scores import FIGURES, is_finished, read_figures
from rlzoo.records.digests import short_digest
from rlzoo.records.effects import Caller
from rlzoo.records.record import make_record
from rlzoo.redaction import without_passwords

SET_BY_STUDY = ("model", "model.path", "run_dir", "compare", "rescore")
KEEPS_RESPONSES = re.compile(r"(eval|(eval\.\w+\.)?k|trainer\.devices)=")
# This file in an evaluation's folder stores the command-line overrides of the latest evaluation
# that used the folder.
REQUEST = "request.txt"


class Evaluation(NamedTuple):
    overrides: tuple[str, ...]  # the arguments for `rlzoo evaluate`
    # Hashes of the user's code and of the local files that the evaluation's settings refer to, such
    # as question files or a reward model's weights.
    files: tuple[str, ...]
    # Maps a benchmark's name to the name shown in the results table, if the two differ.
    suites: dict[str, str]
    # Extra overrides that keep the evaluation of new runs comparable with the stored evaluations.
    inherited: tuple[str, ...] = ()
    # Whether the model with which a run began is evaluated, in place of its final policy.
    is_initial: bool = False

    @property
    def folder(self) -> str:
        """The evaluation's folder, relative to a run directory.

        Other suites or another k reuse the folder and add to its responses. Other sampling
        settings, question files or code may change the scores, so they get another folder.
        """
        sampling = [x for x in self.overrides if not KEEPS_RESPONSES.match(x)]
        content = " ".join(sorted([*sampling, *self.files]))
        parent = "initial_evaluation" if self.is_initial else "evaluation"
        return f"{parent}/study-{short_digest(content.encode())}"

    def continued_in(self, runs: Path) -> Evaluation:
        """Returns this evaluation, adjusted to match the evaluations already stored in `runs`.

        It takes over their way of limiting the response length.
        """
        if any(map(has_shared_limit, runs.glob(f"*/{self.folder}"))):
            return self._replace(inherited=("shared_limit=true",))
        return self

    def model(self, run_dir: Path) -> Path:
        """Returns the `model=` of `rlzoo evaluate` for a run."""
        return run_dir / "config.yaml" if self.is_initial else run_dir

    def arguments(self, run_dir: Path) -> list[str]:
        model = text(str(self.model(run_dir)))
        folder = text(str(run_dir / self.folder))
        return [*self.inherited, *self.overrides, f"model={model}", f"run_dir={folder}"]

    def is_done(self, run_dir: Path) -> bool:
        """Returns whether the evaluated model has all its responses, each with a grade."""
        folder = run_dir / self.folder
        figures = read_figures(folder)
        return bool(figures) and all(
            not metrics.get("ungraded")
            and is_finished(folder, suite, metrics.get("k"))
            and (
                self.is_initial
                or is_of_latest_weights(read_conditions(folder, suite), run_dir) is not False
            )
            for suite, metrics in figures.items()
        )

    def forget_other_request(self, run_dir: Path) -> None:
        """Deletes a run's saved scores if the benchmarks or k (responses per question) changed.

        The responses are kept.
        """
        file = run_dir / self.folder / REQUEST
        request = without_passwords("\n".join([*self.overrides, ""]))
        if not file.exists() or file.read_text("utf-8") != request:
            file.with_name(FIGURES).unlink(missing_ok=True)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(request, "utf-8")


def plan_evaluation(items: Sequence[str]) -> Evaluation:
    """Parses and checks a study's `eval:` key, so that mistakes are reported before training.

    Args:
        items: suite names, file paths and overrides for `rlzoo evaluate`.
    """
    names = [item for item in items if "=" not in item]
    overrides = [item for item in items if "=" in item]
    if names:
        overrides.insert(0, f"eval={text(names)}")
    keys = [override.partition("=")[0] for override in overrides]
    if keys.count("eval") != 1 or {*keys} & {*SET_BY_STUDY}:
        raise UserError(
            f"eval: {list(items)} must list its suites or files once, such as [heldout.jsonl, "
            f"math500, k=8], and must not set any of {', '.join(SET_BY_STUDY)}."
        )
    cfg = configuration(command_overrides(overrides))
    suites = cfg.eval
    paths = {name: suite.path for name, suite in suites.items() if suite.path}
    try:
        for path in paths.values():
            if not has_splits(path):
                find_files(path)
    except UserError as error:
        raise UserError(f"eval: {str(error).removeprefix('data.path=')}") from error
    settings = to_container(cfg, resolve=True)
    digests = make_record(settings, Caller.STORED_RESULT, run_dir=cfg.run_dir).digests.values()
    name = suite_name(paths.get("file", "file"))
    titles = {"file": name} if "file" in suites and name not in suites else {}
    return Evaluation(tuple(overrides), tuple(digests), titles)
