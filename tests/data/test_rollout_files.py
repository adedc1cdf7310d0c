import dataclasses
import errno
import json
import time
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import torch
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast

from rlzoo.callbacks.checkpoint import Checkpoint
from rlzoo.data import rollout_files as rollout_files_module
from rlzoo.data.chats import read_question
from rlzoo.data.question_keys import is_trained_on, keys_of_rollouts
from rlzoo.data.rollout_files import (
    RolloutWriter,
    read_rollouts,
    rollout_files,
    write_rollouts,
)
from rlzoo.errors import UserError
from rlzoo.loop.supervised.data import correct_responses
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import FORCES_CLEAN_UP, decode_all, decodes_in_backend, load_tokenizer
from rlzoo.rewards.base import Verdict
from rlzoo.types import Rollouts
from tests.helpers import warm
from tests.helpers.recorded import recorded_rollouts
from tests.helpers.recorded_episodes import recorded_episodes

TOKENIZER = load_tokenizer("tiny")


def recorded() -> Rollouts:
    rollouts = recorded_rollouts((3, 1, 4))
    generator = torch.Generator().manual_seed(1)
    logprobs = [-torch.rand(len(r), generator=generator) for r in rollouts.responses]
    correct, wrong, unknown = Verdict.RIGHT, Verdict.WRONG, Verdict.UNVERIFIABLE
    verdicts = torch.tensor([correct if r else wrong for r in rollouts.rewards], dtype=torch.int8)
    verdicts[0] = unknown
    truncated = torch.arange(8) % 3 == 0
    return dataclasses.replace(
        rollouts,
        prompts=[dataclasses.replace(prompt, solution=None) for prompt in rollouts.prompts],
        engine_logprobs=logprobs,
        verdicts=verdicts,
        truncated=truncated,
        answers=[None, "1/2", *"345678"],
        parts={"format": torch.arange(8) / 8, "brief": torch.full((8,), 0.1)},
    )


def test_recorded_rollouts_are_read_back_to_the_bit(tmp_path):
    written = recorded()
    write_rollouts(tmp_path / "step.parquet", written, TOKENIZER)
    read = read_rollouts(tmp_path / "step.parquet", rollout_step=5)
    for name in ("responses", "engine_logprobs"):
        pairs = zip(getattr(read, name), getattr(written, name), strict=True)
        assert all(
            torch.equal(ours, theirs) and ours.dtype == theirs.dtype for ours, theirs in pairs
        )
    for name in ("group_ids", "truncated", "rewards", "verdicts"):
        ours, theirs = getattr(read, name), getattr(written, name)
        assert torch.equal(ours, theirs) and ours.dtype == theirs.dtype
    assert read.prompts == written.prompts and read.answers == written.answers
    assert list(read.parts) == ["format", "brief"]
    assert all(torch.equal(read.parts[name], written.parts[name]) for name in read.parts)
    assert (read.rollout_step, read.policy_version, read.replayed) == (5, 0, True)


def test_deep_json_in_a_file_is_refused(tmp_path):
    path = tmp_path / "step.parquet"
    write_rollouts(path, recorded(), TOKENIZER)
    table = pyarrow.parquet.read_table(path)
    rows = pyarrow.array(["[" * 200_000] * len(table))
    name = rollout_files_module.ROW
    pyarrow.parquet.write_table(table.set_column(table.column_names.index(name), name, rows), path)
    with pytest.raises(UserError, match="step.parquet has a cell that is nested too deeply"):
        read_rollouts(path, rollout_step=0)


def test_files_of_a_version_without_answers_and_parts_are_read(tmp_path):
    path = tmp_path / "step.parquet"
    write_rollouts(path, recorded(), TOKENIZER)
    newer = ["answer_read", "reward/format", "reward/brief"]
    pyarrow.parquet.write_table(pyarrow.parquet.read_table(path).drop_columns(newer), path)
    read = read_rollouts(path, 0)
    assert read.answers == [None] * 8 and not read.parts


