"""Wraps a model's processor, which converts images to placeholder tokens and pixels."""

import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import transformers
from PIL import Image
from torch import Tensor
from transformers import AutoImageProcessor, PreTrainedTokenizerBase
from transformers.models.auto import processing_auto

from rlzoo.data.chat_templates import PLAIN_TEXT, tokenize, tokenize_plain
from rlzoo.data.messages import Message
from rlzoo.data.vision.files import scaled_size
from rlzoo.errors import UserError, one_line
from rlzoo.models.images import check_takes_images
from rlzoo.models.loading import limits_of, load_config
from rlzoo.models.paths import model_directory
from rlzoo.models.tokenizer import read_tokenizer
from rlzoo.types import Prompt
from rlzoo.types.images import IMAGE, ImageFile, Images

# The placeholder text is cached for at most this many distinct image sizes.
MAX_SIZES = 2**12


class Processor:
    """A model's transformers processor, loaded without its video and audio parts."""

    def __init__(self, model: str) -> None:
        self.model = model
        config = load_config(model)
        check_takes_images(config, f"The model {model}")
        try:
            self.wrapped = load_processor(model_directory(model), config.model_type)
        except ImportError as error:
            raise UserError(
                f"The processor of {model} needs a package that is not installed: "
                f"{one_line(error)} Gemma 4 and Mistral 3 need a torchvision version that matches "
                "the installed torch."
            ) from error
        except (OSError, ValueError) as error:
            raise UserError(
                f"The model {model} has no image processor ({one_line(error):.300}). Load the "
                "original model's AutoProcessor and save it to this model's directory with "
                "save_pretrained()."
            ) from error
        # A chat template writes this token once for each image.
        self.placeholder: str = self.wrapped.image_token
        self.expansion = functools.lru_cache(MAX_SIZES)(self.find_expansion)

    def options(self, max_pixels: int | None) -> dict[str, Any]:
        """Returns processor arguments that apply `max_pixels` when images are cut into tiles.

        A processor that cuts an image into tiles would otherwise enlarge it first. It still
        produces at least one whole tile. Other processors get no arguments.
        """
        settings = self.wrapped.image_processor
        tile = getattr(settings, "max_image_size", None)
        if max_pixels is None or tile is None:
            return {}
        edge = max(1, math.isqrt(max_pixels) // tile["longest_edge"]) * tile["longest_edge"]
        return {"size": {"longest_edge": edge}} if edge < settings.size["longest_edge"] else {}

    def __call__(
        self, images: Sequence[Image.Image], max_pixels: int | None, **options: Any
    ) -> Mapping[str, Any]:
        """Runs the processor on `images`, with one placeholder per image as the only text."""
        options |= self.options(max_pixels) | {"add_special_tokens": False}
        text = self.placeholder * len(images)
        result: Mapping[str, Any] = self.wrapped(text=[text], images=[[*images]], **options)
        return result

    def tensors(self, images: Sequence[Image.Image], max_pixels: int | None) -> dict[str, Tensor]:
        """Returns the images' `input_ids`, `pixel_values` and other inputs of the vision tower."""
        return dict(self(images, max_pixels, return_tensors="pt"))

    def find_expansion(self, size: tuple[int, int], max_pixels: int | None) -> str:
        """Returns the text that replaces the placeholder of an image of the given size."""
        blank = Image.new("RGB", size, "white")
        result = self([blank], max_pixels, return_text_replacement_offsets=True)
        ((replacement,),) = result["text_replacement_offsets"]
        return str(replacement["replacement"])

    def expansion_of(self, file: ImageFile, max_pixels: int | None) -> str:
        """Returns the text that replaces an image's placeholder in a prompt.

        Raises a UserError if the processor rejects the image's size.
        """
        try:
            return self.expansion(scaled_size(file, max_pixels), max_pixels)
        except ValueError as error:
            raise UserError(
                f"The processor of {self.model} rejected the image {file.path} ({file.width} x "
                f"{file.height} pixels): {one_line(error)}"
            ) from error


@functools.lru_cache(maxsize=4)
def processor_of(model: str) -> Processor:
    return Processor(model)


def load_processor(directory: str, model_type: str) -> Any:
    """Loads a processor like `AutoProcessor`, but without the video parts that need torchvision."""
    settings, _ = transformers.ProcessorMixin.get_processor_dict(directory)
    defaults = processing_auto.PROCESSOR_MAPPING_NAMES  # type: ignore[attr-defined]
    name = settings.get("processor_class") or defaults[model_type]
    family = getattr(transformers, name)

    def check_part(self: Any, name: str, part: Any) -> None:
        if part is not None:
            family.check_argument_for_proper_class(self, name, part)

    names = family.get_attributes()
    parts = {
        "image_processor": AutoImageProcessor.from_pretrained(directory, trust_remote_code=False),
        # Load a separate tokenizer, since the processor adds tokens to the one that it gets.
        "tokenizer": read_tokenizer(directory),
    }
    kind: Any = type(name, (family,), {"check_argument_for_proper_class": check_part})
    return kind.from_args_and_dict([parts.get(name) for name in names], settings)


class ImagePrompt:
    """Renders a prompt with images, using the processor of the tokenizer's model.

    Args:
        max_pixels: images with more pixels are scaled down.
        options: the arguments of the chat template.

    Attributes:
        images: the prompt's images, bound to this model and to `max_pixels`.
    """

    def __init__(
        self,
        prompt: Prompt,
        tokenizer: PreTrainedTokenizerBase,
        max_pixels: int | None,
        options: Mapping[str, Any],
    ) -> None:
        assert prompt.images is not None
        limits = limits_of(tokenizer)
        if limits.vocabulary is None:
            raise UserError(
                f"Prompt {prompt.id!r} has images, but the tokenizer doesn't record which model "
                "it belongs to. Load it with rlzoo.models.tokenizer.load_tokenizer."
            )
        self.id = prompt.id
        self.tokenizer = tokenizer
        self.is_plain = options.get("chat_template") == PLAIN_TEXT
        self.images = Images(prompt.images.files, max_pixels, limits.path)
        self.processor = processor_of(limits.path)

    def messages(self, chat: Sequence[Message]) -> list[Message]:
        """Converts the `<image>` tags in a chat to the form that the chat template expects.

        If the chat has no tags, all images go at the start of the first user message.
        """
        chat = [*chat]
        users = [i for i, message in enumerate(chat) if message["role"] == "user"]
        if users and not any(map(self.has_marks, chat)):
            first = chat[users[0]]
            chat[users[0]] = first | {"content": IMAGE * len(self.images.files) + first["content"]}
        for i in users:
            chat[i] = chat[i] | {"content": self.content(chat[i]["content"])}
        return chat

    def has_marks(self, message: Message) -> bool:
        """Returns whether a message is from the user and has a placeholder for an image.

        Plain text may have been rendered by the chat template already, and then has the model's own
        placeholder instead of `<image>`.
        """
        marks = (IMAGE, self.processor.placeholder) if self.is_plain else (IMAGE,)
        return message["role"] == "user" and any(mark in message["content"] for mark in marks)

    def content(self, text: str) -> str | list[dict[str, str]]:
        """Converts a text with `<image>` tags to the content of a chat message.

        The result is a list of text and image parts. If the template is plain or the text has no
        tag, it is a string, with the model's placeholder token for each tag.
        """
        if self.is_plain or IMAGE not in text:
            return text.replace(IMAGE, self.processor.placeholder)
        parts = []
        for piece in text.split(IMAGE):
            parts += [{"type": "text", "text": piece}] if piece else []
            parts.append({"type": "image"})
        return parts[:-1]

    def expansions(self) -> list[str]:
        return [self.processor.expansion_of(x, self.images.max_pixels) for x in self.images.files]

    def num_in_answers(self, chat: Sequence[Message]) -> int:
        """Counts image placeholder tokens in assistant messages after the chat's last image.

        These are ordinary tokens, like placeholders that the policy samples.
        """
        first = next((i for i, x in enumerate(chat) if x["role"] == "user"), len(chat))
        last = max((i for i, x in enumerate(chat) if self.has_marks(x)), default=first)
        answers = [x["content"] for x in chat[last:] if x["role"] == "assistant"]
        return sum(str(answer).count(self.processor.placeholder) for answer in answers)

    def expand(self, text: str, chat: Sequence[Message]) -> str:
        """Replaces each image's placeholder in a rendered chat with all tokens of that image."""
        placeholder = self.processor.placeholder
        num_images = len(self.images.files)
        count = text.count(placeholder)
        if not num_images <= count <= num_images + self.num_in_answers(chat):
            raise UserError(
                f"Prompt {self.id!r} has {num_images} images, but {count} {placeholder} after "
                "rendering. Remove that token from the prompt and template text, or use a "
                "tokenizer= whose chat template supports images. If the text already has the chat "
                "template applied, set data/template=raw."
            )
        first, *pieces = text.split(placeholder, num_images)
        return first + "".join(map(str.__add__, self.expansions(), pieces, strict=False))

    def encoded(self, text: str, num_tokens: int) -> Images:
        """Returns `Prompt.images` with its `unexpanded_ids` and `num_added_tokens` set.

        The unexpanded ids are the prompt's tokens with only one placeholder for each image.

        `text` is a result of `expand`, and is `num_tokens` tokens long.
        """
        pieces = []
        for expansion in self.expansions():
            before, _, text = text.partition(expansion)
            pieces.append(before)
        to_ids = tokenize_plain if self.is_plain else tokenize
        (ids,) = to_ids([self.processor.placeholder.join([*pieces, text])], self.tokenizer)
        return self.images._replace(
            unexpanded_ids=tuple(ids), num_added_tokens=num_tokens - len(ids)
        )
