"""Support for images in prompts (docs/vision.md).

The core imports these modules on demand through `rlzoo.types.images.vision`, so that text-only runs
never load them.

Begin with `rows.py`.
"""

from rlzoo.data.vision.rows import with_images

__all__ = ["with_images"]
