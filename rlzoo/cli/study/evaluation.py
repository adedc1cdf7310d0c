"""`eval:` of a study: the evaluation of each run's final policy on held-out questions."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.compatibility.digests import NUM_PARTS, released_part
from rlzoo.config.digests import short_digest
from rlzoo.config.effects import Caller
from rlzoo.config.names import to_container
from rlzoo.config.records import make_record
from rlzoo.config.suite_files import suite_name
from rlzoo.config.texts import text
from rlzoo.data.files import find_files, has_splits
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import has_shared_limit
from rlzoo.evaluation.report.comparison.folders import FIGURES

SET_BY_STUDY = ("model", "model.path", "run_dir", "compare", "rescore")
KEEPS_RESPONSES = re.compile(r"(eval|(eval\.\w+\.)?k|trainer\.devices)=")
REQUEST = "request.txt"  # in the folder of an evaluation


class Evaluation(NamedTuple):
    overrides: tuple[str, ...]  # of `rlzoo evaluate`
    files: tuple[str, ...]  # a digest of each local file of questions, and of the user's code
    suites: dict[str, str]  # see `StudyIndex`
    inherited: tuple[str, ...] = ()  # overrides that make further runs comparable with stored ones

    @property
    def folder(self) -> str:
        """In a run directory. Other suites or another k add to its responses. Other sampling has
        another folder, and so have other files or other code, which may change the scores."""
        sampling = [x for x in self.overrides if not KEEPS_RESPONSES.match(x)]
        content = " ".join(sorted([*sampling, *self.files]))
        return f"evaluation/study-{short_digest(content.encode())}"

    def continued_in(self, runs: Path) -> "Evaluation":
        """This evaluation, with the folders and the length limits that the study began with."""
        evaluation = self.with_stored_folder(runs)
        if any(map(has_shared_limit, runs.glob(f"*/{evaluation.folder}"))):
            return evaluation._replace(inherited=("shared_limit=true",))
        return evaluation

    def with_stored_folder(self, runs: Path) -> "Evaluation":
        """This evaluation, in the folders of a released version if that has begun it. Their name
        differs if a setting names local weights, such as those of a reward model."""
        for num_parts in NUM_PARTS:
            released = self._replace(files=tuple(released_part(x, num_parts) for x in self.files))
            if any(runs.glob(f"*/{released.folder}")):
                return released
        return self

    def arguments(self, run_dir: Path) -> list[str]:
        is_exported = (run_dir / "policy").exists()  # else the run stands for its best weights
        model = text(str(run_dir if is_exported else run_dir / "checkpoints" / "last.ckpt"))
        folder = text(str(run_dir / self.folder))
        return [*self.inherited, *self.overrides, f"model={model}", f"run_dir={folder}"]

    def is_done(self, run_dir: Path) -> bool:
        """Whether it has figures, and no response that is yet to be graded."""
        file = run_dir / self.folder / FIGURES
        if not file.exists():
            return False
        return not any(suite.get("ungraded") for suite in json.loads(file.read_bytes()).values())

    def forget_other_request(self, run_dir: Path) -> None:
        """Removes the figures of other suites or another k. Their responses stay."""
        file = run_dir / self.folder / REQUEST
        request = "\n".join([*self.overrides, ""])
        if not file.exists() or file.read_text("utf-8") != request:
            file.with_name(FIGURES).unlink(missing_ok=True)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(request, "utf-8")


def plan_evaluation(items: Sequence[str]) -> Evaluation:
    """Checks `eval:`, so that a mistake shows before anything trains.

    Args:
        items: suites, files, and overrides of `rlzoo evaluate`.
    """
    names = [item for item in items if "=" not in item]
    overrides = [item for item in items if "=" in item]
    if names:
        overrides.insert(0, f"eval={text(names)}")
    keys = [override.partition("=")[0] for override in overrides]
    if keys.count("eval") != 1 or {*keys} & {*SET_BY_STUDY}:
        raise UserError(
            f"eval: {list(items)} must name its suites or files once, such as [heldout.jsonl,"
            f" math500, k=8], and set none of {', '.join(SET_BY_STUDY)}."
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
