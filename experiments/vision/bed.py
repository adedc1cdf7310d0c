"""The test bed of the studies with images: SmolVLM-256M with tiles of 256 pixels, on `data=shapes`.

Its tower then takes a fifth of the time, and a picture has 16 tokens instead of 64.
"""

from pathlib import Path

import torch
from transformers import AutoModelForImageTextToText, AutoProcessor

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
PIXELS = 256
PROMPTS = 4  # of a step
RESPONSES = 8  # to each
LORA = {"r": 8, "alpha": 16}
LR = 1e-4


def small_tiles(folder: Path) -> str:
    """Saves a copy of the model with every second position of its tower, unless it exists."""
    if (folder / "config.json").is_file():
        return str(folder)
    edge = {"longest_edge": PIXELS}
    processor = AutoProcessor.from_pretrained(MODEL, size=edge, max_image_size=edge)
    processor.image_seq_len //= 4
    processor.save_pretrained(folder)
    model = AutoModelForImageTextToText.from_pretrained(MODEL, dtype=torch.bfloat16)
    positions = model.model.vision_model.embeddings.position_embedding.weight
    side = round(len(positions) ** 0.5)
    positions.data = positions.data.view(side, side, -1)[::2, ::2].flatten(0, 1).clone()
    model.config.vision_config.image_size = PIXELS
    model.save_pretrained(folder)
    return str(folder)


def run_settings(model: str, steps: int) -> dict[str, object]:
    """Arguments of `rlzoo.train` for so many steps of one update each."""
    return {
        "model": model,
        "data": "shapes",
        "sampler": "uniform",
        "model.lora": LORA,
        "lr": LR,
        "algo.updates": 1,
        "algo.scheduler.num_warmup_steps": 0,
        "datamodule.responses_per_prompt": RESPONSES,
        "datamodule.responses_per_step": PROMPTS * RESPONSES,
        "datamodule.max_prompt_tokens": 64,
        "limits.max_responses": steps * PROMPTS * RESPONSES,
        "val_every": 0,
        "num_threads": 1,
        "logger": "csv",
        "report": False,
        "callbacks.checkpoint": None,
        "callbacks.export": None,
    }
