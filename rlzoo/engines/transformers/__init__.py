"""`engine=transformers`: batched generation with a model of transformers.

Begin with `engine.py`. `decoding.py` has its forward passes.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.engines.transformers.engine import TransformersEngine as TransformersEngine

import_lazily(__name__)
