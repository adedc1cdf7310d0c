"""Finds, checks and decodes the image files that the cells of a data set refer to.

An image that is embedded in the data set is written to a cache file, named by a hash of its
content. So a prompt always holds paths and never pixels, whatever the format of its data.
"""

import base64
import io
import logging
import math
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy as np
import xxhash
from PIL import ExifTags, Image, ImageCms, PngImagePlugin, UnidentifiedImageError

from rlzoo.data.files import cache_file, cache_folder
from rlzoo.data.image_columns import BASE64_IMAGE, CELL_KEYS
from rlzoo.data.tables import InvalidRow
from rlzoo.errors import UserError, first_line
from rlzoo.types.images import ImageFile
from rlzoo.utils.atomic_files import write_shared_file
from rlzoo.utils.warn_once import WarnOnce

warn_once = WarnOnce(logging.getLogger(__name__))

# Only these formats are opened, since Pillow runs external programs to decode some others.
FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "AVIF")
# An image in the data may have at most this many pixels.
MAX_PIXELS = 64_000_000
# An image file may have at most this many bytes.
MAX_BYTES = 256 * 2**20
# Qwen's processors reject images with a more extreme aspect ratio.
MAX_ASPECT_RATIO = 200
FETCH_SECONDS = 30
PREVIEW_PIXELS = 384**2
# By default, Pillow rejects a PNG file with more than 1 MiB of metadata, which editors may write.
PngImagePlugin.MAX_TEXT_CHUNK = PngImagePlugin.MAX_TEXT_MEMORY
# Maps an EXIF orientation to the transform that makes the image upright. Orientations 5 to 8 swap
# width and height.
UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}


class InvalidImage(InvalidRow):
    """Raised for an image that is missing, cannot be decoded or exceeds a limit.

    Attributes:
        paths: the files that caused the error, or the paths at which a missing file was looked for.
    """

    def __init__(self, problem: str, *paths: str | Path) -> None:
        super().__init__(problem)
        self.paths = [*map(str, paths)]


# Finding the image file that a data set cell refers to


def find_image(cell: Any, folders: Sequence[str] = (), may_fetch: bool = False) -> ImageFile:
    """Returns the image file that a data set cell contains or refers to.

    The cell may be a path, bytes, base64, a URL, a PIL image, or a dict that holds one of these.

    Args:
        folders: the folders against which a relative path is resolved, before the working
            directory.
        may_fetch: whether an image may be downloaded from a web address.

    Raises:
        InvalidImage: the image does not exist or exceeds a limit. Its pixels are not decoded here.
    """
    while isinstance(cell, Mapping) and (key := next(filter(cell.get, CELL_KEYS), None)):
        cell = cell[key]
    if isinstance(cell, Image.Image):
        cell = to_bytes(cell)
    if isinstance(cell, os.PathLike):
        cell = os.fspath(cell)
    if isinstance(cell, bytes):
        return store(cell)
    if not isinstance(cell, str) or not cell.strip():
        raise InvalidImage(f"has {cell!r:.80} as an image, which is not a path, URL or bytes")
    if cell.startswith("data:") or BASE64_IMAGE.match(cell):
        return store(read_base64(cell))
    if cell.lower().startswith(("http://", "https://")):
        path = fetch(cell, may_fetch)
    else:
        path = locate(unquote(urlsplit(cell).path) if cell.startswith("file:") else cell, folders)
    return describe(read_file(path), path)


def locate(name: str, folders: Sequence[str]) -> Path:
    """Resolves an image path to a file, and raises if it is missing or ambiguous."""
    name = os.path.expanduser(name.strip())
    candidates = [*dict.fromkeys(os.path.abspath(os.path.join(x, name)) for x in folders)]
    matches = [*filter(os.path.isfile, candidates)]
    if len(matches) > 1:
        raise InvalidImage(
            f"has the image {name!r}, which matches both {matches[0]} and {matches[1]}. Set "
            "data.image_folder, or make each folder a separate source in a dataset mixture",
            *matches,
        )
    candidates = [*dict.fromkeys([*candidates, os.path.abspath(name)])]
    path = next(filter(os.path.isfile, candidates), None)
    if path is None:
        raise InvalidImage(
            f"has the image {name!r:.200}, but there is no file {candidates[0]:.300}. Relative "
            "paths are resolved from data.image_folder, which defaults to the data file's folder",
            *candidates,
        )
    return Path(path)


def read_file(path: Path) -> bytes:
    try:
        if path.stat().st_size > MAX_BYTES:
            raise InvalidImage(
                f"has the image {path}, which is larger than {MAX_BYTES // 2**20} MiB", path
            )
        return path.read_bytes()
    except OSError as error:
        raise InvalidImage(f"has the image {path}, which cannot be read ({error})", path) from None


