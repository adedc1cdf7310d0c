"""Prompts with equal tokens and text, but other media, are different wherever prompts are compared.

The tests of evaluation, tools and vLLM have their own cases.
"""

import itertools
import json
from dataclasses import replace

import pytest
import torch

from rlzoo.data.chats import read_question
from rlzoo.data.lazy import (
    as_lazy,
    check_same_on_ranks,
    hash_prompts,
    prompt_changes,
)
from rlzoo.data.overlap import is_held_out
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.rollout_files import read_rollouts, write_rollouts
from rlzoo.data.tasks.splits import distinct_prompts, split_of
from rlzoo.engines.base import SamplingParams
from rlzoo.errors import UserError
from rlzoo.learning.scoring import count_tokens
from rlzoo.models.logprobs import shared_lengths
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.segments import Group, PartialResponse, next_requests
from rlzoo.types import Prompt, collate
from rlzoo.utils import ranks
from tests.helpers.recorded import recorded_rollouts
from tests.rollouts.generators import drawer_of

TOKENIZER = load_tokenizer("tiny")
TEXT = Prompt("p0", "What is it?", "1", token_ids=(3, 4, 5))
CAT = replace(TEXT, id="p1", media_hash="ca")
DOG = replace(TEXT, id="p2", media_hash="d0")
PROMPTS = [TEXT, CAT, DOG, replace(CAT, id="p3")]


@pytest.mark.parametrize(
    "change, reads_the_same, is_same_row",
    [
        ({"id": "other", "answer": "2", "source": "other"}, True, True),
        ({"question": " What  is\nit?"}, True, True),
        ({"token_ids": (3, 4)}, False, True),
        ({"question": "Who is it?"}, True, False),
        ({"row_hash": 1}, True, False),
        ({"media_hash": "d0"}, False, False),
        ({"media_hash": ""}, False, False),
    ],
)
def test_each_key_depends_on_its_fields(change, reads_the_same, is_same_row):
    other = replace(CAT, **change)
    assert (other.input_key == CAT.input_key) == reads_the_same
    assert (other.input_key.to_bytes() == CAT.input_key.to_bytes()) == reads_the_same
    assert (other.row_key == CAT.row_key) == is_same_row


def test_id_and_fingerprint_of_text_are_the_released_ones(tmp_path):
    path = tmp_path / "data.jsonl"
    path.write_text(json.dumps({"question": "What is 1 + 1?", "answer": "2"}) + "\n")
    (prompt,) = FilePrompts(str(path), "question", "answer", val_path=str(path)).load("train")
    assert prompt.id == f"prompt-{prompt.row_key:016x}" == "prompt-315e4a70f0fa9ebb"
    prompts = [
        Prompt("a", "What is 1 + 1?", "2", token_ids=(3, 4)),
        Prompt("b", "Why?", "3", token_ids=(5,), row_hash=7),
    ]
    assert hash_prompts(prompts) == {
        "count": 2,
        "ids": "b0cd8114869f035f6bdad6c318000cbf",
        "texts": "d6bb35f99de69f9a429b9e7c363cc04f",
        "tokens": "73b95fe351d348b4a42d2b16ab0432df",
        "set": "b19c39aa5a4eca20",
    }


@pytest.mark.parametrize("is_replayed", [False, True])
def test_pass_shares_only_prompts_with_the_same_input(is_replayed, tmp_path):
    rollouts = replace(recorded_rollouts((1, 2, 1, 1)), prompts=PROMPTS)
    if is_replayed:
        write_rollouts(tmp_path / "step.parquet", rollouts, TOKENIZER)
        rollouts = read_rollouts(tmp_path / "step.parquet", 0)
    batch = collate(rollouts.rows())
    assert batch.prompt_rows.tolist() == [0, 1, 1, 3, 1]
    num_tokens = sum(map(rollouts.num_tokens, range(5))) - shared_lengths(batch).sum()
    assert count_tokens(rollouts, [[range(5)]]) == num_tokens


def test_requests_of_responses_and_segments_have_the_media():
    request = drawer_of(engine=None).request(PROMPTS, [1] * 4, "train", 0)
    assert [x.media_hash for x in request.requests] == ["", "ca", "d0", "ca"]
    for response in (PartialResponse(0), PartialResponse(0, torch.tensor([7]))):
        ((request, _),) = next_requests(Group(CAT, [response]), SamplingParams(), 4)
        assert request.media_hash == "ca"


def test_overlap_of_splits_follows_the_row_key():
    train = [TEXT, CAT, DOG]
    val = [replace(CAT, id="val", question="What  is it?")]
    assert is_held_out(as_lazy(train).hashes, val).tolist() == [False, True, False]


def test_generated_repeats_follow_the_row_key():
    prompts = distinct_prompts(itertools.cycle(PROMPTS).__next__, split_of(TEXT.question))
    assert [*prompts] == [TEXT, CAT, DOG]


def test_resume_notices_other_media_of_any_prompt():
    prompts = [replace(CAT, id=f"p{i}", question=f"{i}?") for i in range(200)]
    before = hash_prompts(prompts)
    prompts[1] = replace(prompts[1], media_hash="d0")  # whose tokens are not hashed
    assert prompt_changes(before, hash_prompts(prompts), "training")


def test_rank_with_other_media_is_refused(monkeypatch):
    sent = []
    monkeypatch.setattr(ranks, "all_gather", lambda item: sent.append(item) or sent)
    check_same_on_ranks([CAT], [TEXT])
    with pytest.raises(UserError, match="Rank 1 loaded different prompts"):
        check_same_on_ranks([replace(CAT, media_hash="d0")], [TEXT])


@pytest.mark.parametrize("role", ["system", "developer"])
def test_instructions_do_not_hide_a_question(role):
    chat = [{"role": role, "content": "Add."}, {"role": "user", "content": "1+1"}]
    turns, question = read_question(chat)
    assert Prompt("a", question, "2", turns=turns).text_key == Prompt("b", "1+1", "2").text_key
