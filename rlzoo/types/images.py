"""Data classes that describe a prompt's images, which `rlzoo.data.vision` loads and processes."""

from __future__ import annotations

import json
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from PIL.Image import Image

# Marks where an image goes in a prompt's text. The marker is the same for all models, whatever
# their own image token is.
IMAGE = "<image>"
SMALLER_IMAGES = "Scale the images down with data.template.max_image_pixels, such as 262144."


def vision(module: str) -> Any:
    """Imports a module of `rlzoo.data.vision` on demand, so that text-only runs never load it."""
    return import_module(f"rlzoo.data.vision.{module}")


class ImageFile(NamedTuple):
    """An image on disk. Images that are embedded in a data set are written to the cache first."""

    path: str
    digest: str  # hexadecimal hash of the file's bytes
    width: int  # The width in pixels, as an image viewer shows the image.
    height: int


class Images(NamedTuple):
    """A prompt's images, in order.

    All fields except `files` are filled in when the prompt is encoded.
    """

    files: tuple[ImageFile, ...]
    # An image with more pixels than this is scaled down.
    max_pixels: int | None = None
    # The directory or hub name of the model whose processor was used to count the images' tokens.
    model: str = ""
    # The prompt's token ids with a single placeholder per image, as vLLM takes them.
    unexpanded_ids: tuple[int, ...] = ()
    # The number of tokens that expanding the image placeholders adds: len(`Prompt.token_ids`) -
    # len(`unexpanded_ids`).
    num_added_tokens: int = 0

    def open(self) -> list[Image]:
        """Returns the images in RGB, as the model's processor gets them."""
        return [vision("files").decode(file, self.max_pixels) for file in self.files]

    def to_json(self) -> str:
        """Serializes the files and the size limit, for a column of a rollout file."""
        files = [file._asdict() for file in self.files]
        return json.dumps({"files": files, "max_pixels": self.max_pixels})

    @classmethod
    def from_json(cls, text: str, model: str = "") -> Images:
        """Reads the result of `to_json`. `model` names the model whose processor is to be used."""
        stored = json.loads(text)
        files = tuple(ImageFile(**file) for file in stored["files"])
        return cls(files, stored["max_pixels"], model)
