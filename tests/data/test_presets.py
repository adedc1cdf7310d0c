"""Every preset of conf/data and conf/eval: files with the columns of the hub, and local copies."""

import json
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest
from hydra.utils import instantiate

from rlzoo.cli.evaluate import configuration
from rlzoo.utils.conf_folder import conf_dir
from tests.data.shared_data import DATA, needs_data
from tests.helpers.overrides import compose

# By preset and split: rows of our own, under the column names and types of the hub's files. The
# first asks for 1 + 1. A later one is like those that made a preset fail or is to be skipped.
HUB_ROWS: dict[str, dict[str, list[dict[str, Any]]]] = json.loads(
    Path(__file__).with_name("hub_rows.json").read_text(encoding="utf-8")
)
SUBSETS = {"gsm8k": ("main", "socratic"), "math_lighteval": ("default", "algebra")}
NAMES = {path.stem for path in (conf_dir() / "data").glob("*.yaml")}
SUITES = sorted(
    HUB_ROWS.keys() & {path.stem for path in (conf_dir() / "eval").glob("*.yaml")} - {"open_rs"}
)
FILES = {
    "file",
    "sums",
    "shapes",
    "jsonl",
    "parquet",
    "arithmetic",
    "code",
    "letter_counting",
    "reasoning_gym",
    "mixture",
}  # which name no data set
LOCAL = {  # files of ../shared/data, and how many questions each has
    "math500": ("benchmarks/math500", 500),
    "aime24": ("benchmarks/aime24", 30),
    "amc23": ("benchmarks/amc23", 40),
    "minerva": ("benchmarks/minerva_math", 272),
    "olympiad": ("benchmarks/olympiad_bench", 675),
    "gsm8k": ("gsm8k/test", 1319),
    "svamp": ("word_problems/svamp", 1000),
    "mawps_singleop": ("word_problems/mawps_singleop", 531),
}


def write_snapshot(name: str, folder: Path) -> str:
    """A data set as `snapshot_download` leaves it: parquet shards, and a card with subsets."""
    subsets = SUBSETS.get(name, ("data",))
    card = ""
    for subset in subsets:
        (folder / subset).mkdir()
        card += f"- config_name: {subset}\n  data_files:\n"
        for split, rows in HUB_ROWS[name].items():
            file = folder / subset / f"{split}-00000-of-00001-243207c6c994e1bd.parquet"
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
            card += f"  - {{split: {split}, path: {subset}/{split}-*}}\n"
    if name in SUBSETS:
        (folder / "README.md").write_text(f"---\nconfigs:\n{card}---\n")
    return str(folder)


def test_every_data_set_has_hub_rows() -> None:
    assert NAMES == HUB_ROWS.keys() | FILES


@pytest.mark.slow
@pytest.mark.sweep("aime24", "dapo_math", "gsm8k")
@pytest.mark.parametrize("name", sorted(HUB_ROWS))
def test_a_preset_loads_the_columns_of_the_hub(name: str, tmp_path: Path) -> None:
    cfg = compose(f"data={name}").data
    cfg.update(path=write_snapshot(name, tmp_path), val_fraction=0)
    source = instantiate(cfg)
    prompt = source.load("train")[0]
    assert (prompt.question, float(prompt.answer)) == ("What is $1 + 1$?", 2)
    assert prompt.row.keys() == HUB_ROWS[name][cfg.split or "train"][0].keys()
    if cfg.test_split:
        assert [other.id for other in source.load("test")][0] == prompt.id


@pytest.mark.slow
def test_every_suite_loads_the_columns_of_the_hub(tmp_path: Path) -> None:
    for name, node in configuration([f"eval=[{','.join(SUITES)}]"]).eval.items():
        (tmp_path / name).mkdir()
        node.data.path, node.data.test_path = write_snapshot(name, tmp_path / name), None
        prompts = instantiate(node).data.load(node.split)
        assert float(prompts[0].answer) == 2
        assert set(node.by) <= prompts[0].row.keys()


@pytest.mark.slow
@needs_data
@pytest.mark.parametrize("name", LOCAL)
def test_a_local_copy_takes_the_place_of_the_hubs(name: str) -> None:
    file, count = LOCAL[name]
    source = instantiate(compose(f"data={name}", f"data.test_path={DATA / file}.jsonl").data)
    assert len(source.load("test")) == count
