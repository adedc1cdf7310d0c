"""`python -m rlzoo curate` on small files."""

import json
import subprocess
from pathlib import Path
from unittest import mock

import pyarrow.parquet
import pytest
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.utils import instantiate
from omegaconf import OmegaConf

import rlzoo.cli.curate.rules
from rlzoo.cli.curate.__main__ import configuration
from rlzoo.cli.curate.command import curate
from rlzoo.cli.curate.stage import STAGE_ONLY
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from tests.helpers.forked import Program

pytestmark = pytest.mark.slow

SUMS = [f"What is {i} + {i}?" for i in range(30)]
ROWS = [{"question": q, "gold": 2.0 * i, "level": i % 3} for i, q in enumerate(SUMS)]
ROWS += [ROWS[4], {"question": "Prove it.", "gold": "proof"}, {"question": "Why?", "gold": None}]
STAGES = "curate=[exact_duplicates,unverifiable]"


@pytest.fixture
def data(tmp_path: Path) -> list[str]:
    path = tmp_path / "raw.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    return [f"data.path={path}", "data.answer_column=gold", f"run_dir={tmp_path / 'out'}"]


def test_curated_rows_are_readable_and_the_report_has_reasons(data, tmp_path):
    stage = [
        "+curate.short._target_=tests.cli.curate.stages.short",
        "+curate.short._partial_=true",
    ]
    curate(configuration([*data, STAGES, *stage, "+curate.short.most=14"]))
    prompts = FilePrompts(str(tmp_path / "out" / "rows.parquet"), val_fraction=0.0).load("train")
    assert [prompt.question for prompt in prompts] == SUMS[:10]
    assert [prompt.answer for prompt in prompts] == [str(2 * i) for i in range(10)]
    assert prompts[5].row["level"] == 2
    page = (tmp_path / "out" / "report.markdown").read_text()
    for count, kind in (
        (1, "column 'gold' (data.answer_column) is null"),
        (1, "repeats a question"),
        (1, "unverifiable answer"),
        (20, "too long"),
    ):
        assert f"- {count} {kind}\n" in page, page


def test_a_killed_curation_continues_and_writes_the_same_file(data, tmp_path):
    name = "tests.cli.curate.stages.killed_once"
    overrides = [*data, STAGES, f"+curate.last._target_={name}", "+curate.last._partial_=true"]
    overrides += [f"+curate.last.mark={tmp_path / 'mark'}"]
    killed = Program("rlzoo.cli.curate", overrides, tmp_path / "output.txt")
    assert killed.wait(60) == -9, (tmp_path / "output.txt").read_text()
    assert not (tmp_path / "out" / "rows.parquet").exists()
    curate(configuration(overrides))
    resumed = (tmp_path / "out" / "rows.parquet").read_bytes()
    curate(configuration([*overrides, f"run_dir={tmp_path / 'full'}"]))
    assert resumed == (tmp_path / "full" / "rows.parquet").read_bytes()


def test_pass_rates_are_measured_and_added_as_a_column(tmp_path, monkeypatch):
    starts = []

    def run(command: list[str]) -> subprocess.CompletedProcess:
        program = Program(command[2], command[3:], tmp_path / f"output{len(starts)}.txt")
        starts.append(program)
        code = program.wait(120)
        assert code == 0, program.said.read_text()
        return subprocess.CompletedProcess(command, code)

    monkeypatch.setattr(rlzoo.cli.curate.rules.subprocess, "run", run)
    overrides = ["data=arithmetic", "data.num_train=12", "curate=pass_rate", "curate.pass_rate.k=4"]
    overrides += [
        "curate.pass_rate.model=tiny",
        f"curate.pass_rate.folder={tmp_path / 'responses'}",
    ]
    overrides += ["curate.pass_rate.max_response_tokens=48", "curate.pass_rate.template=plain"]
    overrides += ["curate.pass_rate.evaluate={seed: 1, trainer: {devices: 1}}"]
    curate(configuration([*overrides, f"run_dir={tmp_path / 'out'}"]))
    rows = pyarrow.parquet.read_table(tmp_path / "out" / "rows.parquet").to_pylist()
    assert 0 < len(rows) < 12
    assert {row["pass_rate"] for row in rows} <= {0.25, 0.5, 0.75}


@pytest.mark.parametrize(
    "overrides, message",
    [
        (
            ["curate=[boxt]"],
            "there is no 'boxt' in the config group 'curate'. Available options: between",
        ),
        (
            ["curate=[boxed]"],
            "The stage 'boxed' removed all 32 rows: 32 'no box in the",
        ),
        (
            ["data.question_column=problem"],
            r"has no column 'problem' .*Columns: \['gold', 'level'",
        ),
        (
            [STAGES, "columns=[source]"],
            "columns: column 'source' is missing. Columns: level, source_row",
        ),
        (
            ["curate=near_duplicates", "curate.near_duplicates.likeness=2"],
            "likeness must be a number",
        ),
        (
            ["curate=mix", "curate.mix.counts={a: 1}", "curate.mix.by=[levl]"],
            "have no column 'levl'",
        ),
    ],
)
def test_a_user_error_names_setting_and_value(data, overrides, message):
    with pytest.raises(UserError, match=message):
        curate(configuration([*data, *overrides]))


