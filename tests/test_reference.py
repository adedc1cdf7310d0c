"""The pages of docs/reference follow from the declarations, and these from the code."""

import pytest
from omegaconf import OmegaConf

from docs.generators import files, kwargs
from docs.generators.pages import FOLDER, NOT_GENERATED, PAGES
from docs.generators.setting_rows import default_text, value_text
from rlzoo.cli.usage import comments_in
from rlzoo.config.composition import compose_config
from rlzoo.data.rollout_files import ORDER
from rlzoo.logs import run_folder
from rlzoo.types.rollout_fields import FIELDS
from rlzoo.utils.plain_values import leaves


@pytest.mark.slow
@pytest.mark.parametrize("name", PAGES)
def test_page_is_up_to_date(name):
    is_equal = (FOLDER / name).read_text("utf-8") == PAGES[name]()  # pytest's diff takes minutes
    assert is_equal, f"docs/reference/{name} is out of date: run `python docs/generate.py`."


@pytest.mark.slow
def test_names_for_editors_are_up_to_date():
    assert kwargs.FILE.read_text("utf-8") == kwargs.module(), "Run `python docs/generate.py`."


def test_every_page_of_the_reference_is_declared():
    assert {path.name for path in FOLDER.iterdir()} == {*PAGES, *NOT_GENERATED}


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        ["engine=transformers", "environment=tools", "strategy=ddp"],
        ["algo=ppo", "sampler=gvm", "reward=code", "data=file", "engine=vllm", "logger=wandb"],
        ["algo=sft", "engine=vllm_server", "strategy=deepspeed_zero2"],
    ],
)
def test_page_has_each_plain_setting_that_hydra_composes(overrides):
    page = (FOLDER / "settings.md").read_text("utf-8")
    rows = [line.split(" | ") for line in page.splitlines()]
    config = OmegaConf.to_container(compose_config(overrides, "train"), resolve=False)
    missing = []
    for key, value in leaves(config):
        is_plain = "${" not in str(value) and value not in ([], {})
        if is_plain and not key.startswith("sizes.") and not key.endswith("_"):  # as `_target_`
            defaults = [row[1] for row in rows if row[0] == f"| `{key}`"]
            is_set_by_choice = f"`{key}={value_text(value)}`" in page
            if not is_set_by_choice and not any(default_text(value) in x for x in defaults):
                missing.append(f"{key}={value}")
    assert not missing


def test_files_and_columns_of_the_code_are_declared():
    names = {name.removesuffix("/") for name in files.declared_names("Run directory")}
    assert {*run_folder.FILES, *run_folder.FOLDERS} <= names
    columns = {
        name.removesuffix("PART") for name in files.declared_names("Columns of rollout files")
    }
    assert {*ORDER, *(field.column for field in FIELDS.values() if field.column)} <= columns


def test_comment_has_its_further_lines_and_no_other_keys(tmp_path):
    lines = ["# header", "a: 1  # first", "      # second", "b: 2", "# above", "c: 3"]
    (tmp_path / "file.yaml").write_text("\n".join(lines))
    comments = comments_in(tmp_path / "file.yaml", "group")
    assert comments == {"group.a": "first second", "group.b": "", "group.c": "above"}
