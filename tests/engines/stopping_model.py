"""A model that declares stop strings."""

import json
import shutil

from rlzoo.models.paths import model_directory


def model_with_stop_strings(folder, stop_strings):
    path = shutil.copytree(model_directory("tiny"), folder / "model")
    file = path / "generation_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"stop_strings": stop_strings}))
    return str(path)