def test_the_columns_are_those_of_lists_made_row_by_row(tmp_path):
    written = recorded()
    write_rollouts(tmp_path / "step.parquet", written, TOKENIZER)
    table = pyarrow.parquet.read_table(tmp_path / "step.parquet")
    prompts = [written.prompts[g] for g in written.group_ids.tolist()]
    assert table["prompt_ids"].to_pylist() == [list(prompt.token_ids) for prompt in prompts]
    assert table["question"].to_pylist() == [prompt.question for prompt in prompts]
    assert table["response_ids"].to_pylist() == [r.tolist() for r in written.responses]
    assert table["sampler_logprobs"].to_pylist() == [r.tolist() for r in written.engine_logprobs]
    assert table["response"].to_pylist() == [TOKENIZER.decode(r) for r in written.responses]
    names = ("prompt_ids", "response_ids", "sampler_logprobs")
    assert [str(table[name].type.value_type) for name in names] == ["int32", "int32", "float"]


def test_a_file_that_cannot_be_finished_is_not_there_and_says_so(tmp_path, monkeypatch):
    def half(table: object, path: Path) -> None:
        path.write_bytes(b"PAR1")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(pyarrow.parquet, "write_table", half)
    writer = RolloutWriter()
    writer.write(tmp_path / "step.parquet", recorded(), TOKENIZER)
    with pytest.raises(OSError, match="No space left"):
        writer.write(tmp_path / "next.parquet", recorded(), TOKENIZER)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_file_is_whole_before_a_checkpoint_that_claims_it(tmp_path, monkeypatch):
    whole = rollout_files_module.write_rollouts

    def slowly(*arguments: Any) -> None:
        time.sleep(0.3)
        whole(*arguments)

    there, publish = [], Checkpoint.publish

    def look(checkpoint: Checkpoint, partial: Path) -> None:
        there.append(sorted(p.name for p in (checkpoint.folder.parent / "rollouts").iterdir()))
        publish(checkpoint, partial)

    monkeypatch.setattr(rollout_files_module, "write_rollouts", slowly)
    monkeypatch.setattr(Checkpoint, "publish", look)
    warm.passed(tmp_path / "run", *warm.TOY, "callbacks.validation=null", small=False)
    assert there == [["step_000000.parquet"], ["step_000000.parquet", "step_000001.parquet"]]


def test_files_of_a_folder_come_in_the_order_of_their_steps(tmp_path):
    for step in (2, 10, 1):
        write_rollouts(tmp_path / f"step_{step:06d}.parquet", recorded(), TOKENIZER)
    assert [p.stem for p in rollout_files(str(tmp_path), "replay")] == [
        "step_000001",
        "step_000002",
        "step_000010",
    ]


def test_only_correct_responses_are_examples_with_their_tokens(tmp_path):
    written = recorded()
    write_rollouts(tmp_path / "step.parquet", written, TOKENIZER)
    correct = written.correct.nonzero()[:, 0].tolist()
    assert 0 < len(correct) < len(written)
    expected = [
        (written.prompts[int(written.group_ids[i])].token_ids, tuple(written.responses[i].tolist()))
        for i in correct
    ]
    assert correct_responses(str(tmp_path), "datamodule.rollouts") == expected


def test_rollouts_without_correct_responses_are_an_error(tmp_path: Path):
    none_right = dataclasses.replace(recorded(), verdicts=torch.zeros(8, dtype=torch.int8))
    write_rollouts(tmp_path / "step.parquet", none_right, TOKENIZER)
    with pytest.raises(UserError, match="datamodule.rollouts=.* has no correct response"):
        correct_responses(str(tmp_path), "datamodule.rollouts")
    table = pyarrow.parquet.read_table(tmp_path / "step.parquet").drop_columns(["response_ids"])
    pyarrow.parquet.write_table(table, tmp_path / "step.parquet")
    with pytest.raises(UserError, match="step.parquet .* has no column response_ids"):
        read_rollouts(tmp_path / "step.parquet", 0)


def test_other_files_beside_rollouts_are_not_counted(tmp_path: Path):
    for name in ("step_1000000", "step_999999", "step_5", "mine", "step_000001_copy"):
        write_rollouts(tmp_path / f"{name}.parquet", recorded(), TOKENIZER)
    (tmp_path / "notes.parquet").write_text("notes")
    found = [path.stem for path in rollout_files(str(tmp_path), "replay")]
    assert found == ["step_999999", "step_1000000"]


