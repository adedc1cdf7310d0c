"""The first prompt in the log."""

import logging
from types import SimpleNamespace

import pytest

from rlzoo.data.prompt_log import log_prompts
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt
from rlzoo.types.images import ImageFile, Images

TOKENIZER = load_tokenizer("tiny")


def logged(caplog, repeats, has_images=True, environment=None):
    before, (placeholder,), after = TOKENIZER(
        ["a", "#", "10000"], add_special_tokens=False
    ).input_ids
    unexpanded = (*before, placeholder, *after)
    images = Images(
        (ImageFile("", "", 1, 1),), unexpanded_ids=unexpanded, num_added_tokens=repeats - 1
    )
    token_ids = (*before, *[placeholder] * repeats, *after)
    prompt = Prompt("p", "q", "", token_ids=token_ids, images=images if has_images else None)
    with caplog.at_level(logging.INFO):
        log_prompts(SimpleNamespace(prompts=[prompt]), [], TOKENIZER, environment)
    return caplog.text


@pytest.mark.parametrize(("repeats", "is_advised"), [(64, False), (832, True)])
def test_image_placeholders_are_counted(repeats, is_advised, caplog):
    text = logged(caplog, repeats)
    assert f"a#[x {repeats}]10000" in text
    assert ("max_image_pixels" in text) == is_advised


def test_repeated_text_is_written_out(caplog):
    assert "a########10000" in logged(caplog, 8, has_images=False)


def test_prompt_of_the_data_is_not_logged_for_an_agent(caplog):
    assert not logged(caplog, 1, environment=SimpleNamespace(writes_prompts=True))
