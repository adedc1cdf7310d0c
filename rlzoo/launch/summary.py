"""Writes `summary.json` and the plots when a run ends, and summarizes the run for the terminal."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from hydra.core.hydra_config import HydraConfig
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from rlzoo.callbacks.state import Run
from rlzoo.errors import UserError
from rlzoo.export import write_card
from rlzoo.logs.early_ends import main_fact
from rlzoo.logs.ledger import TOKEN_USES
from rlzoo.logs.loggers import AVG, VAL_REWARD, first_comparable_row, read_metrics, validated_ks
from rlzoo.logs.monitor import choose_mode
from rlzoo.logs.progress import format_count
from rlzoo.logs.prompt_counts import describe_prompts
from rlzoo.logs.run_settings import latest_settings
from rlzoo.logs.scores import VAL_AGREEMENT, ScoreHistory, score_history
from rlzoo.logs.status import read_summary
from rlzoo.migration.defaults import kept_choice
from rlzoo.migration.results import summarized_steps
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.own_files import reserve

log = logging.getLogger(__name__)

VAL_LOSS = "val/loss"


def summarize(
    run_dir: Path, cfg: DictConfig, run: Run, rollout_steps: int, exported: bool = True
) -> list[str]:
    """Writes `summary.json` and, with `report=true`, the plots.

    Shares are fractions of 1. `responses` and `tokens` include filtered responses and pilots, but
    not validation. `pilot_share` is the share of these responses that are pilots and were not
    trained on. `planning_share` (gradient norms and budgets) and `pilot_seconds_share` (generating
    and verifying pilots) are shares of the run's time.

    `val_avg_at_K` and `val_reward` each have a first, last and best value (see `ScoreHistory`). If
    a resume has changed what the score means, these cover only the rollout steps from `val_since`
    on. `token_fate` divides all generated tokens by their use; see
    `rlzoo.logs.ledger.Ledger.token_usage`.

    Args:
        exported: False if the policy could not be written.

    Returns:
        The lines to print.
    """
    ledger = run.ledger
    labels = choices(cfg)
    figures: dict[str, Any] = labels | {
        "responses": ledger.responses,
        "tokens": ledger.tokens,
        "updates": ledger.updates,
        "seconds": ledger.seconds,
        "planning_share": ledger.time_share("planning"),
        "pilot_seconds_share": ledger.time_share("pilot"),
        "token_fate": ledger.token_usage(),
        "pilot_share": ledger.counts["responses/pilot"] / max(1, ledger.responses),
        "rollout_steps": rollout_steps,
        "stopped_by": run.ended_by,
        "exported": exported,
        "ledger": ledger.row(),
    }
    if prompts := run.prompt_counts.figures():
        figures["prompts"] = prompts
    metrics = read_metrics(run_dir)
    if first_row := first_comparable_row(metrics):
        figures["val_since"] = int(metrics["rollout_step"][first_row])
    history = {name: x for name, x in validation_scores(run_dir).items() if x.trained}
    for name, values in history.items():
        key = name.replace("/", "_")
        figures[f"{key}_first"] = values.first
        figures[f"{key}_last"] = values.final()
        figures[f"{key}_best"] = values.best
    write_json(reserve(run_dir, "summary.json"), figures)
    if exported and (run_dir / "policy").is_dir():
        with report_may_fail("The model card"):
            write_card(run_dir / "policy", OmegaConf.create(latest_settings(run_dir)), figures)
    if cfg.report and metrics:
        with report_may_fail("The run's pictures"):
            instantiate(cfg.reporter, run_dir).plot(labels)
    fact = main_fact(run.rollouts.episodes) if run.rollouts is not None else None
    facts = ["", fact] if fact else []
    if not history:
        done = f"Done in {ledger.seconds:.0f} s. Everything is in {run_dir}."
        return [*facts, *describe_prompts(prompts), done]
    # A resumed run may also have avg@k columns for other values of k. The current k is preferred.
    current = f"{AVG}{cfg.datamodule.get('val_responses', 0)}"
    accuracies = [name for name in history if name.startswith(AVG)]
    column = current if current in history else [VAL_REWARD, *accuracies][-1]
    lines = [*paragraph(figures, run_dir, column, cfg.report), *monitor_line(cfg, run_dir, column)]
    # `facts` is not empty if most episodes ended without a result; it explains why. Further advice
    # would distract from that problem, so none is added.
    if facts:
        return [*facts, *lines]
    advice = None
    if cfg.report and has_not_risen(history[column].scores):
        with report_may_fail("The run's advice"):
            advice = instantiate(cfg.reporter, run_dir).advice()
    return [*lines, f"Next: {advice}"] if advice else lines


def write_report_page(run_dir: Path, cfg: DictConfig) -> None:
    with report_may_fail("report.html"):
        instantiate(cfg.reporter, run_dir).write_page()


@contextmanager
def report_may_fail(part: str) -> Iterator[None]:
    """Logs an error of the block as a warning, so that a failed report does not fail the run."""
    try:
        yield
    except Exception as error:
        message = f"{part} could not be written, which does not affect the run: {error}"
        log.warning(message, exc_info=not isinstance(error, UserError))


def monitor_line(cfg: DictConfig, run_dir: Path, column: str) -> list[str]:
    """Returns a note if `best.ckpt` is chosen by a metric other than the summary's score."""
    monitor = OmegaConf.select(cfg, "callbacks.checkpoint.monitor") or column
    is_printed = monitor in (column, "auto") or (column == VAL_REWARD and monitor.startswith(AVG))
    if is_printed or not (run_dir / "checkpoints" / "best.ckpt").exists():
        return []
    return [f"best.ckpt is chosen by {monitor}, not by the score above."]


