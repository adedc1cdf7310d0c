"""The tools and environments that a policy can call while it answers (docs/agents.md).

Begin with `environment.py`. `agents/` is for programs that call the policy themselves.
"""

from typing import TYPE_CHECKING

from rlzoo.utils.lazy_exports import import_lazily

if TYPE_CHECKING:
    from rlzoo.environments.environment import Environment as Environment

import_lazily(__name__)
