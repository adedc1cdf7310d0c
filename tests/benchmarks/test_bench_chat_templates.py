"""`rlzoo bench chat_templates` tells equal, refused and different tokens apart."""

import json

import pytest

from rlzoo.data.targets import TargetEncoder
from rlzoo_bench.families import chat_templates
from tests.loop.supervised.chat_models import TEXT, template

pytestmark = pytest.mark.slow


def test_results_are_counted_by_kind_of_chat(tmp_path, capsys, monkeypatch):
    def counts():
        chat_templates.main([str(tmp_path), "--tokenizer", "tiny"])
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    (tmp_path / "whole.jinja").write_text(template(end="<|im_end|>\n"))
    (tmp_path / "text.jinja").write_text(template(TEXT, end="<|im_end|>\n"))
    assert counts()["calling"] == {"equal": 1, "refused": 1}
    monkeypatch.setattr(TargetEncoder, "split_end", lambda self, prompt, chat, turn: (turn, ""))
    assert counts()["plain"] == {"different": 2}
