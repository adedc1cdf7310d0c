"""Stand-ins for the models and data sets of the Hugging Face hub, as its cache stores them."""

from pathlib import Path

from tests.gpu_commands.hub.data_sets import all_data_sets, write_data_set
from tests.gpu_commands.hub.models import MODELS, write_model

COMMIT = "1" * 40


def write_hub(home: Path) -> None:
    """Fills the folder that HF_HOME names."""
    for name, model in MODELS.items():
        write_model(model, make_snapshot(home, "models", name))
    for name, subsets in all_data_sets().items():
        write_data_set(subsets, make_snapshot(home, "datasets", name))


def make_snapshot(home: Path, kind: str, name: str) -> Path:
    repository = home / "hub" / f"{kind}--{name.replace('/', '--')}"
    snapshot = repository / "snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(COMMIT)
    return snapshot
