"""Finds a run's latest weights, which are not in `policy/` if training has continued since."""

from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.logs.run_settings import resume_files
from rlzoo.logs.status import EXPORTED_CHECKPOINT, has_final_policy, read_summary
from rlzoo.models.checkpoints import best_weights, last_checkpoint


def latest_weights(run_dir: Path) -> tuple[Path, str] | None:
    """Returns the folder or checkpoint with a run's latest weights, and a description of it.

    The result is None if the run has saved no weights.

    Raises:
        UserError: the run has no last checkpoint, and its `policy/` is outdated.
    """
    policy = run_dir / "policy"
    last = last_checkpoint(run_dir / "checkpoints")
    if has_final_policy(run_dir):
        return policy, "the final policy"
    if last.exists():
        return last, "the last checkpoint"
    if policy.is_dir():
        check_policy_is_latest(run_dir)
        return policy, "the exported policy"
    best = best_weights(run_dir / "checkpoints")
    return (best, "the best checkpoint, since the run has no other") if best.exists() else None


def check_policy_is_latest(run_dir: Path) -> None:
    """Raises a UserError if a run has trained since its end, at which `policy/` was exported."""
    summary = read_summary(run_dir)
    if not summary or not resume_files(run_dir) or has_final_policy(run_dir):
        return
    policy = run_dir / "policy"
    last = last_checkpoint(run_dir / "checkpoints")
    if summary.get(EXPORTED_CHECKPOINT) == last.resolve().name:
        return
    export = f" To get the latest weights, remove that folder and run: rlzoo export {last} {policy}"
    raise UserError(
        f"The run in {run_dir} was resumed after it exported its policy, so {policy} is out of"
        f" date. To use those earlier weights anyway, load {policy} itself."
        f"{export if last.exists() else ''}"
    )
