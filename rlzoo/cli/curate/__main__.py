"""Removes unsuitable questions from a data set, in stages.

rlzoo curate data=file data.path=questions.jsonl run_dir=outputs/questions
rlzoo curate data=numina_cot 'curate=[exact_duplicates,overlap]'
"""

import logging
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from datasets import Dataset
from hydra.utils import instantiate
from omegaconf import DictConfig

from rlzoo.cli.curate.pipeline import report, run_stages, summary_table
from rlzoo.cli.curate.stage import TEXTS, load_rows, readable, write_rows
from rlzoo.config.composition import compose_config, quoted_homes
from rlzoo.config.folder import conf_dir
from rlzoo.config.names import to_container
from rlzoo.config.schema import check_values, node_types, raise_problems
from rlzoo.config.source_nodes import is_mixture
from rlzoo.errors import UserError, describe_raised
from rlzoo.launch.run_dir import claim
from rlzoo.run import INTERRUPTED, explain
from rlzoo.values import PathText, Text

ROWS = "rows.parquet"
REPORT = "report.markdown"
SETTINGS: dict[str, Any] = {  # of curate.yaml itself
    "run_dir": PathText,
    "columns": Sequence[Text] | None,
    "debug": bool,
}


def main() -> None:
    """Entry point; exits with 2 on a user error and 130 on Ctrl-C."""
    logging.basicConfig(format="%(message)s", stream=sys.stdout, level=logging.INFO)
    overrides = quoted_homes(sys.argv[1:])
    if {"-h", "--help"} & set(overrides) or not overrides:
        stages = sorted(path.stem for path in (conf_dir() / "curate").glob("*.yaml"))
        print(f"{__doc__}\nSettings: {conf_dir() / 'curate.yaml'}\nStages: {', '.join(stages)}")
        return
    cfg = DictConfig({"run_dir": "none", "debug": "debug=true" in overrides})
    try:
        cfg = configuration(overrides)
        curate(cfg)
    except KeyboardInterrupt:
        print("\nInterrupted. The same command continues from here.", file=sys.stderr)
        sys.exit(INTERRUPTED)
    except Exception as error:
        message = explain(error, cfg)
        if message is None or cfg.debug:
            traceback.print_exc()
        print(f"rlzoo: {message or describe_raised(error)}", file=sys.stderr)
        sys.exit(2)


def configuration(overrides: Sequence[str]) -> DictConfig:
    """conf/curate.yaml with the overrides of a command line.

    Raises:
        UserError: unknown keys or invalid values.
    """
    cfg = compose_config(overrides, "curate")
    if is_mixture(cfg.data):
        raise UserError(
            "data=mixture: rlzoo curate writes one data set. Curate each source alone, or join"
            " files with data=file 'data.path=[A,B]'."
        )
    problems: dict[str, str] = {}
    annotations = [*SETTINGS.items(), *node_types(cfg, "data", problems)]
    for name in cfg.curate:
        annotations += node_types(cfg, f"curate.{name}", problems)
    check_values(cfg, annotations, problems)
    raise_problems(problems)
    return cfg


def curate(cfg: DictConfig) -> None:
    """Runs the rows of `data` through the stages of `curate` and writes the remaining ones.

    Raises:
        UserError: anything that the user can correct.
    """
    if not cfg.curate:
        raise UserError("curate= names no stage. Set 'curate=[exact_duplicates,overlap]'.")
    run_dir = Path(cfg.run_dir)
    with claim(run_dir, resuming=True):
        rows = load_rows(instantiate(cfg.data), run_dir / "source.arrow")
        excluded = excluded_columns(rows, cfg.columns)
        stages = {"readable": readable, **{n: instantiate(node) for n, node in cfg.curate.items()}}
        settings = to_container(cfg.curate, resolve=True)
        remaining, results = run_stages(rows, stages, run_dir / "stages", settings)
        write_rows(remaining, run_dir / ROWS, excluded)
        data = cfg.data.get("path", cfg.data._target_)
        head = {"data": data, "remaining rows": f"{len(remaining):,}"}
        (run_dir / REPORT).write_text(report(rows, results, head))
    print("\n".join(summary_table(results)))
    print(
        f"\n{len(remaining):,} of {len(rows):,} rows remain in {run_dir / ROWS}. To train on them,"
        f" set data=file data.path={run_dir / ROWS}. Reasons for the others: {run_dir / REPORT}."
    )


def excluded_columns(rows: Dataset, columns: Sequence[str] | None) -> set[str]:
    """The source's other columns that the setting `columns` does not name.

    Raises:
        UserError: it names a column that does not exist.
    """
    others = {name for name in rows.column_names if name not in TEXTS}
    if missing := set(columns or ()) - others:
        raise UserError(
            f"columns: column {min(missing)!r} is missing. Columns: {', '.join(sorted(others))}."
        )
    return set() if columns is None else others - set(columns)


if __name__ == "__main__":
    main()
