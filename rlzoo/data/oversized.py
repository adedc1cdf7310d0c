"""Takes the rows that exceed the limits out of Arrow batches, before anything parses them.

A batch with one empty row takes the place of each, so that the other rows keep their numbers. Its
metadata says which limit the row exceeds.
"""

import json
from collections.abc import Iterator, Mapping

import numpy as np
import pyarrow
import pyarrow.compute

from rlzoo.data.formats import JSON, json_batch
from rlzoo.data.json_text import json_excess, suspect_texts
from rlzoo.utils.input_limits import ROW, Excess

EXCESS = b"rlzoo_excess"  # key of the metadata


def screen(batch: pyarrow.RecordBatch) -> Iterator[tuple[pyarrow.RecordBatch, Excess | None]]:
    """Yields the batch in parts, with an empty row and its excess for each row over a limit."""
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
    """Returns a limit that a row exceeds, or that all rows together do."""
    arrays = [array for column in batch.columns for array in nested_arrays(column)]
    texts = [x.storage for x in arrays if isinstance(x.type, pyarrow.JsonType)]
    texts += [batch[JSON]] if JSON in batch.schema.names else []
    size = sum(array.nbytes for array in arrays if not pyarrow.types.is_nested(array.type))
    excess = ROW.excess(values=sum(map(len, arrays)), size=size)
    return excess or next(filter(None, map(json_column_excess, texts)), None)


def nested_arrays(array: pyarrow.Array) -> Iterator[pyarrow.Array]:
    """Yields an array and those inside of it, each with only the values that its rows have."""
    if isinstance(array, pyarrow.DictionaryArray):
        yield from nested_arrays(array.dictionary.take(array.indices.unique()))
    elif isinstance(array, pyarrow.ExtensionArray) and not isinstance(array.type, pyarrow.JsonType):
        yield from nested_arrays(array.storage)
    elif isinstance(array, pyarrow.StringViewArray | pyarrow.BinaryViewArray):
        yield array.cast(pyarrow.large_binary())  # A slice of a view counts all of its buffers.
    elif len(array):
        yield array
        for child in child_arrays(array):
            yield from nested_arrays(child)


def child_arrays(array: pyarrow.Array) -> list[pyarrow.Array]:
    if isinstance(array, pyarrow.StructArray):
        return [*array.flatten()]
    if isinstance(array, pyarrow.MapArray):  # It cannot be flattened.
        return [array.values[array.offsets[0].as_py() : array.offsets[-1].as_py()]]
    return [array.flatten()] if hasattr(array, "values") else []


def json_column_excess(texts: pyarrow.Array) -> Excess | None:
    """Returns a limit that one of some JSON texts exceeds."""
    texts = texts.cast(pyarrow.large_binary())
    _, offset_buffer, data = texts.buffers()
    if data is None:
        return None
    offsets = np.frombuffer(offset_buffer, np.int64)[texts.offset : texts.offset + len(texts) + 1]
    codes = np.frombuffer(data, np.uint8)[offsets[0] : offsets[-1]]
    offsets = offsets - offsets[0]
    suspects = (codes[offsets[i] : offsets[i + 1]].data for i in suspect_texts(codes, offsets))
    return next(filter(None, map(json_excess, suspects)), None)
