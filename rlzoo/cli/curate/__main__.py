"""Removes unsuitable questions from a data set, in stages.

rlzoo curate data=file data.path=questions.jsonl run_dir=outputs/questions
rlzoo curate data=numina_cot 'curate=[exact_duplicates,overlap]'
"""

import sys
from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig

from rlzoo.config.composition import compose_config, quoted_homes
from rlzoo.config.schema import check_values, node_types, raise_problems
from rlzoo.config.source_nodes import is_mixture
from rlzoo.errors import UserError, describe_raised, print_stack_trace
from rlzoo.logs.details import log_to_terminal
from rlzoo.redaction import redact
from rlzoo.run import INTERRUPTED, explain
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.garbage import large_imports
from rlzoo.utils.values import PathText, Text

# The types of the top-level settings of conf/curate.yaml.
SETTINGS: dict[str, Any] = {
    "run_dir": PathText,
    "columns": Sequence[Text] | None,
    "debug": bool,
}


def main() -> None:
    """Runs `rlzoo curate`. Exits with code 2 after an error and with 130 after Ctrl-C."""
    log_to_terminal()
    overrides = quoted_homes(sys.argv[1:])
    if {"-h", "--help"} & set(overrides) or not overrides:
        stages = sorted(path.stem for path in (conf_dir() / "curate").glob("*.yaml"))
        print(f"{__doc__}\nSettings: {conf_dir() / 'curate.yaml'}\nStages: {', '.join(stages)}")
        return
    cfg = DictConfig({"run_dir": "none", "debug": "debug=true" in overrides})
    try:
        cfg = configuration(overrides)
        # Imported after the settings are checked, since it loads PyTorch.
        with large_imports():
            from rlzoo.cli.curate.command import curate

        curate(cfg)
    except KeyboardInterrupt:
        print("\nInterrupted. Run the same command again to continue.", file=sys.stderr)
        sys.exit(INTERRUPTED)
    except Exception as error:
        message = explain(error, cfg)
        if message is None or cfg.debug:
            print_stack_trace()
        print(f"rlzoo: {redact(message or describe_raised(error))}", file=sys.stderr)
        sys.exit(2)


def configuration(overrides: Sequence[str]) -> DictConfig:
    """Returns the settings of conf/curate.yaml with the command line's overrides applied.

    Raises:
        UserError: unknown keys or invalid values.
    """
    cfg = compose_config(overrides, "curate")
    if is_mixture(cfg.data):
        raise UserError(
            "rlzoo curate writes a single dataset, so it doesn't support data=mixture. Curate "
            "each source separately, or combine files with data=file 'data.path=[A,B]'."
        )
    problems: dict[str, str] = {}
    annotations = [*SETTINGS.items(), *node_types(cfg, "data", problems)]
    for name in cfg.get("curate") or ():
        annotations += node_types(cfg, f"curate.{name}", problems)
    check_values(cfg, annotations, problems)
    raise_problems(problems)
    return cfg


if __name__ == "__main__":
    main()
