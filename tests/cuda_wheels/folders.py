"""Where `make test-cuda-wheels` keeps its files."""

from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
BUILD = ROOT / "build" / "cuda_wheels"
VENV = BUILD / "venv"
PYTHON = VENV / "bin" / "python"
LIBRARIES = BUILD / "stand_in"
CACHES = BUILD / "caches"  # of Triton, Inductor and vLLM
MODELS = BUILD / "models"
# It has a link to tests/. With the checkout on the path, Python would not import the wheel.
IMPORTS = BUILD / "imports"
