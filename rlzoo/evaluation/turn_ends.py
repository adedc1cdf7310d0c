"""Decides whether an evaluation stops generating at the chat template's end-of-turn token."""

from collections.abc import Mapping
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from rlzoo.data.turn_ends import turn_end_ids
from rlzoo.errors import UserError
from rlzoo.evaluation.model import ModelSource
from rlzoo.evaluation.suites import Suite
from rlzoo.models.paths import training_settings
from rlzoo.models.tokenizer import eos_token_ids
from rlzoo.utils.plain_values import value_at

KEY = "datamodule.end_of_turn"


def suite_turn_ends(
    suites: Mapping[str, Suite], model: ModelSource, tokenizer: PreTrainedTokenizerBase
) -> list[int]:
    """Returns the tokens besides the model's EOS tokens that end the benchmarks' responses.

    Raises:
        UserError: the benchmarks ask for different end tokens, although they share one engine.
    """
    chosen = {name: suite.end_of_turn for name, suite in suites.items() if suite.end_of_turn}
    if len({*chosen.values()}) > 1:
        values = ", ".join(f"eval.{name}.end_of_turn={x}" for name, x in chosen.items())
        raise UserError(
            f"The benchmarks of an evaluation need the same end tokens, but got {values}. Set"
            " end_of_turn= for all of them, or evaluate them separately."
        )
    if (next(iter(chosen.values()), None) or trained_end_of_turn(model)) == "eos_token":
        return []
    templates = [suite.data.template for suite in suites.values()]
    return turn_end_ids(templates, tokenizer, eos_token_ids(model.path, tokenizer))


def trained_end_of_turn(model: ModelSource) -> object:
    """Returns the setting of the run that trained a model, or None if it is unknown."""
    folder = Path(model.path).expanduser()
    saved = training_settings(folder) if folder.is_dir() else {}
    return model.run.value(KEY) or value_at(saved, KEY)
