"""Prompts of a large data set are made when they are asked for, and are those of a small one."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from rlzoo.data import files, prompts, rows, table_scan
from rlzoo.data.lazy import LazyPrompts, as_lazy, index_prompts, uniform
from rlzoo.data.order import PromptOrder
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.tables import open_table
from rlzoo.datamodule import RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Uniform
from rlzoo.types import Prompt
from rlzoo.types.prompts import normalize_spaces
from tests.rollouts.epochs import begin_epoch

SIZES = {"prompts_per_epoch": 16, "responses_per_prompt": 4, "responses_per_step": 16}


@pytest.fixture
def path(tmp_path: Path) -> str:
    """120 questions; some are long, two rows are bad, two questions stand there twice."""
    lines = [
        {"question": f"What is {i} + 1{'23' * (i % 7 == 0) * 40}?", "answer": i + 1, "level": i % 5}
        for i in range(120)
    ]
    lines[30] |= {"answer": None}
    lines[31] |= {"question": " "}
    lines[40], lines[41] = lines[3], lines[4] | {"answer": 0}
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    return str(tmp_path / "rows.jsonl")


def source(path: str, **options: Any) -> FilePrompts:
    return FilePrompts(path, **({"val_fraction": 0.2, "on_bad_row": "skip"} | options))


@pytest.fixture
def lazily(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """A handful of rows is a large data set."""
    monkeypatch.setattr(prompts, "MAX_EAGER", 5)
    return monkeypatch


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"max_prompts": 30}, {"seed": 3, "test_fraction": 0.3}])
def test_lazy_prompts_equal_those_of_a_list(
    path: str, options: dict[str, Any], lazily: pytest.MonkeyPatch
) -> None:
    lazy = {split: source(path, **options).load(split) for split in ("train", "val")}
    lazily.setattr(prompts, "MAX_EAGER", 10_000)
    for split, found in lazy.items():
        whole = source(path, **options).load(split)
        assert isinstance(found, LazyPrompts) and isinstance(whole, list)
        assert list(found) == whole == found[:] and found[-1] == whole[-1]
        assert [prompt.row["level"] for prompt in whole][:5] == [p.row["level"] for p in found[:5]]
        for ours, theirs in zip(index_prompts(found), index_prompts(whole), strict=True):
            assert (ours == theirs).all()


def module(path: str, **options: Any) -> RolloutDataModule:
    sizes = SIZES | {"max_prompt_tokens": 200, "on_too_long": "drop"} | options
    data = RolloutDataModule(source(path), load_tokenizer("tiny"), Uniform(), **sizes)
    data.source.template.user_suffix = " = ?"
    data.setup("fit")
    return data


def run(data: RolloutDataModule, steps: int) -> list[list[tuple[str, int]]]:
    """What is drawn in each step, with how many tokens it has, and others in between."""
    seen = []
    for _ in range(steps):
        if not data.has_budgets:
            begin_epoch(data, [4] * 16)
        drawn, others = (
            data.next_prompts()[0],
            data.others({data.allocation_prompts()[0].id}, [None] * 5),
        )
        data.step_drawn()
        seen += [[(p.id, len(p.token_ids)) for p in prompts] for prompts in (drawn, others)]
    return seen


@pytest.mark.slow
def test_run_on_lazy_data_equals_the_run_on_a_list(path: str, lazily: pytest.MonkeyPatch) -> None:
    lazy = module(path)
    lazily.setattr(prompts, "MAX_EAGER", 10_000)
    whole = module(path)
    assert lazy.fingerprint() == whole.fingerprint()
    assert run(lazy, 30) == run(whole, 30)  # more than a pass


@pytest.mark.slow
def test_too_long_prompt_is_skipped_when_it_is_read(
    path: str, lazily: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    data, whole = module(path, max_prompt_tokens=40), module(path).train_prompts
    fitting = {prompt.id for prompt in whole if len(prompt.token_ids) <= 40}
    seen = run(data, 16)  # four epochs, which is what a pass has
    drawn = [prompt_id for step in seen[::2] for prompt_id, _ in step]
    assert len(set(drawn)) == len(drawn) == 64 and set(drawn) <= fitting
    assert len(fitting) < len(whole)
    assert all(tokens <= 40 for step in seen for _, tokens in step)
    assert "prompts because they exceed datamodule.max_prompt_tokens=40" in caplog.text
    run(data, 2)  # into an epoch
    other = module(path, max_prompt_tokens=40)
    other.load_state_dict(data.state_dict())
    assert run(other, 9) == run(data, 9)
    with pytest.raises(UserError, match="needs 80 .*max_prompt_tokens=40 leaves only 7"):
        module(path, max_prompt_tokens=40, prompts_per_epoch=80).allocation_prompts()


def test_only_what_is_drawn_is_made(path: str, lazily: pytest.MonkeyPatch) -> None:
    made: list[int] = []
    create_prompt, scan_table = rows.RowReader.prompt, table_scan.scan_table

    def scan(*args: Any) -> table_scan.TableScan:
        result = scan_table(*args)
        made.clear()  # the scan keeps no prompt
        return result

    lazily.setattr(table_scan, "scan_table", scan)
    lazily.setattr(
        rows.RowReader, "prompt", lambda self, row: made.append(1) or create_prompt(self, row)
    )
    for name in ("templates.NUM_PROBED", "lazy.NUM_COMPARED"):
        lazily.setattr(f"rlzoo.data.{name}", 2)
    for name in ("data", "position"):
        lazily.setattr(f"rlzoo.rollouts.{name}.NUM_CHECKED", 2)
    data = module(path)
    before = len(made) - len(data.val_prompts)
    assert before < 12 < len(data.train_prompts)
    data.allocation_prompts()
    assert len(made) - len(data.val_prompts) - before == 16


@pytest.mark.slow
def test_a_prompt_that_is_too_long_is_an_error_at_the_start(
    path: str, lazily: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UserError, match="tokens, which exceeds datamodule.max_prompt_tokens=40"):
        module(path, on_too_long="error", max_prompt_tokens=40)
    module(path, on_too_long="error", max_prompt_tokens=200)


@pytest.mark.slow
def test_scan_of_a_large_file_is_cached_until_it_changes(
    path: str, lazily: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    lazily.setattr(files, "LARGE", 5)
    lazily.setenv("HF_DATASETS_CACHE", str(tmp_path / "cache"))
    scans: list[int] = []
    scan_table = table_scan.scan_table
    lazily.setattr(table_scan, "scan_table", lambda *args: scans.append(1) or scan_table(*args))
    first = list(source(path).load("train"))
    assert list(source(path).load("train")) == first and len(scans) == 1
    source(path, answer_column="level", on_bad_row="skip").load("train")
    assert len(scans) == 2
    with Path(path).open("a") as file:
        file.write('{"question": "More?", "answer": 1, "level": 1}\n')
    assert len(source(path, val_fraction=0).load("train")) == 116 and len(scans) == 3


def test_scan_of_columns_has_the_hashes_of_the_prompts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = [f" {i}  + 1\n=?" for i in range(20)] + ["[1, 2] has how many é?"]
    table = {"question": questions, "answer": [f"{i}e1" for i in range(21)]}
    pyarrow.parquet.write_table(pyarrow.table(table), tmp_path / "a.parquet")
    lines = (json.dumps({"question": q, "answer": a}) for q, a in zip(*table.values(), strict=True))
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    for name in ("a.parquet", "a.jsonl"):
        table = open_table(str(tmp_path / name))
        reader = source(str(tmp_path / name), val_fraction=0).open_split("train")[1]
        index = table_scan.index_columns(reader, table_scan.AnswerKinds(), table.batches[0])
        assert index is not None
        expected = index_prompts([reader.prompt(row) for row in table.rows(slice(None))])
        assert all((a == b).all() for a, b in zip(index, expected, strict=True))


def scan_chats(path: Path, chats: list[Any], answers: list[Any]) -> tuple[Any, Any]:
    """Returns the hashes of rows in verl's layout, from their columns and from their prompts."""
    lines = [
        {"prompt": chat, "reward_model": {"style": "rule", "ground_truth": answer}}
        for chat, answer in zip(chats, answers, strict=True)
    ]
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(lines), path)
    else:
        path.write_text("\n".join(map(json.dumps, lines)))
    table, reader = source(str(path)).open_split("train")
    index = table_scan.index_columns(reader, table_scan.AnswerKinds(), table.batches[0])
    return index, index_prompts([reader.prompt(row) for row in table.rows(slice(None))])


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl"])
@pytest.mark.parametrize("answers", [["1", "2e1", " 3", "1"], [2, 2.0, 2.5, 3]], ids=["text", "2"])
def test_scan_of_chat_columns_has_the_hashes_of_the_prompts(
    tmp_path: Path, name: str, answers: list[Any]
) -> None:
    dialogs = ["user", "system user", "system user assistant user", "user assistant tool"]
    chats = [[{"role": x, "content": f" É  {x}\n"} for x in roles.split()] for roles in dialogs]
    index, expected = scan_chats(tmp_path / name, chats, answers)
    assert all((a == b).all() for a, b in zip(index, expected, strict=True))


