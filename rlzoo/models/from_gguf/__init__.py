"""Converts a GGUF file to a model directory.

Begin with `conversion.py`.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.models.from_gguf.conversion import convert as convert

import_lazily(__name__)
