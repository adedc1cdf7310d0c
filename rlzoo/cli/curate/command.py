"""Builds the data source and the curation stages from settings, runs them and saves the results."""

import logging
from pathlib import Path

from hydra.utils import instantiate
from omegaconf import DictConfig

from rlzoo.cli.curate.pipeline import report, run_stages, summary_table
from rlzoo.cli.curate.rules import PassRate
from rlzoo.cli.curate.source_rows import SourceRows
from rlzoo.cli.curate.stage import load_rows, readable
from rlzoo.config.secrets import storable, with_references
from rlzoo.data.columns import RECORDED
from rlzoo.errors import UserError
from rlzoo.logs.folder_lock import lock_folder
from rlzoo.records.effects import Caller
from rlzoo.records.record import Record, make_record
from rlzoo.utils.own_files import file_digest, require_own, reserve, write_text
from rlzoo.utils.plain_values import leaves

log = logging.getLogger(__name__)

SOURCE = "source.arrow"
STAGES = "stages"
ROWS = "rows.parquet"
REPORT = "report.markdown"


def curate(cfg: DictConfig) -> None:
    """Filters the data set `cfg.data` with the stages in `cfg.curate` and saves the result.

    Raises:
        UserError: a setting, the data or the run directory has a problem that the user can correct.
    """
    if not cfg.get("curate"):
        raise UserError(
            "curate= must list at least one stage, such as 'curate=[exact_duplicates,overlap]'."
        )
    if cfg.data.get("max_prompts") is not None:
        log.warning(
            f"data.max_prompts={cfg.data.max_prompts} has no effect on rlzoo curate, which reads"
            " all rows. Set it when you train on the result."
        )
    run_dir = Path(cfg.run_dir)
    require_own(run_dir, [SOURCE, STAGES, ROWS, REPORT], "run_dir")
    with lock_folder(run_dir):
        source = instantiate(cfg.data)
        rows = load_rows(source, reserve(run_dir, SOURCE))
        source_rows = SourceRows(source)
        excluded = source_rows.excluded_columns(cfg.columns)
        stages = {"readable": readable, **{n: instantiate(node) for n, node in cfg.curate.items()}}
        for name, stage in stages.items():
            if isinstance(stage, PassRate):
                stage.source_rows = source_rows
                # The evaluation gets the references to secrets, so that it doesn't store them.
                if evaluate := with_references(cfg)["curate"][name].get("evaluate"):
                    stage.settings.update(leaves(evaluate))
        records = stage_records(cfg)
        # Column names that a curation stage must not give to a new column. They are read from the
        # original data's schema, because `rows` lacks the columns that hold long texts or lists.
        reserved = [*source_rows.schema.names, RECORDED]
        folder = reserve(run_dir, STAGES)
        digest = file_digest(run_dir / SOURCE)
        remaining, results = run_stages(rows, stages, folder, records, reserved, digest)
        source_rows.write(remaining, reserve(run_dir, ROWS), excluded)
        data = cfg.data.get("path", cfg.data._target_)
        head = {"data": data, "remaining rows": f"{len(remaining):,}"}
        write_text(run_dir, REPORT, report(rows, results, head))
    print(summary_table(results))
    print(
        f"\n{len(remaining):,} of {len(rows):,} rows remain in {run_dir / ROWS}. To train on "
        f"them, set data=file data.path={run_dir / ROWS}. The reasons for each removal are "
        f"summarized in {run_dir / REPORT}."
    )


def stage_records(cfg: DictConfig) -> dict[str, Record]:
    return {
        name: make_record({"curate": {name: node}}, Caller.STORED_RESULT, run_dir=cfg.run_dir)
        for name, node in storable(cfg)["curate"].items()
    }