def test_a_file_that_cannot_be_replayed_is_refused_at_start(tmp_path: Path):
    write_rollouts(tmp_path / "step_000000.parquet", recorded(), TOKENIZER)
    whole = (tmp_path / "step_000000.parquet").read_bytes()
    for data in (b"", b"PAR1", whole[:-20]):
        (tmp_path / "step_000001.parquet").write_bytes(data)
        with pytest.raises(UserError, match="step_000001.parquet .* is not a valid"):
            rollout_files(str(tmp_path), "replay")
    for name in ("question", "answer", "truncated", "verdict", "policy_version", "prompt_id"):
        table = pyarrow.parquet.read_table(tmp_path / "step_000000.parquet").drop_columns([name])
        pyarrow.parquet.write_table(table, tmp_path / "step_000001.parquet")
        with pytest.raises(UserError, match=f"step_000001.parquet .* has no column {name}"):
            rollout_files(str(tmp_path), "replay")


def test_rollouts_of_another_tokenizer_are_refused(tmp_path: Path):
    path = tmp_path / "step_000000.parquet"
    write_rollouts(path, recorded(), TOKENIZER)
    assert len(read_rollouts(path, 0, TOKENIZER)) == 8
    table = pyarrow.parquet.read_table(path)
    column = pyarrow.array(["as another tokenizer reads them"] * 8)
    at = table.column_names.index("response")
    pyarrow.parquet.write_table(table.set_column(at, "response", column), path)
    with pytest.raises(UserError, match="different tokenizer from the one in model.path"):
        correct_responses(str(tmp_path), "datamodule.rollouts", TOKENIZER)


def test_an_empty_response_keeps_its_type(tmp_path: Path):
    written = recorded()
    written.responses[2], written.engine_logprobs[2] = torch.zeros(0, dtype=int), torch.zeros(0)
    write_rollouts(tmp_path / "step.parquet", written, TOKENIZER)
    read = read_rollouts(tmp_path / "step.parquet", 0)
    assert read.responses[2].dtype == torch.long and read.lengths[2] == 0


def with_first_turn(**values):
    return lambda cells: json.dumps([json.loads(cells[0])[0] | values, *json.loads(cells[0])[1:]])


DAMAGED_TURNS = {
    "cut off": lambda cells: cells[0][:-3],
    "of another row": lambda cells: cells[1],
    "none": lambda cells: "[]",
    "no list": lambda cells: "7",
    "text for a position": with_first_turn(start="0"),
    "null for a position": with_first_turn(stop=None),
    "beyond the response": with_first_turn(stop=1000),
    "context after the start": with_first_turn(context=1000),
    "text for a reward": with_first_turn(reward="1"),
    "NaN for a reward": with_first_turn(reward=float("nan")),
    "unknown key": with_first_turn(end=1),
}


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGED_TURNS)
def test_turns_that_do_not_fit_their_response_are_refused(damage: str, tmp_path: Path):
    path = tmp_path / "step_000000.parquet"
    written = recorded_episodes()
    write_rollouts(path, written, TOKENIZER)
    assert read_rollouts(path, 0).turns == written.turns
    table = pyarrow.parquet.read_table(path)
    cells = table["turns"].to_pylist()
    column = pyarrow.array([DAMAGED_TURNS[damage](cells), *cells[1:]])
    table = table.set_column(table.column_names.index("turns"), "turns", column)
    pyarrow.parquet.write_table(table, path)
    with pytest.raises(UserError, match="column turns of row 0"):
        read_rollouts(path, 0)


def test_files_of_a_run_leave_embedded_images_out(tmp_path):
    image = {"bytes": b"\x89PNG" * 500, "path": "a.png"}
    row = {"mask": image, "hints": ["data:image/png;base64," + "A" * 978], "essay": "long " * 500}
    rollouts = recorded()
    prompts = [dataclasses.replace(prompt, row=row) for prompt in rollouts.prompts]
    writer = RolloutWriter()
    writer.write(tmp_path / "a.parquet", dataclasses.replace(rollouts, prompts=prompts), TOKENIZER)
    writer.wait()
    assert read_rollouts(tmp_path / "a.parquet", 0).prompts[0].row == {
        "mask": {"bytes": "<2,000 bytes>", "path": "a.png"},
        "hints": ["<1,000 bytes>"],
        "essay": row["essay"],
    }
    assert prompts[0].row["mask"]["bytes"] == b"\x89PNG" * 500