def read_base64(text: str) -> bytes:
    """Decodes a base64 data URL, or bare base64 text, to bytes."""
    header, _, content = text.rpartition(",")
    with suppress(ValueError):
        if not header or header.endswith(";base64"):
            return base64.b64decode(content)
    raise InvalidImage(f"has an image whose data is not base64: {text:.60}")


def fetch(url: str, may_fetch: bool) -> Path:
    """Downloads a URL into the cache, unless it is there already, and returns the cached file."""
    if not may_fetch:
        raise InvalidImage(
            f"has the URL {url:.200} as an image. Download it first, or set data.fetch_images=true"
        )
    return cache_file(("image", url), ".image", partial(download, url))


def download(url: str, path: Path) -> None:
    import requests

    try:
        with (
            requests.get(url, stream=True, timeout=FETCH_SECONDS) as answer,
            path.open("wb") as out,
        ):
            answer.raise_for_status()
            for block in answer.iter_content(2**20):
                out.write(block)
                if out.tell() > MAX_BYTES:
                    raise InvalidImage(
                        f"has the image {url}, which is larger than {MAX_BYTES // 2**20} MiB"
                    )
    except requests.RequestException as error:
        problem = f"has the image {url:.200}, which could not be downloaded ({first_line(error)})"
        raise InvalidImage(problem) from None
    # A server may send an error page in place of the image, which must stay out of the cache.
    with opened(path.read_bytes(), None):
        pass


def store(content: bytes) -> ImageFile:
    """Writes an embedded image to the cache, named by its digest, and returns that file."""
    file = describe(content, None)
    path = cache_folder() / "images" / file.digest[:2] / file.digest
    if not path.exists():
        write_shared_file(path, content)
    return file._replace(path=str(path))


def describe(content: bytes, path: Path | None) -> ImageFile:
    """Returns an image's digest and size, and checks the size against the limits.

    The size is read from the header. `path` is None for an image that is embedded in the data.
    """
    with opened(content, path) as image:
        is_sideways = orientation(image) >= 5
        width, height = reversed(image.size) if is_sideways else image.size
    name = f"the image {path}" if path else "an image"
    paths = [path] if path else []
    if width * height > MAX_PIXELS:
        problem = f"has {name} of {width} x {height} pixels, over the limit of {MAX_PIXELS:,}"
        raise InvalidImage(f"{problem}. Scale it down", *paths)
    if max(width, height) > MAX_ASPECT_RATIO * min(width, height):
        problem = (
            f"has {name} of {width} x {height} pixels, over the aspect ratio limit of "
            f"{MAX_ASPECT_RATIO}"
        )
        raise InvalidImage(f"{problem} to 1. Pad or crop it", *paths)
    return ImageFile(str(path), xxhash.xxh3_128_hexdigest(content), width, height)


@contextmanager
def opened(content: bytes, path: Path | None) -> Iterator[Image.Image]:
    """Opens an image with Pillow, and turns any decoding error into an InvalidImage."""
    Image.init()
    formats = [name for name in FORMATS if name in Image.OPEN]
    try:
        with warnings.catch_warnings(action="ignore", category=Image.DecompressionBombWarning):
            image = Image.open(io.BytesIO(content), formats=formats)
        yield image
    except Exception as error:
        # Image decoders may raise any kind of exception.
        reason = first_line(error)
        if isinstance(error, UnidentifiedImageError):
            reason = f"its format is not one of {', '.join(formats)}"
        name = f"the image {path}, which" if path else "an image that"
        paths = [path] if path else []
        raise InvalidImage(f"has {name} cannot be decoded ({reason})", *paths) from None


def check_pixels(file: ImageFile) -> None:
    """Decodes a file, and raises an InvalidImage if its pixel data is truncated or damaged."""
    path = Path(file.path)
    with opened(read_file(path), path) as image:
        # This makes a JPEG decode at an eighth of its size, which is faster.
        image.draft(None, (1, 1))
        image.load()


# Decoding an image file to pixels


def decode(file: ImageFile, max_pixels: int | None = None) -> Image.Image:
    """Decodes an image to RGB as a viewer shows it: upright, in sRGB, on a white background.

    Only the first frame is used. The trainer, engines, rewards and the report all get their pixels
    from this function. Damaged EXIF data and damaged color profiles are ignored.

    Raises:
        UserError: the file is missing, or has changed since the data was read.
    """
    path = Path(file.path)
    try:
        content = read_file(path)
        if xxhash.xxh3_128_hexdigest(content) != file.digest:
            raise InvalidImage(f"has the image {path}, which has changed since the data was read")
        with opened(content, path) as stored:
            warn_of_further_frames(stored, path)
            image = as_shown(stored)
    except InvalidImage as problem:
        raise UserError(f"A prompt {problem}. Restore the file.") from None
    size = scaled_size(file, max_pixels)
    return image if size == image.size else image.resize(size, Image.Resampling.LANCZOS)


