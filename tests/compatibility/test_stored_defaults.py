"""Studies and reports tell `tis_cap=auto` and `head_dtype=auto` from the released defaults only for
runs in which they train differently."""

import pytest
import yaml

from rlzoo.cli.study import changes
from rlzoo.config.records import Record
from rlzoo.evaluation.report.runs import Run, differing_settings
from rlzoo.utils.plain_values import leaves

pytestmark = pytest.mark.slow

CPU = {"accelerator": "cpu", "precision": "32-true"}
GPU = {"accelerator": "gpu", "precision": "32-true"}
AUTO = {"_target_": "rlzoo.engines.auto.auto_engine", "vllm": {"dtype": "auto"}}
TRANSFORMERS = {"_target_": "rlzoo.engines.transformers.TransformersEngine"}
VLLM = {"_target_": "rlzoo.engines.vllm.VLLMEngine"}
BOTH = {"algo.tis_cap", "algo.head_dtype"}
RELEASED = {"tis_cap": None}
PRESENT = {"tis_cap": "auto", "head_dtype": "auto"}


@pytest.mark.parametrize(
    ("trainer", "engine", "dtype", "expected"),
    [
        (CPU, AUTO, "float32", set()),
        (GPU, TRANSFORMERS, "float32", set()),
        (GPU, VLLM | {"dtype": "float32"}, "float32", set()),
        (CPU | {"precision": "bf16-mixed"}, AUTO, "float32", {"algo.tis_cap"}),
        (CPU, AUTO, "bfloat16", {"algo.tis_cap"}),
        (CPU, VLLM | {"dtype": "float16"}, "float32", {"algo.tis_cap"}),
        (CPU, VLLM | {"addresses": ["http://localhost:1"]}, "float32", {"algo.tis_cap"}),
        (GPU, AUTO, "float32", BOTH),
        (GPU | {"precision": "bf16-mixed"}, TRANSFORMERS, "float32", BOTH),
    ],
)
def test_auto_differs_only_where_it_acts(trainer, engine, dtype, expected, tmp_path, monkeypatch):
    shared = {"trainer": trainer, "engine": engine, "model": {"path": "tiny", "dtype": dtype}}
    old, new = (shared | {"algo": {"_target_": "rlzoo.GRPO"} | x} for x in (RELEASED, PRESENT))
    runs = [Run(tmp_path, dict(leaves(config)), {}, {}, {}) for config in (old, new)]
    assert differing_settings(runs).keys() == expected

    (tmp_path / "config.yaml").write_text(yaml.safe_dump(old))
    monkeypatch.setattr(changes, "has_ended", lambda run_dir: True)
    stored = Record(old, version="1").to_dict()
    text = "".join(changes.refused_changes(stored, Record(new, version="1"), tmp_path))
    assert {key for key in BOTH if key in text} == expected
