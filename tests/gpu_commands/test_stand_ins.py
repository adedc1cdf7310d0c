"""The stand-ins keep what could make a printed command fail."""

import pytest

from tests.gpu_commands.shrinking import shrink

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_real_questions", [True, False])
def test_longest_questions_have_their_real_lengths(has_real_questions, tmp_path, monkeypatch):
    from tests.gpu_commands.hub import chat_formats, data_sets

    if not has_real_questions:
        monkeypatch.setattr(data_sets, "SHARED", tmp_path)
    monkeypatch.setattr(chat_formats, "text_tokenizer", chat_formats.text_tokenizer.__wrapped__)
    tokenizer = chat_formats.make_tokenizer(chat_formats.R1)
    for name in ("HuggingFaceH4/MATH-500", "knoveleng/OlympiadBench"):
        benchmark = data_sets.BENCHMARKS[name]
        _, longest = data_sets.first_and_longest(benchmark)
        question, *_ = longest.values()
        assert len(tokenizer.encode(question)) == pytest.approx(benchmark.longest, rel=0.1)


def test_shrinking_changes_only_numbers_and_addresses():
    printed = (
        "torchrun --nnodes 8 --nproc-per-node=8 --master-addr HEAD -m rlzoo.run"
        " experiment=open_rs/exp1 trainer.num_nodes=8 responses_per_step=144"
    ).split()
    shrunk = shrink(printed, port=1234)
    assert [word for word in shrunk if not word.partition("=")[2].isdigit()] == [
        *("torchrun", "--master-addr=127.0.0.1", "-m", "rlzoo.run", "experiment=open_rs/exp1"),
    ]
    assert {"--nnodes=2", "trainer.num_nodes=2", "--master-port=1234"} <= {*shrunk}
    assert not any("max_prompt_tokens" in word or "max_response_tokens" in word for word in shrunk)
