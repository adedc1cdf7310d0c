"""A data module that is reused with another model says if it does not fit that model."""

import shutil

import pytest

from rlzoo.config.assembly.trainer import Model, check_same_tokenizer
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer


@pytest.mark.parametrize("is_given", [False, True])
@pytest.mark.parametrize("added", ["", "Sure: "])
def test_other_chat_template_gets_a_warning(tmp_path, caplog, added, is_given):
    folder = shutil.copytree(TINY, tmp_path / "sibling")
    file = folder / "chat_template.jinja"
    file.write_text(file.read_text() + added)
    models = Model("tiny", False), Model(str(folder), False)
    check_same_tokenizer(*models, load_tokenizer("tiny"), is_given)
    assert ("chat template" in caplog.text) == (bool(added) and not is_given)
