"""Exports a checkpoint as a Hugging Face model directory, with a model card.

Begin with `conversion.py`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.export.card import model_card as model_card
    from rlzoo.export.card import write_card as write_card
    from rlzoo.export.conversion import export as export
    from rlzoo.export.conversion import write as write
    from rlzoo.export.settings import run_config as run_config

import_lazily(__name__)
