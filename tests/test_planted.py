"""Every planted fault still finds its code, so that tests/helpers/planted.py can plant it."""

from pathlib import Path

import pytest
import yaml

from tests.helpers.faults import Package

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
FAULTS = ROOT / "tests/helpers/planted.yaml"


def test_planted_faults_find_their_code():
    package, lost = Package(ROOT), []
    for what, target, old, new, _ in yaml.safe_load(FAULTS.read_text()):
        try:
            package.check(target, old, new)
        except ValueError as error:
            lost.append(f"{what}: {error}")
    assert not lost, "\n".join(lost)
