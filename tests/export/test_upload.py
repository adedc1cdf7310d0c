"""An upload to the Hub names none of the user's directories."""

import pytest
from huggingface_hub import ModelCard

from rlzoo.export import model_card
from rlzoo.export.upload import folder_to_upload, without_directories


@pytest.mark.parametrize(
    ("value", "uploaded"),
    [
        ("/home/jane doe/train.jsonl", "./train.jsonl"),
        (["/data/a/*.parquet", "b/c.jsonl"], ["./*.parquet", "b/c.jsonl"]),
        # A bare name would select the model of that name on the Hub.
        ("/scratch/jane/gpt2/", "./gpt2"),
        ("owner/base+/scratch/jane/adapter", "owner/base+./adapter"),
        ("/scratch/jane/run", "./run"),
        ("/scratch/jane/run/logs/vllm.log", "./run/logs/vllm.log"),
        (["/data/a/train.csv", "/data/b/train.csv"], ["./a/train.csv", "./b/train.csv"]),
        # A run is often named after its data or its model.
        (["/home/jane/run.jsonl", "/home/jane/run"], ["./run.jsonl", "./run"]),
        (["/home/jane/math.csv", "/data/math.parquet"], ["./math.csv", "./math.parquet"]),
        ("/data/jane/*/train.csv", "./*/train.csv"),
        ({"address": "http://a/v1", "model": "/a/b"}, {"address": "http://a/v1", "model": "./b"}),
        ("sqlite:////home/jane/mlflow.db", "sqlite:///./mlflow.db"),
        ("sqlite:///outputs/mlflow.db", "sqlite:///outputs/mlflow.db"),
        ("/no_think", "/no_think"),
        ("/no_think\nWrite a/b+c.", "/no_think\nWrite a/b+c."),
    ],
)
def test_upload_names_no_local_directory(value, uploaded):
    settings = without_directories({"run_dir": "/scratch/jane/run", "group": {"setting": value}})
    assert settings == {"run_dir": "./run", "group": {"setting": uploaded}}


def test_uploaded_card_names_no_directory_of_the_base_model():
    card = model_card(without_directories({"model": {"path": "/home/jane/gpt2"}}), {}, "a/b")
    assert "| base model | gpt2 |" in card
    assert ModelCard(card).data.base_model is None


def test_upload_leaves_out_an_adapter_inside_the_policy(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter/adapter_config.json").write_text('{"base_model_name_or_path": "/a/b"}')
    with folder_to_upload(tmp_path, {"seed": 0}) as folder:
        assert {file.name for file in folder.rglob("*")} == {"config.json", "rlzoo_config.yaml"}
