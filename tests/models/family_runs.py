"""Model directories and a reward for runs."""

from pathlib import Path

from rlzoo.models.tokenizer import load_tokenizer
from tests.models.families import saved

ROWS = 384  # of the embedding; the tiny tokenizer has fewer tokens
SHORT_STEPS = (  # Overrides for rollout steps of 16 responses with four tokens, without validation.
    "datamodule.prompts_per_epoch=8",
    "datamodule.responses_per_step=16",
    "datamodule.max_response_tokens=4",
    "datamodule.temperature=2",
    "callbacks.validation=null",
)


def directory(folder: Path, family: str = "llama", **changes) -> Path:
    """A random model with the tokenizer of the tiny one."""
    sizes = {"vocab_size": ROWS, "max_position_embeddings": 256} | changes
    path = saved(folder, family, **sizes)
    load_tokenizer("tiny").save_pretrained(path)
    return path


def by_chance(folder: Path) -> list[str]:
    """Overrides of a reward that a random model earns now and then."""
    (folder / "conf" / "reward").mkdir(parents=True)
    reward = folder / "conf" / "reward" / "even.yaml"
    reward.write_text("_target_: tests.rewards.lengths.even\n")
    return [f"hydra.searchpath=[file://{folder / 'conf'}]", "reward=even"]
