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
