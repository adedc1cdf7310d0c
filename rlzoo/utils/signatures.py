"""Reads the signatures of functions and classes."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def call_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Returns a callable's signature, with a `ForwardRef` for each undefined name in an annotation.

    Python evaluates annotations only on request, so valid code may use a name that is defined later
    or imported under `TYPE_CHECKING`. By default, `inspect.signature` raises NameError for those.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251