def test_decoding_in_batches_gives_the_texts_of_the_tokenizer():
    tokenizer = load_tokenizer(str(TINY))
    random = torch.Generator().manual_seed(0)
    sequences = [torch.randint(len(tokenizer) + 9, (n,), generator=random) for n in range(70)]
    assert decodes_in_backend(tokenizer)
    assert decode_all(tokenizer, sequences) == [*map(tokenizer.decode, sequences)]

    class Marked(type(tokenizer)):
        def _decode(self, *arguments, **options):
            return "marked"

    assert decode_all(Marked.from_pretrained(TINY), sequences[1:2]) == ["marked"]


@pytest.mark.parametrize("kind, is_forced", [("BPE", False), ("BPE", True), ("WordLevel", False)])
def test_ignored_clean_up_of_spaces_keeps_batched_decoding(kind, is_forced):
    vocabulary = {"a": 0, ",": 1}
    model = models.BPE(vocabulary, []) if kind == "BPE" else models.WordLevel(vocabulary, "a")
    options = {"clean_up_tokenization_spaces": True, FORCES_CLEAN_UP: is_forced}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(model), **options)
    text = tokenizer.decode([0, 1])
    assert decode_all(tokenizer, [torch.tensor([0, 1])]) == [text]
    assert decodes_in_backend(tokenizer) == (text == "a ,")


def test_row_with_numpy_values_and_any_keys_is_saved(tmp_path: Path) -> None:
    rollouts = recorded()
    row = {"weight": np.float32(0.1), "board": {(0, 1): np.int64(2)}}
    rollouts.prompts = [dataclasses.replace(prompt, row=row) for prompt in rollouts.prompts]
    write_rollouts(tmp_path / "a.parquet", rollouts, TOKENIZER)
    saved = read_rollouts(tmp_path / "a.parquet", 0).prompts[0].row
    assert saved == {"weight": 0.1, "board": {"(0, 1)": 2}}


def test_system_message_hides_no_question_of_a_file(tmp_path: Path) -> None:
    rollouts = recorded()
    plain = rollouts.prompts[0]
    _, question = read_question([{"role": "user", "content": plain.question}], "Be\n\nbrief.")
    rollouts.prompts = [dataclasses.replace(x, question=question) for x in rollouts.prompts]
    write_rollouts(tmp_path / "a.parquet", rollouts, TOKENIZER)
    assert is_trained_on([plain], keys_of_rollouts([tmp_path / "a.parquet"])).all()


@pytest.mark.parametrize(
    "fields",
    [
        {"turns": ({"role": "user", "content": "q"},)},
        {"ground_truth": []},
        {"opens_think": True},
        {"observation": " Go."},
    ],
)
def test_prompt_keeps_what_rewards_read(tmp_path: Path, fields: dict[str, Any]) -> None:
    rollouts = recorded()
    first, *others = rollouts.prompts
    rollouts.prompts = [dataclasses.replace(first, **fields), *others]
    write_rollouts(tmp_path / "a.parquet", rollouts, TOKENIZER)
    assert read_rollouts(tmp_path / "a.parquet", 0).prompts == rollouts.prompts


@pytest.mark.parametrize("is_shared", [False, True])
def test_observation_hides_only_a_shared_question(tmp_path: Path, is_shared: bool) -> None:
    rollouts = recorded()
    rollouts.prompts = [
        dataclasses.replace(x, question="Play." if is_shared else f"{i}+1", observation=f" {i}")
        for i, x in enumerate(rollouts.prompts)
    ]
    write_rollouts(tmp_path / "a.parquet", rollouts, TOKENIZER)
    found = is_trained_on(rollouts.prompts, keys_of_rollouts([tmp_path / "a.parquet"]))
    assert {*found} == {not is_shared}


def test_folder_with_a_colon_is_no_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = Path("grpo-12:30/a.parquet")
    path.parent.mkdir()
    write_rollouts(path, recorded(), TOKENIZER)
    assert read_rollouts(path, 0).prompts == recorded().prompts


def test_folder_with_an_empty_step_is_one_table(tmp_path: Path) -> None:
    whole = recorded()
    for i, (step, values) in enumerate([(whole, torch.ones(len(whole))), (whole.at([]), [])]):
        scored = dataclasses.replace(step, scores={"x": values}, attached=frozenset("x"))
        write_rollouts(tmp_path / f"{i}.parquet", scored, TOKENIZER)
    assert pyarrow.parquet.read_table(tmp_path)["scores/x"].to_pylist() == [1.0] * len(whole)