@pytest.mark.parametrize("name", ["a.parquet", "a.jsonl"])
@pytest.mark.parametrize(
    "fields", [{"name": "Ann"}, {"role": "Human"}, {"content": [{"type": "text", "text": "1?"}]}]
)
def test_other_chats_are_scanned_row_by_row(tmp_path: Path, name: str, fields: Any) -> None:
    chat = [{"role": "user", "content": "1?"} | fields]
    assert scan_chats(tmp_path / name, [chat], ["1"])[0] is None


def test_equal_answers_to_a_question_are_read_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = [{"question": "1 + 1?", "answer": "2.0" if i % 2 else "2"} for i in range(500)]
    lines += [{"question": "2 + 2?", "answer": text} for text in ("4", "4.0", "5", "4.0")]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    num_read, read = [0], rows.RowReader.prompt

    def count(reader: rows.RowReader, row: Any) -> Any:
        num_read[0] += 1
        return read(reader, row)

    monkeypatch.setattr(rows.RowReader, "prompt", count)
    questions = source(str(tmp_path / "rows.jsonl"), val_fraction=0).load("train")
    assert {prompt.question: prompt.answer for prompt in questions} == {"1 + 1?": "2"}
    assert num_read[0] < 20


def test_a_seeded_number_is_spread_evenly_and_is_no_other_seeds() -> None:
    hashes = np.arange(100_000, dtype=np.uint64)
    numbers = uniform(hashes, 1)
    assert 0 <= numbers.min() and numbers.max() < 1
    assert abs(np.histogram(numbers, 20)[0] / 5000 - 1).max() < 0.06
    assert abs(np.corrcoef(numbers, uniform(hashes, 2))[0, 1]) < 0.02


