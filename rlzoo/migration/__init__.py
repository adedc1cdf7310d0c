"""Converts stored data to the current format, in memory, when it is read.

No other package knows an earlier format, and no stored file is rewritten. If a stored run had a
behavior that no longer exists, its migration returns or records a sentence that says so.

When you change what rlzoo stores, edit the module for that kind of data:

- `checkpoints`: add a step if a key of a checkpoint or its meaning changes.
- `settings` and `import_paths`: list a renamed setting, or a class that has moved.
- `defaults`: list a setting whose default changes, so that a resumed run keeps its value.
- `records`, `evaluations` and `results`: convert the other files of runs, studies and evaluations.
"""

from rlzoo.migration.checkpoints import (
    CHANGES,
    SCHEMA,
    SCHEMA_KEY,
    find_data_state,
    migrate_checkpoint,
)

__all__ = ["CHANGES", "SCHEMA", "SCHEMA_KEY", "find_data_state", "migrate_checkpoint"]
