import json

import pytest

from rlzoo.data.prompts import FilePrompts


@pytest.mark.parametrize("header", ["data_source", "DATA_SOURCE", "Data Source"])
def test_column_of_sources_is_found_as_spreadsheets_spell_it(header, tmp_path):
    path = tmp_path / "rows.csv"
    path.write_text(f"question,answer,{header}\nWhat is 1+1?,2,easy\nWhat is 12*12?,144,hard\n")
    prompts = FilePrompts(str(path), val_path=str(path)).load("train")
    assert [prompt.source for prompt in prompts] == ["easy", "hard"]


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["auto", "data_source"])
def test_column_of_sources_may_begin_late(setting, tmp_path):
    rows = [{"question": f"What is {i}+1?", "answer": i + 1} for i in range(300)]
    rows[-1]["data_source"] = "hard"
    path = tmp_path / "rows.jsonl"
    path.write_text("\n".join(map(json.dumps, rows)))
    prompts = FilePrompts(str(path), val_fraction=0, source_column=setting).load("train")
    assert [prompt.source for prompt in prompts[-2:]] == ["unknown", "hard"]


@pytest.mark.slow
@pytest.mark.parametrize("order", [("train", "val", "test"), ("test", "val", "train")])
def test_splits_do_not_depend_on_the_order_of_loading(order, tmp_path):
    (tmp_path / "train.csv").write_text("question,answer,data_source\n1+1,2,a\n1+2,3,b\n")
    (tmp_path / "validation.csv").write_text("question,answer\n2+2,4\n")
    (tmp_path / "test.csv").write_text("question,answer\n3+3,6\n")
    folder = str(tmp_path)
    data = FilePrompts(folder, val_path=folder, test_path=folder, weights={"a": 1, "b": 2})
    answers = {split: data.load(split)[0].answer for split in order}
    assert answers == {"train": "2", "val": "4", "test": "6"}
