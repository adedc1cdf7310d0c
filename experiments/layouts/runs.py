"""The models and settings of this study. A model is a folder with the sizes in `config.json`."""

import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path

from omegaconf import DictConfig
from transformers import AutoConfig

from rlzoo.cli.estimates import KEYS, read_config
from rlzoo.config.composition import compose_config
from rlzoo.launch.inputs import check_start

FOLDER = Path("outputs/layouts")
MODELS = {
    "Qwen2.5-1.5B": ("qwen2", 151936, 1536, 8960, 28, 12, 2, 32768, True),
    "Qwen2.5-3B": ("qwen2", 151936, 2048, 11008, 36, 16, 2, 32768, True),
    "Qwen3-4B": ("qwen3", 151936, 2560, 9728, 36, 32, 8, 40960, True),
    "Qwen2.5-7B": ("qwen2", 152064, 3584, 18944, 28, 28, 4, 32768, False),
    "Qwen3-8B": ("qwen3", 151936, 4096, 12288, 36, 32, 8, 40960, False),
    "Llama-3.1-8B": ("llama", 128256, 4096, 14336, 32, 32, 8, 131072, False),
    "Qwen2.5-14B": ("qwen2", 152064, 5120, 13824, 48, 40, 8, 32768, False),
    "Qwen2.5-32B": ("qwen2", 152064, 5120, 27648, 64, 40, 8, 32768, False),
    "Qwen3-32B": ("qwen3", 151936, 5120, 25600, 64, 64, 8, 40960, False),
    "Llama-3.1-70B": ("llama", 128256, 8192, 28672, 80, 64, 8, 131072, False),
}
MIXTURE = "Qwen3-30B-A3B"
LORA = ("model.lora={r: 16}", "model.dtype=bfloat16")
COMMAND = ("algo=grpo", "sampler=gvm", "trainer=gpu8")
LONG_RESPONSES = (
    *("responses_per_prompt=16", "responses_per_step=2048", "max_response_tokens=8192"),
    *("max_prompt_tokens=600", "max_responses=204800", "val_every=0"),
)


def model_folder(name: str) -> Path:
    folder = FOLDER / name
    if name == MIXTURE:
        config = read_config(f"Qwen/{name}")
    else:
        config = AutoConfig.for_model(**dict(zip(KEYS, MODELS[name], strict=True)))
    config.save_pretrained(folder)
    return folder


def planned_run(model: str, *settings: str) -> DictConfig:
    """Returns the settings of `rlzoo run`, checked as that command checks them."""
    cfg = compose_config([f"model={model_folder(model)}", "run_dir=unused", *settings], "train")
    check_start(cfg)
    return cfg


def markdown(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def write_result(name: str, title: str, text: str) -> None:
    """Prints the result of the module NAME, and stores it beside the module."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], text=True).strip()
    origin = f"Written by `python -m experiments.layouts.{name}` at commit {commit}."
    page = f"# {title}\n\n{origin} No time was measured on a GPU.\n\n{text}"
    Path(__file__).with_name(f"{name}.md").write_text(page)
    print(page)
