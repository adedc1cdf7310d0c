"""Marks the defaults of an algorithm's class, so that they can be told from a file's equal values.

Hydra does not report which file set a value. Only `rlzoo.config.origins` reads the marks.
"""

from typing import Any

from omegaconf import AnyNode, DictConfig, ListConfig

from rlzoo.utils.private_names import require_private

require_private(AnyNode, "_set_value", "OmegaConf")


class DefaultValue(AnyNode):
    """A config value that records in `is_set` whether an override or an assignment has set it.

    A config file that sets the key replaces the whole node instead.
    """

    def __init__(self, value: Any = None) -> None:
        super().__init__(value)
        self.is_set = False

    def _set_value(self, value: Any, flags: dict[str, bool] | None = None) -> None:
        super()._set_value(value, flags)
        self.is_set = True

    def __deepcopy__(self, memo: dict[int, Any]) -> DefaultValue:
        node = DefaultValue()
        self._deepcopy_impl(node, memo)
        node.is_set = self.is_set
        return node


def as_defaults(value: Any) -> Any:
    """Wraps each scalar of a nested value in a `DefaultValue`, for `OmegaConf.create`."""
    if isinstance(value, dict):
        return {key: as_defaults(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [as_defaults(item) for item in value]
    return DefaultValue(value)


def is_default(parent: DictConfig | ListConfig, key: Any) -> bool:
    """Returns whether a key and all values below it are untouched defaults.

    Setting a key to the value that it already has counts as setting it.
    """
    node = parent._get_node(key)
    if not isinstance(node, DictConfig | ListConfig):
        return isinstance(node, DefaultValue) and not node.is_set
    if node._is_none() or node._is_interpolation() or node._is_missing():
        return False
    keys = node.keys() if isinstance(node, DictConfig) else range(len(node))
    return all(is_default(node, inner) for inner in keys)