@pytest.mark.parametrize("name", ["stage_of_mine.py", "suite/test.jsonl"])
def test_changed_code_or_file_of_a_stage_is_named(name, data, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "stage_of_mine.py").write_text(
        "def keep(rows):\n    return [None] * (len(rows) + 0)"
    )
    (tmp_path / "suite").mkdir()
    (tmp_path / "suite" / "test.jsonl").write_text('{"question": "Why 0?", "answer": "1"}')
    suites = [f"~curate.overlap.suites.{x}" for x in ("minerva", "olympiad", "aime24", "amc23")]
    suites.append(f"curate.overlap.suites.math500.path={tmp_path / 'suite'}")
    stage = "+curate.mine={_target_: stage_of_mine.keep, _partial_: true}"
    cfg = configuration([*data, "curate=overlap", *suites, stage])
    curate(cfg)
    curate(cfg)
    (tmp_path / name).write_text((tmp_path / name).read_text().replace("0", "00 * 1"))
    with pytest.raises(UserError, match=f"different curation: .*{name} has changed"):
        curate(cfg)


def test_source_without_rows_is_named(tmp_path):
    (tmp_path / "empty.csv").write_text("question,answer\n")
    with pytest.raises(UserError, match="no training rows"):
        curate(
            configuration([f"data.path={tmp_path / 'empty.csv'}", STAGES, f"run_dir={tmp_path}"])
        )


def test_a_run_directory_with_other_data_is_an_error(data, tmp_path):
    curate(configuration([*data, STAGES]))
    other = tmp_path / "other.jsonl"
    other.write_text(json.dumps(ROWS[0]) + "\n")
    with pytest.raises(UserError, match="from different data"):
        curate(configuration([*data, STAGES, f"data.path={other}"]))


def test_curation_of_a_released_version_continues(data, tmp_path):
    """Its `Columns` had 12 fields, and its rows no `row_hash`."""
    curate(configuration([*data, "curate=exact_duplicates"]))
    path = tmp_path / "out" / "source.arrow"
    table = pyarrow.ipc.open_stream(path.read_bytes()).read_all().drop_columns("row_hash")
    stamp, (columns,) = json.loads(table.schema.metadata[b"source"])
    table = table.replace_schema_metadata({"source": json.dumps([stamp, [columns[:12]]])})
    path.unlink()
    with pyarrow.ipc.new_stream(str(path), table.schema) as sink:
        sink.write_table(table)
    curate(configuration([*data, "curate=[exact_duplicates,near_duplicates]"]))
    assert pyarrow.parquet.read_metadata(tmp_path / "out" / "rows.parquet").num_rows == 31


def test_every_stage_can_be_built_and_is_documented():
    reference = (Path(__file__).parents[3] / "docs" / "reference" / "settings.md").read_text()
    page = reference.partition("\n## `rlzoo curate`")[2]
    required = {
        "mix": ["curate.mix.counts={a: 1}"],
        "labelled": ["curate.labelled.value=a"],
        "pass_rate": ["curate.pass_rate.model=tiny"],
    }
    for path in (conf_dir() / "curate").glob("*.yaml"):
        assert f"`{path.stem}`" in page
        cfg = configuration([f"curate={path.stem}", "data.path=a", *required.get(path.stem, [])])
        assert all(callable(instantiate(node)) for node in cfg.curate.values())


@pytest.mark.parametrize("name", STAGE_ONLY)
def test_a_column_with_the_name_of_an_internal_one_removes_no_row(name, tmp_path):
    rows = [{"question": question, "answer": "1", name: "bearing"} for question in SUMS[:3]]
    path = tmp_path / "raw.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    curate(configuration([f"data.path={path}", f"run_dir={tmp_path}", "curate=[exact_duplicates]"]))
    result = pyarrow.parquet.read_table(tmp_path / "rows.parquet")
    assert result[name].to_pylist() == ["bearing"] * 3


def test_duplicates_are_not_taken_from_a_run_without_the_environment(data):
    overrides = [*data, "curate=[exact_duplicates]"]
    curate(configuration(overrides))
    with pytest.raises(UserError, match=r"with a different data\.environment"):
        curate(configuration([*overrides, "data.environment=collections.Counter"]))


def test_a_limit_of_prompts_is_named_as_having_no_effect(data, caplog):
    curate(configuration([*data, "curate=[exact_duplicates]", "data.max_prompts=5"]))
    assert "data.max_prompts=5 has no effect" in caplog.text


@pytest.mark.parametrize("evaluate", [None, {}])
def test_pass_rate_needs_no_further_settings(evaluate):
    stage = rlzoo.cli.curate.rules.PassRate("tiny", k=1, folder="responses", evaluate=evaluate)
    assert all(stage.settings), "an empty key is no override of rlzoo evaluate"


def test_pass_rate_passes_its_settings_unchanged_and_needs_verdicts(tmp_path):
    settings = {"stop": ["\nQ:", "\\end", "it's"], "model": "modèle", "top_k": None}
    evaluate = OmegaConf.create(settings)
    stage = rlzoo.cli.curate.rules.PassRate("tiny", k=1, folder="responses", evaluate=evaluate)
    stage.source_rows = mock.Mock()
    file = tmp_path / "responses/suite=file/part_0.parquet"
    file.parent.mkdir(parents=True)
    pyarrow.parquet.write_table(pyarrow.table({"prompt_id": ["a"], "verdict": [None]}), file)
    with (
        mock.patch("subprocess.run", return_value=mock.Mock(returncode=0)) as run,
        pytest.raises(UserError, match="no correctness labels"),
    ):
        stage.evaluate(None, tmp_path)
    overrides = OverridesParser.create().parse_overrides(run.call_args.args[0][3:])
    assert settings.items() <= {x.key_or_group: x.value() for x in overrides}.items()


def test_empty_list_of_stages_is_refused():
    with pytest.raises(UserError, match="at least one stage"):
        curate(configuration(["data.path=questions.jsonl", "curate=[]"]))
