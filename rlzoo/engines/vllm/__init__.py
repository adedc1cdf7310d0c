"""`engine=vllm`: vLLM in the trainer's process, and the code shared with vLLM servers.

Begin with `engine.py`. `hub_layout.py` and `model.py` load new weights into vLLM's model.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.engines.vllm.engine import VLLMEngine as VLLMEngine

import_lazily(__name__)
