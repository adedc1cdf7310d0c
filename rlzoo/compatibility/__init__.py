"""Keeps programs, configurations and checkpoints from older rlzoo releases working.

Begin with the tables in `old_names.py`. In this package, "released" refers to those older releases.
Every import of rlzoo imports the package, so at first it imports only the standard library.
"""

from rlzoo.compatibility.algorithms import update_algorithm
from rlzoo.compatibility.checkpoints import (
    add_data_position,
    find_data_state,
    upgrade_checkpoint,
    upgrade_data_state,
)
from rlzoo.compatibility.deprecation import (
    OldNameWarning,
    renamed_arguments,
    renamed_attribute,
    show_warnings,
)
from rlzoo.compatibility.imports import (
    file_of,
    import_lazily,
    install,
    is_supported,
    present_name,
    run_module,
)
from rlzoo.compatibility.old_names import MODULES, NAMES
from rlzoo.compatibility.settings import (
    accept_old_keys,
    is_old_key,
    update_settings,
    upgrade_config,
    with_attributes,
)

__all__ = [
    "MODULES",
    "NAMES",
    "OldNameWarning",
    "accept_old_keys",
    "add_data_position",
    "file_of",
    "find_data_state",
    "import_lazily",
    "install",
    "is_old_key",
    "is_supported",
    "present_name",
    "renamed_arguments",
    "renamed_attribute",
    "run_module",
    "show_warnings",
    "update_algorithm",
    "update_settings",
    "upgrade_checkpoint",
    "upgrade_config",
    "upgrade_data_state",
    "with_attributes",
]
