"""Support for images in prompts (docs/vision.md).

The core imports these modules through `rlzoo.types.images.vision`, and only for a prompt that has
images.

Begin with `rows.py`.
"""

from rlzoo.data.vision.rows import with_images

__all__ = ["with_images"]