def test_spaces_between_words_are_one_and_never_none() -> None:
    assert normalize_spaces(" 2 \t 3/4\n\n= ? ") == b"2 3/4 = ?" != normalize_spaces("23/4 = ?")


def test_a_subset_has_the_prompts_and_hashes_at_its_indices(
    path: str, lazily: pytest.MonkeyPatch
) -> None:
    lazy, indices = source(path).load("train"), np.array([5, 2, 9])
    expected = [lazy[5], lazy[2], lazy[9]]
    for prompts_ in (lazy, as_lazy([*lazy])):
        part = prompts_.subset(indices)
        assert [*part] == expected and (part.hashes.ids == index_prompts(expected).ids).all()


@pytest.mark.parametrize("seed", range(4))
def test_every_prompt_that_fits_is_available(seed: int) -> None:
    class Choosy(Uniform):
        def choose(self, prompts: Any, count: int) -> list[int]:
            return []

    data = [Prompt(f"p{i}", f"{i}?", "1", token_ids=(1,) * i) for i in range(1, 11)]
    order = PromptOrder(as_lazy(data), seed, max_prompt_tokens=8, responses_per_prompt=2)
    assert sorted(order.next_prompts(8, Choosy())) == [*range(8)]
    with pytest.raises(UserError, match="leaves only 8 of the 10"):
        order.next_prompts(11, Uniform())
