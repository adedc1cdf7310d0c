"""The generated pages, and the function that makes each."""

from . import api, families, files, metrics, settings, translations
from .markdown import ROOT

FOLDER = ROOT / "docs" / "reference"
PAGES = {
    "settings.md": settings.page,
    "metrics.md": metrics.page,
    "files.md": files.page,
    "families.md": families.page,
    "api.md": api.page,
    "translations.md": translations.page,
}
# These pages of the folder are edited directly, since no declaration holds their rules.
NOT_GENERATED = (
    "added_responses.md",
    "algorithm_checks.md",
    "compatibility.md",
    "data_limits.md",
    "layouts.md",
    "logging.md",
    "math_verifier.md",
    "stops.md",
    "stored_results.md",
    "tested_hardware.md",
)
