"""What the last release documents still exists, unless an upgrade step names it."""

from pathlib import Path

import pytest
import yaml

from rlzoo.config.composition import compose_config
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from tests.compatibility import record_interface as today

pytestmark = pytest.mark.slow

RELEASE = yaml.safe_load(Path(__file__).with_name("interface.yaml").read_text())
# The changelog's entries that are newer than the recorded release.
CHANGES = (today.ROOT / "CHANGELOG.md").read_text().partition(f"\n## {RELEASE['version']} ")[0]


def without_upgrade_step(names):
    return [name for name in names if f"`{name}`" not in CHANGES]


def test_documented_names_keep_their_parameters():
    missing = []
    for path, parameters in RELEASE["names"].items():
        if (target := today.resolve(path)) is None:
            missing.append(path)
        else:
            missing += [f"{path}({x})" for x in {*parameters} - {*today.parameters(target)}]
    assert without_upgrade_step(missing) == []


def test_documented_settings_and_choices_exist():
    assert without_upgrade_step({*RELEASE["settings"]} - {*today.settings()}) == []
    assert without_upgrade_step({*RELEASE["choices"]} - {*today.choices()}) == []


def test_documented_commands_keep_their_flags():
    missing = [
        f"rlzoo {command} {flag}"
        for command, flags in RELEASE["commands"].items()
        for flag in {*flags} - {*today.flags(command)}
    ]
    assert without_upgrade_step(missing) == []


def test_removed_names_get_ordinary_errors():
    with pytest.raises(ModuleNotFoundError):
        import rlzoo.losses  # noqa: F401
    with pytest.raises(UserError, match="sampler.callback"):
        check_settings(compose_config(["sampler=gvm", "sampler.callback.pilots=4"], "train"))
