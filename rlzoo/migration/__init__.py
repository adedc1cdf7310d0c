"""Converts stored data to the current format, in memory, when it is read.

No other package knows an earlier format, and no stored file is rewritten. If a stored run had a
behavior that no longer exists, its migration returns or records a sentence that says so.
"""

from rlzoo.migration.checkpoints import (
    CHANGES,
    SCHEMA,
    SCHEMA_KEY,
    add_data_position,
    find_data_state,
    migrate_checkpoint,
    migrate_data_state,
)
from rlzoo.migration.records import NOT_COMPARABLE, migrated_record
from rlzoo.migration.settings import migrate_settings

__all__ = [
    "CHANGES",
    "NOT_COMPARABLE",
    "SCHEMA",
    "SCHEMA_KEY",
    "add_data_position",
    "find_data_state",
    "migrate_checkpoint",
    "migrate_data_state",
    "migrate_settings",
    "migrated_record",
]