def has_not_risen(scores: list[float]) -> bool:
    return len(scores) > 1 and scores[-1] <= scores[0]


NOTHING_LEARNT = (
    "Nothing was learned: every update was skipped, because no response had a nonzero advantage."
    ' For the reason, see the "no signal" lines above and degenerate_groups in metrics.csv.'
)
NO_GROUP_ENDED = (
    "Nothing was learned: the run stopped before any group of responses had finished, and only"
    " finished groups are trained on. Raise the run's limit or datamodule.partial_rollout_tokens."
)


def why_no_update(token_shares: dict[str, float]) -> str:
    has_groups = any(token_shares.get(name) for name in TOKEN_USES)
    return NO_GROUP_ENDED if token_shares.get("unfinished") and not has_groups else NOTHING_LEARNT


def has_final_files(run_dir: Path, rollout_steps: int) -> bool:
    """Returns whether the summary and policy export for this rollout step are already written."""
    figures = read_summary(run_dir)
    steps = summarized_steps(figures, rollout_steps)
    return bool(figures and steps == rollout_steps and figures.get("exported", True))


def sampler_time(figures: dict[str, Any]) -> str:
    """Describes the share of time spent on deciding how many responses each prompt gets.

    That covers generating pilot responses and setting budgets. Returns "" if it is negligible.
    """
    pilots = figures["pilot_seconds_share"]
    planning = figures["planning_share"]
    if pilots:
        return f"; pilots took {pilots:.0%} of the time, and budget allocation took {planning:.1%}"
    return f"; budget allocation took {planning:.1%} of the time" if planning >= 0.001 else ""


def paragraph(figures: dict[str, Any], run_dir: Path, column: str, has_report: bool) -> list[str]:
    """Returns the lines that report a run's results on the terminal."""
    key = column.replace("/", "_")
    first, last, best = (figures[f"{key}_{which}"] for which in ("first", "last", "best"))
    name = column.removeprefix("val/").replace("_at_", "@")
    style = ".1%"
    if column == VAL_REWARD:
        name = "mean reward"
        style = ".3g"
    updates = describe_updates(figures)
    return [
        "",
        f"Validation {name} went from {first:{style}} to {last:{style}} (best {best:{style}}) with"
        f" {figures['responses']:,} responses, {figures['tokens']:,} generated tokens and"
        f" {updates}, in {figures['seconds']:.0f} s{sampler_time(figures)}.",
        *restart_line(figures),
        *reward_line(figures, first, last),
        *([] if figures["updates"] else [why_no_update(figures["token_fate"])]),
        token_usage(figures["token_fate"]),
        *describe_prompts(figures.get("prompts")),
        outputs_line(run_dir, has_report),
    ]


def describe_updates(figures: dict[str, Any]) -> str:
    """Counts the applied updates, and the skipped ones, which `limits.max_updates` leaves out."""
    applied = format_count(figures["updates"], "update")
    counts = figures.get("ledger", {})
    skipped = sum(count for name, count in counts.items() if name.startswith("skipped/"))
    return f"{applied} ({skipped:,} more skipped)" if skipped else applied


