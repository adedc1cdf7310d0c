"""The recipes of the three papers."""

import yaml

from rlzoo.utils.conf_folder import conf_dir

PAPERS = ("minimalist", "gvm", "open_rs")
MODELS = ("qwen25_math_7b", "qwen25_math_15b", "llama32_3b")
FILES = {  # by the name that experiment= takes
    f"{paper}/{path.stem}": yaml.safe_load(path.read_text())
    for paper in PAPERS
    for path in sorted((conf_dir() / "experiment" / paper).glob("*.yaml"))
    if path.stem != "paper"  # what its recipes share
}
NAMED = {name: model for name in FILES for model in MODELS if name.endswith(f"_{model}")}
