"""Removes rows that exceed the size or nesting limits from Arrow batches, before parsing.

Each such row is replaced by a batch with one empty row, so that the other rows keep their numbers.
That batch's metadata says which limit the row exceeded.
"""

import json
from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow
import pyarrow.compute

from rlzoo.data.formats import JSON, json_batch
from rlzoo.data.json_text import json_excess, suspect_texts
from rlzoo.utils.input_limits import ROW, Excess

# The metadata key that marks an oversized row's Arrow batch. Its value names the limit that the row
# exceeded.
EXCESS = b"rlzoo_excess"


def screen(batch: pyarrow.RecordBatch) -> Iterator[tuple[pyarrow.RecordBatch, Excess | None]]:
    """Splits an Arrow batch to isolate oversized rows; yields (sub-batch, exceeded limit).

    Each oversized row is replaced by an empty row. For the other parts, the limit is None.
    """
    excess = batch_excess(batch) if len(batch) else None
    if excess is None:
        yield batch, None
    elif len(batch) == 1:
        yield empty_row(batch.schema), excess
    else:
        middle = len(batch) // 2
        for half in (batch.slice(0, middle), batch.slice(middle)):
            yield from screen(half)


def empty_row(schema: pyarrow.Schema) -> pyarrow.RecordBatch:
    if JSON in schema.names:
        return json_batch(b"\n")
    return pyarrow.record_batch([pyarrow.nulls(1, field.type) for field in schema], schema)


def to_metadata(excess: Excess | None) -> dict[bytes, str] | None:
    return None if excess is None else {EXCESS: json.dumps(excess)}


def read_excess(metadata: Mapping[bytes, bytes] | None) -> Excess | None:
    return Excess(*json.loads(metadata[EXCESS])) if metadata and EXCESS in metadata else None


def batch_excess(batch: pyarrow.RecordBatch) -> Excess | None:
    """Checks an Arrow batch against the size and depth limits; returns the one it exceeds.

    Returns None if the batch is within the limits.

    The limit may be exceeded by one row, or by the batch as a whole. Depth is checked only in JSON
    texts, not in Arrow's own nested types.
    """
    arrays = [array for column in batch.columns for array in nested_arrays(column)]
    texts = [x.storage for x in arrays if isinstance(x.type, pyarrow.JsonType)]
    texts += [batch[JSON]] if JSON in batch.schema.names else []
    size = sum(array.nbytes for array in arrays if not pyarrow.types.is_nested(array.type))
    excess = ROW.excess(values=sum(map(len, arrays)), size=size)
    return excess or next(filter(None, map(json_column_excess, texts)), None)


def nested_arrays(array: pyarrow.Array) -> Iterator[pyarrow.Array]:
    """Yields an Arrow array and, recursively, its child arrays.

    Each array is cut to the values that its rows use.
    """
    if isinstance(array, pyarrow.DictionaryArray):
        yield from nested_arrays(array.dictionary.take(array.indices.unique()))
    elif isinstance(array, pyarrow.ExtensionArray) and not isinstance(array.type, pyarrow.JsonType):
        yield from nested_arrays(array.storage)
    elif isinstance(array, pyarrow.StringViewArray | pyarrow.BinaryViewArray):
        # Copy the values. For a slice of an Arrow view array, `nbytes` would count the buffers of
        # the whole array.
        yield array.cast(pyarrow.large_binary())
    elif len(array):
        yield array
        for child in child_arrays(array):
            yield from nested_arrays(child)


def child_arrays(array: pyarrow.Array) -> list[pyarrow.Array]:
    if isinstance(array, pyarrow.StructArray):
        return [*array.flatten()]
    # Arrow cannot flatten a MapArray, so its values are sliced directly.
    if isinstance(array, pyarrow.MapArray):
        return [array.values[array.offsets[0].as_py() : array.offsets[-1].as_py()]]
    return [array.flatten()] if hasattr(array, "values") else []


def json_column_excess(texts: pyarrow.Array) -> Excess | None:
    """Checks each JSON text in an Arrow array against the depth and size limits for a row.

    Returns an exceeded limit, or None.
    """
    texts = texts.cast(pyarrow.large_binary())
    _, offset_buffer, data = texts.buffers()
    if data is None:
        return None
    offsets = np.frombuffer(offset_buffer, np.int64)[texts.offset : texts.offset + len(texts) + 1]
    codes = np.frombuffer(data, np.uint8)[offsets[0] : offsets[-1]]
    offsets = offsets - offsets[0]
    suspects = (codes[offsets[i] : offsets[i + 1]].data for i in suspect_texts(codes, offsets))
    return next(filter(None, map(json_excess, suspects)), None)