def warn_of_further_frames(image: Image.Image, path: Path) -> None:
    """Warns, once per format, that only the first frame of a multi-frame image is used.

    A camera's JPEG (MPO) gets no warning, since its further frames are only previews.
    """
    num_frames = getattr(image, "n_frames", 1)
    if num_frames > 1 and image.format != "MPO":
        warn_once(
            f"The {image.format} image {path} has {num_frames} pages or frames, but the model "
            "sees only the first. To use all of them, save each as a separate image and list them "
            "in the row.",
            kind=image.format,
        )


def scaled_size(file: ImageFile, max_pixels: int | None) -> tuple[int, int]:
    """Returns the width and height to which `decode` scales an image to fit `max_pixels`."""
    if max_pixels is None or file.width * file.height <= max_pixels:
        return file.width, file.height
    short, long = sorted((file.width, file.height))
    new_short = max(1, math.isqrt(max_pixels * short // long))
    new_long = math.isqrt(max_pixels * long // short)
    # Rounding the short side down makes the image thinner. Cap the long side, so that the aspect
    # ratio and the pixel count stay within their limits.
    new_long = min(new_long, MAX_ASPECT_RATIO * new_short, max_pixels)
    return (new_long, new_short) if file.width > file.height else (new_short, new_long)


def as_shown(image: Image.Image) -> Image.Image:
    """Returns an upright RGB copy of an image.

    The copy has no metadata that the model's processor would apply to it.
    """
    turn = UPRIGHT.get(orientation(image))
    image = to_rgb(image)
    return image if turn is None else image.transpose(turn)


def orientation(image: Image.Image) -> int:
    """Returns an image's EXIF orientation, where 1 means upright.

    Pillow rotates a TIFF itself. EXIF is read from `info`, since Pillow would otherwise decode a
    whole PNG to look for EXIF after the pixels, where viewers ignore it.
    """
    if image.format == "TIFF":
        return 1
    value: Any = None
    # Ignore damaged EXIF data, as viewers do. Pillow may raise any kind of exception for it.
    with suppress(Exception):
        exif = Image.Exif()
        exif.load(image.info.get("exif") or b"")
        value = exif.get(ExifTags.Base.Orientation)
    return int(value) if value in UPRIGHT else 1


def to_rgb(image: Image.Image) -> Image.Image:
    """Converts an image to 8-bit sRGB, with a white background behind transparent pixels."""
    profile = image.info.get("icc_profile")
    # Rescale integer and float images by hand, since `convert` would clip their values at 255.
    if image.mode.startswith(("I", "F")):
        values = np.nan_to_num(np.asarray(image, np.float32)).clip(0)
        largest = 2**16 - 1 if image.mode.startswith("I;16") else max(1.0, float(values.max()))
        image = Image.fromarray((values * (255 / largest)).round().astype(np.uint8))
    alpha = None
    if image.has_transparency_data:
        image = image.convert("RGBA")
        alpha = image.getchannel("A")
    colors = image if image.mode in ("L", "CMYK") else image.convert("RGB")
    if profile:
        # Ignore a damaged color profile, as viewers do.
        with suppress(ImageCms.PyCMSError):
            srgb = ImageCms.createProfile("sRGB")
            converted = ImageCms.profileToProfile(
                colors, io.BytesIO(profile), srgb, outputMode="RGB"
            )
            colors = converted or colors
    result = Image.new("RGB", image.size, "white")
    result.paste(colors.convert("RGB"), mask=alpha)
    return result


# Encoding an image as bytes


def to_bytes(image: Image.Image) -> bytes:
    """Encodes an image as PNG, upright and in sRGB, as a viewer would show it."""
    buffer = io.BytesIO()
    as_shown(image).save(buffer, "PNG", compress_level=1)
    return buffer.getvalue()


def data_url(content: bytes, kind: str = "png") -> str:
    return f"data:image/{kind};base64,{base64.b64encode(content).decode()}"


def preview(file: ImageFile) -> str | None:
    """Returns a thumbnail as a data URL for a web page; None if the file is missing or changed."""
    buffer = io.BytesIO()
    with suppress(UserError):
        decode(file, PREVIEW_PIXELS).save(buffer, "JPEG", quality=75)
        return data_url(buffer.getvalue(), "jpeg")
    return None
