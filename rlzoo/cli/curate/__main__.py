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

from hydra.utils import instantiate
from omegaconf import DictConfig

from rlzoo.cli.curate.pipeline import report, run_stages, summary_table
from rlzoo.cli.curate.rules import PassRate
from rlzoo.cli.curate.source_rows import SourceRows
from rlzoo.cli.curate.stage import load_rows, readable
from rlzoo.config.composition import compose_config, quoted_homes
from rlzoo.config.effects import Caller
from rlzoo.config.folder import conf_dir
from rlzoo.config.names import to_container
from rlzoo.config.records import Record, make_record
from rlzoo.config.schema import check_values, node_types, raise_problems
from rlzoo.config.source_nodes import is_mixture
from rlzoo.data.columns import RECORDED
from rlzoo.errors import UserError, describe_raised
from rlzoo.logs.details import log_to_terminal
from rlzoo.loop.launch.run_dir import claim
from rlzoo.run import INTERRUPTED, explain
from rlzoo.utils.values import PathText, Text

log = logging.getLogger(__name__)

ROWS = "rows.parquet"
REPORT = "report.markdown"
SETTINGS: dict[str, Any] = {  # of curate.yaml itself
    "run_dir": PathText,
    "columns": Sequence[Text] | None,
    "debug": bool,
}


def main() -> None:
    """Entry point; exits with 2 on a user error and 130 on Ctrl-C."""
    log_to_terminal()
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
    if cfg.data.get("max_prompts") is not None:
        log.warning(
            f"data.max_prompts={cfg.data.max_prompts} has no effect on rlzoo curate, which reads"
            " all rows. Set it when you train on the result."
        )
    run_dir = Path(cfg.run_dir)
    with claim(run_dir, resuming=True):
        source = instantiate(cfg.data)
        rows = load_rows(source, run_dir / "source.arrow")
        source_rows = SourceRows(source)
        excluded = source_rows.excluded_columns(cfg.columns)
        stages = {"readable": readable, **{n: instantiate(node) for n, node in cfg.curate.items()}}
        for stage in stages.values():
            if isinstance(stage, PassRate):
                stage.source_rows = source_rows
        records = stage_records(cfg)
        reserved = [*source_rows.schema.names, RECORDED]  # `rows` lacks long texts and lists
        remaining, results = run_stages(rows, stages, run_dir / "stages", records, reserved)
        source_rows.write(remaining, run_dir / ROWS, excluded)
        data = cfg.data.get("path", cfg.data._target_)
        head = {"data": data, "remaining rows": f"{len(remaining):,}"}
        (run_dir / REPORT).write_text(report(rows, results, head))
    print("\n".join(summary_table(results)))
    print(
        f"\n{len(remaining):,} of {len(rows):,} rows remain in {run_dir / ROWS}. To train on them,"
        f" set data=file data.path={run_dir / ROWS}. Reasons for the others: {run_dir / REPORT}."
    )


def stage_records(cfg: DictConfig) -> dict[str, Record]:
    return {
        name: make_record({"curate": {name: node}}, Caller.STORED_RESULT, run_dir=cfg.run_dir)
        for name, node in to_container(cfg.curate, resolve=True).items()
    }


if __name__ == "__main__":
    main()