def outputs_line(run_dir: Path, has_report: bool) -> str:
    uses = ["open report.html"] if has_report else []
    if (run_dir / "rollouts").is_dir():
        uses.append("read the responses in rollouts/")
    if (run_dir / "policy").is_dir():
        uses.append(f"{'and ' if uses else ''}load the policy from policy/")
    return f"Everything is in {run_dir}{': ' if uses else ''}{', '.join(uses)}."


def restart_line(figures: dict[str, Any]) -> list[str]:
    if "val_since" not in figures:
        return []
    return [
        (
            f"The meaning of the score changed at rollout step {figures['val_since']}, so earlier"
            " validations are excluded."
        )
    ]


def reward_line(figures: dict[str, Any], *accuracies: float) -> list[str]:
    """Reports the first and last validation reward, unless they just repeat the accuracy."""
    if "val_reward_last" not in figures:
        return []
    first = figures["val_reward_first"]
    last = figures["val_reward_last"]
    if "val_agreement_last" in figures:
        first, last = figures["val_agreement_first"], figures["val_agreement_last"]
        return [f"Agreement with the majority vote went from {first:.1%} to {last:.1%}."]
    if np.allclose((first, last), accuracies):
        return []
    return [f"The mean validation reward went from {first:.3g} to {last:.3g}."]


def token_usage(shares: dict[str, float]) -> str:
    """Returns a sentence on how the generated tokens were used. Shares below 0.5% are omitted."""
    names = {
        "credit": "had an advantage",
        "no_credit": "had an advantage of 0",
        "filtered": "were not trained on",
        "unfinished": "were in unfinished groups",
        "not_returned": "were only read by extend_rollouts",
        "ahead": "were for steps that were not reached",
        "discarded": "were discarded with unfinished groups",
        "pilot": "were pilots that were not trained on",
        "val": "were for validation",
    }
    uses = [f"{share:.0%} {names[name]}" for name, share in shares.items() if share >= 0.005]
    return f"Of all generated tokens, {', '.join(uses)}."


def validation_scores(run_dir: Path) -> dict[str, ScoreHistory]:
    """Reads the history of `val/reward`, `val/agreement` and each avg@k column from metrics.csv.

    It has only finite values, and none from before a resume that changed what the score means.
    """
    metrics = read_metrics(run_dir)
    names = [VAL_REWARD, VAL_AGREEMENT, *(f"{AVG}{k}" for k in validated_ks(metrics))]
    first_rows = {name: first_comparable_row(metrics, name) for name in names if name in metrics}
    histories = {
        name: score_history(metrics["rollout_step"][first:], metrics[name][first:])
        for name, first in first_rows.items()
    }
    return {name: history for name, history in histories.items() if history.scores}


def best_score(cfg: DictConfig) -> float | None:
    """Returns the run's highest validation score after training began, or None without any.

    The score is the first of these that the run has logged: the column that chooses `best.ckpt`,
    avg@k, the mean reward, and the loss of supervised training. A minimized column is negated.
    """
    metrics = read_metrics(Path(cfg.run_dir))
    monitor = OmegaConf.select(cfg, "callbacks.checkpoint.monitor")
    names = (monitor, f"{AVG}{cfg.datamodule.get('val_responses')}", VAL_REWARD, VAL_LOSS)
    column = next((name for name in names if name in metrics), None)
    if column is None:
        return None
    first = first_comparable_row(metrics, column)
    history = score_history(metrics["rollout_step"][first:], metrics[column][first:])
    mode = OmegaConf.select(cfg, "callbacks.checkpoint.mode") if column == monitor else None
    sign = -1 if choose_mode(column, mode or "auto") == "min" else 1
    return max((sign * score for score in history.trained), default=None)


def choices(cfg: DictConfig) -> dict[str, Any]:
    """Returns a run's labels: the chosen algo, sampler, model and data, and the seed."""
    groups = HydraConfig.get().runtime.choices if HydraConfig.initialized() else {}
    labels = {name: groups[name] for name in ("algo", "sampler", "model", "data") if name in groups}
    for group in ("algo", "sampler"):
        target = str((cfg.get(group) or {}).get("_target_", "rlzoo."))
        # A custom class is labelled with its class name.
        if not target.startswith("rlzoo.") or ".local." in target:
            labels[group] = target.rpartition(".")[2]
        elif choice := kept_choice(target):
            # A resumed run may keep this class, although Hydra has chosen the default.
            labels[group] = choice
    return labels | {"seed": cfg.seed}
