"""Every field of `Rollouts` passes all that handles rollouts, by its declaration alone.

The tests make up a value for each declared field and name none. Some further fields, one of each
kind, stand for those that will be added.
"""

import pickle
import random
from dataclasses import dataclass, field, fields, replace
from types import SimpleNamespace
from typing import Annotated, NamedTuple

import numpy as np
import pandas as pd
import pyarrow.parquet
import pytest
import torch
from lightning import Callback
from torch import Tensor

from rlzoo import GRPO
from rlzoo.data.rollout_files import read_rollouts, write_rollouts
from rlzoo.engines.base import Response, Responses, cut_at_stop, join_responses
from rlzoo.engines.servers.process import convert_tensors
from rlzoo.logs.ledger import Ledger
from rlzoo.rollouts.pilot_buffer import PilotBuffer
from rlzoo.rollouts.saved import restore_rollouts, rollouts_state
from rlzoo.rollouts.segments import Group, PartialResponse, pack_groups, unpack_groups
from rlzoo.types import Prompt, Rollouts, StoredResponse, Turn, collate, join_rollouts
from rlzoo.types.fields import (
    Named,
    ObjectPerResponse,
    PerResponse,
    PerStep,
    PerToken,
    StepSet,
    StepTotal,
    TensorPerResponse,
    TuplePerResponse,
    read_declarations,
)
from rlzoo.types.rollout_fields import FIELDS
from tests.helpers.parity_runs import PARITY
from tests.loop.whole_runs import ONLY_TRAINING, run

PROMPTS = [Prompt(f"p{i}", f"{i}?", str(i), token_ids=(3, 4 + i)) for i in range(3)]
TOKENIZER = SimpleNamespace(decode=lambda ids: " ".join(str(int(i)) for i in ids))
each_seed = pytest.mark.parametrize("seed", range(3))


class Visit(NamedTuple):
    count: int = 0
    state: str = ""


@dataclass
class Extended(Rollouts):
    echoes: Annotated[list[Tensor] | None, PerToken("int64", saved_as="int32")] = None
    entropies: Annotated[list[Tensor] | None, PerToken("float32", fill=-1)] = None
    depths: Annotated[Tensor | None, PerResponse("int16", fill=3)] = None
    visits: Annotated[list[Visit | None], ObjectPerResponse(Visit)] = ()
    probes: Annotated[dict, Named(PerToken("float32"))] = field(default_factory=dict)
    num_retries: Annotated[int, StepTotal()] = 0


def add_fields(monkeypatch):
    """Makes `Rollouts` what it would be with the lines of `Extended` at its end."""
    for name, declared in read_declarations(Extended).items():
        if name not in FIELDS:
            monkeypatch.setitem(FIELDS, name, declared)
    monkeypatch.setattr(Rollouts, "__init__", Extended.__init__)
    monkeypatch.setattr(Rollouts, "__dataclass_fields__", Extended.__dataclass_fields__)


@pytest.fixture(autouse=True)
def added_fields(monkeypatch):
    add_fields(monkeypatch)


def made_up_turns(size, rng):
    """A turn for each token, all in the sequence that follows the prompt."""
    rewards = [None, rng.random()]
    states = [None, f'"{rng.random()}" ü']
    return tuple(Turn(i, i + 1, None, rng.choice(rewards), rng.choice(states)) for i in range(size))


def made_up(declared, default, sizes, rng):
    """A random value of a declared field. Integers are 0 to 2, which suits ids and verdicts."""

    def numbers(count):
        dtype = declared.torch_dtype
        high = 2 if dtype == torch.bool else 3
        pick = rng.random if dtype.is_floating_point else lambda: rng.randrange(high)
        return torch.tensor([pick() for _ in range(count)]).to(dtype)

    match declared:
        case Named():
            return {name: made_up(declared.each, None, sizes, rng) for name in ("a", "b/c")}
        case PerToken():
            return [numbers(size) for size in sizes]
        case PerResponse():
            return numbers(len(sizes))
        case TensorPerResponse():
            shapes = [(size, 2, 2) for size in sizes[1:]]
            tensors = [torch.full(shape, rng.randrange(99), dtype=torch.uint8) for shape in shapes]
            return [None, *tensors] if sizes else []
        case TuplePerResponse():
            turns = [made_up_turns(size, rng) for size in sizes]
            return [None, *turns[1:]] if turns else []
        case ObjectPerResponse():
            make = (lambda n: {"a": str(n)}) if declared.type_ is dict else declared.type_
            objects = [make(rng.randrange(99)) for _ in sizes]
            return [None, *objects[1:]] if objects else []
        case StepSet():
            return frozenset({str(rng.random())})
    if isinstance(default, dict):
        return {"a": rng.randrange(1, 9), str(rng.random()): 1}
    return rng.random() < 0.5 if isinstance(default, bool) else rng.randrange(1, 99)


def required_only(rollouts):
    """The rollouts without the fields that have a default: both attributes are then MISSING."""
    required = (f.name for f in fields(Rollouts) if f.default is f.default_factory)
    return Rollouts(**{name: getattr(rollouts, name) for name in required})


def random_rollouts(seed, count=7):
    """Rollouts in which every field has a value; the second response is empty."""
    rng = random.Random(seed)
    sizes = [0 if i == 1 else rng.randrange(1, 6) for i in range(count)]
    defaults = {
        f.name: f.default_factory() if callable(f.default_factory) else f.default
        for f in fields(Rollouts)
    }
    values = {name: made_up(x, defaults[name], sizes, rng) for name, x in FIELDS.items()}
    values["turns"] = [
        turns and tuple(turn for turn in turns if generated[turn.start])
        for turns, generated in zip(values["turns"], values["generated"], strict=True)
    ]
    return Rollouts(**values | {"prompts": PROMPTS})


def plain(value):
    """A value in a form that `==` compares, with the dtypes of its tensors."""
    if isinstance(value, Tensor):
        return value.dtype, str(value.tolist())
    if isinstance(value, dict):
        return {name: plain(x) for name, x in value.items()}
    return [plain(x) for x in value] if isinstance(value, list) else (type(value), value)


def all_fields(rollouts):
    return {name: plain(getattr(rollouts, name)) for name in FIELDS}


def by_response(rollouts, has=lambda declared: True):
    """For each response its values of the fields whose declarations `has` accepts."""

    def select(value, i):
        if isinstance(value, dict):
            return {name: select(x, i) for name, x in value.items()}
        return None if value is None else value[i]

    names = [name for name, x in FIELDS.items() if not isinstance(x, PerStep) and has(x)]
    return [
        {name: plain(select(getattr(rollouts, name), i)) for name in names}
        for i in range(len(rollouts))
    ]


def lasts(declared):
    return not declared.temporary


def through_checkpoint(state, tmp_path):
    torch.save(state, tmp_path / "state")
    return torch.load(tmp_path / "state", weights_only=True)


def join(*parts):
    return join_rollouts(parts, PROMPTS, torch.cat([part.group_ids for part in parts]))


def test_field_without_a_declaration_is_refused():
    @dataclass
    class Forgetful(Rollouts):
        entropies: list[Tensor] | None = None

    with pytest.raises(TypeError, match="Forgetful.entropies is not declared"):
        read_declarations(Forgetful)


@each_seed
def test_at_takes_every_field(seed):
    rollouts = random_rollouts(seed)
    indices = random.Random(seed).choices(range(7), k=3 * seed)
    part = rollouts.at(indices)
    assert by_response(part, lasts) == [by_response(rollouts, lasts)[i] for i in indices]
    for name, declared in FIELDS.items():
        if declared.temporary:
            assert getattr(part, name) is None
        elif isinstance(declared, PerStep):
            assert getattr(part, name) == getattr(rollouts, name)


@each_seed
def test_join_has_every_field_of_every_part(seed):
    parts = [random_rollouts(seed + count, count) for count in (4, 0, 3)]
    joined = join(*parts)
    assert by_response(joined) == [x for part in parts for x in by_response(part)]
    for name, declared in FIELDS.items():
        values = [getattr(part, name) for part in parts]
        if isinstance(declared, StepTotal):
            total = lambda x: sum(x.values()) if isinstance(x, dict) else x  # noqa: E731
            assert total(getattr(joined, name)) == sum(map(total, values))
            assert not getattr(joined.without_totals(), name)
        elif isinstance(declared, StepSet):
            assert getattr(joined, name) == {x for value in values for x in value}
        elif isinstance(declared, PerStep):
            assert getattr(joined, name) == declared.combine(values)


@pytest.mark.parametrize("is_first", [True, False])
def test_join_fills_what_a_part_lacks(is_first):
    full = random_rollouts(0, 3)
    bare = required_only(random_rollouts(1, 3))
    joined = join(bare, full) if is_first else join(full, bare)
    start = 0 if is_first else 3
    assert by_response(joined)[3 - start : 6 - start] == by_response(full)
    assert join(bare, bare).present_fields().keys() == bare.present_fields().keys()
    for name, declared in FIELDS.items():
        value = getattr(joined, name)
        if isinstance(declared, Named):
            declared, value = declared.each, value["a"]
        elif getattr(bare, name) is not None or isinstance(declared, PerStep):
            continue
        for i, size in enumerate(bare.sizes, start):
            fill = [declared.fill] * size if declared.fill is not None else []
            expected = fill if isinstance(declared, PerToken) else declared.fill
            assert plain(value[i]) == plain(torch.tensor(expected, dtype=declared.torch_dtype))


EXAMPLES = {
    "all": lambda: random_rollouts(0),
    "required": lambda: required_only(random_rollouts(1)),
    "empty": lambda: random_rollouts(2, count=0),
}
each_example = pytest.mark.parametrize("example", EXAMPLES.values(), ids=EXAMPLES)


@each_example
def test_pickle_keeps_every_field(example):
    rollouts = example()
    assert all_fields(pickle.loads(pickle.dumps(rollouts))) == all_fields(rollouts)


def test_pickle_has_one_tensor_for_each_value_of_tokens():
    state = random_rollouts(0).__getstate__()
    names = [name for name, declared in FIELDS.items() if isinstance(declared, PerToken)]
    assert {type(state[name]) for name in names} == {Tensor}


@each_example
def test_checkpoint_keeps_every_field(example, tmp_path):
    rollouts = example()
    state = through_checkpoint(rollouts_state(rollouts), tmp_path)
    assert all_fields(restore_rollouts(state, PROMPTS)) == all_fields(rollouts)


@each_example
def test_store_keeps_every_field_with_a_key(example, tmp_path):
    rollouts = example()
    responses = through_checkpoint([*map(rollouts.store, range(len(rollouts)))], tmp_path)
    assert all(response.keys() >= StoredResponse.__required_keys__ for response in responses)
    stored = rollouts.from_stored(responses)
    has_key = lambda declared: declared.key is not None  # noqa: E731
    assert by_response(stored, has_key) == by_response(rollouts, has_key)
    assert torch.equal(stored.group_ids, rollouts.group_ids)


def test_stored_response_shares_no_memory_with_its_step():
    rollouts = pickle.loads(pickle.dumps(random_rollouts(0)))  # whose tokens are views
    tensors = [x for x in rollouts.store(0).values() if isinstance(x, Tensor)]
    assert tensors and all(x.untyped_storage().nbytes() == x.nbytes for x in tensors)


def is_read(declared):
    return declared.column is not None and not declared.temporary


@each_example
def test_rollout_file_keeps_every_field_with_a_column(example, tmp_path):
    rollouts = example()
    write_rollouts(tmp_path / "step.parquet", rollouts, TOKENIZER)
    read = read_rollouts(tmp_path / "step.parquet", rollouts.rollout_step, TOKENIZER)
    assert by_response(read, is_read) == by_response(rollouts, is_read)
    for name, declared in FIELDS.items():
        if isinstance(declared, PerStep) and declared.column and len(rollouts):
            assert getattr(read, name) == getattr(rollouts, name)


def test_file_without_rows_has_the_types_of_the_others(tmp_path):
    for name, count in (("empty", 0), ("full", 7)):
        write_rollouts(tmp_path / name, random_rollouts(0, count), TOKENIZER)
    empty, full = (pyarrow.parquet.read_schema(tmp_path / name) for name in ("empty", "full"))
    assert all(column.type == full.field(column.name).type for column in empty)


def test_files_that_pandas_has_joined_are_read(tmp_path):
    parts = [random_rollouts(0), required_only(random_rollouts(1))]
    for i, part in enumerate(parts):
        write_rollouts(tmp_path / f"{i}.parquet", part, TOKENIZER)
    frames = [pd.read_parquet(tmp_path / f"{i}.parquet") for i in range(2)]
    pd.concat(frames).to_parquet(tmp_path / "both.parquet")
    read = read_rollouts(tmp_path / "both.parquet", 0)
    assert by_response(read, is_read) == by_response(join(*parts), is_read)


def test_microbatch_has_every_value_of_tokens():
    rollouts = replace(random_rollouts(0), generated=None)
    batch = collate(rollouts.rows([4, 0]))
    names = [name for name, x in FIELDS.items() if isinstance(x, PerToken) and x.in_batch]
    for name in names:
        values = torch.cat([getattr(rollouts, name)[i] for i in (4, 0)])
        assert torch.equal(getattr(batch, name)[batch.response_mask], values.float())


@each_seed
def test_pilots_keep_every_field_over_a_resume(seed, tmp_path):
    pilots = replace(random_rollouts(seed), group_ids=torch.tensor([0, 0, 0, 1, 1, 2, 2]))
    buffer = PilotBuffer()
    buffer.fill(pilots, {"p0": 2, "p1": 2, "p2": 2})
    resumed = PilotBuffer()
    resumed.load_state_dict(through_checkpoint(buffer.state_dict(), tmp_path))
    data = SimpleNamespace(order=SimpleNamespace(chosen=SimpleNamespace(prompts=PROMPTS)))
    scoring = {"score_groups": lambda pieces: None, "count_worst": lambda rollouts: None}
    generator = SimpleNamespace(ledger=Ledger(), **scoring)
    step = resumed.add_to(required_only(pilots).at([]), PROMPTS[:2], data, generator)
    expected = by_response(pilots, lasts)
    assert by_response(step, lasts) == [expected[i] for i in (0, 1, 3, 4)]
    assert by_response(resumed.waiting(data), lasts) == expected[5:]


def responses_of(rollouts):
    """As an engine gives them that computes every optional value of tokens."""
    names = [f.name for f in fields(Rollouts) if f.default is None]
    names = [name for name in names if isinstance(FIELDS[name], PerToken)]
    return [
        Response(ids, logprobs, True, 0, {name: getattr(rollouts, name)[i] for name in names})
        for i, (ids, logprobs) in enumerate(
            zip(rollouts.responses, rollouts.engine_logprobs, strict=True)
        )
    ]


def test_segments_keep_every_value_of_tokens_over_a_resume(tmp_path):
    segments = responses_of(random_rollouts(0))
    params = SimpleNamespace(stop=None)
    partial = [PartialResponse(i).extended(x, 0, params) for i, x in enumerate(segments[:-1])]
    packed = through_checkpoint(pack_groups([Group(PROMPTS[0], partial)]), tmp_path)
    (group,) = unpack_groups(packed, {"p0": PROMPTS[0]})
    last = segments[-1].per_token
    for response, first in zip(group.responses, segments[:-1], strict=True):
        values = response.extended(segments[-1], 1, params).as_response().per_token
        expected = {name: torch.cat([x, last[name]]) for name, x in first.per_token.items()}
        assert plain(values) == plain(expected) != {}


def test_values_of_tokens_follow_a_cut_a_tool_and_a_pipe():
    response = max(responses_of(random_rollouts(0)), key=lambda x: len(x.token_ids))
    sent = pickle.loads(pickle.dumps(convert_tensors(response, Tensor.numpy)))
    cut = cut_at_stop(convert_tensors(sent, torch.from_numpy), SimpleNamespace(end=lambda ids: 2))
    reply = Response(torch.tensor([5]), torch.zeros(1), False, 0)
    values = join_responses([cut, reply]).per_token
    expected = {
        name: [*x[:2].tolist(), FIELDS[name].fill] for name, x in response.per_token.items()
    }
    assert {name: x.tolist() for name, x in values.items()} == expected


# A new value in a whole run: its declaration, and the place where it is computed


def echoes_of(token_ids):
    return 7 * token_ids + 1


class Echoes(Callback):
    """Adds the field `echoes` to the process of a rank, and lets the engine compute it."""

    def __init__(self):
        monkeypatch = pytest.MonkeyPatch()
        add_fields(monkeypatch)
        add = Responses.add

        def add_with_echoes(responses, request, index, response):
            per_token = {"echoes": echoes_of(response.token_ids)}
            add(responses, request, index, response._replace(per_token=per_token))

        monkeypatch.setattr(Responses, "add", add_with_echoes)


class ReadsEchoes(GRPO):
    def policy_loss(self, logprobs, batch):
        expected = echoes_of(batch.response_ids) * batch.response_mask
        assert torch.equal(batch.echoes, expected.float())
        return super().policy_loss(logprobs, batch)


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize(
    "options",
    [("partial_rollout_tokens=2",), ("sampler=gvm", "datamodule.prompts_per_epoch=16")],
    ids=["open groups", "pilots"],
)
def test_new_value_survives_two_ranks_a_resume_and_the_files(options, tmp_path):
    options = (
        *(*PARITY, *options, "engine=transformers", "report=false", "trainer.devices=2"),
        *(f"algo={__name__}.ReadsEchoes", f"+callbacks.echoes._target_={__name__}.Echoes"),
        *("limits.max_responses=64", *ONLY_TRAINING),
    )
    run_dir = tmp_path / "run"
    run(run_dir, *options, "limits.max_updates=1")
    before = {*run_dir.glob("rollouts/step_*")}
    run(run_dir, *options, "ckpt_path=last")
    steps = {path: read_rollouts(path, 0) for path in sorted(run_dir.glob("rollouts/*"))}
    resumed = next(x for path, x in steps.items() if "step_" in path.name and path not in before)
    assert resumed.has_old_tokens, "which were in the checkpoint"
    for rollouts in filter(len, steps.values()):
        assert plain(rollouts.echoes) == plain([*map(echoes_of, rollouts.responses)])


@pytest.mark.parametrize("form", [list, tuple, np.array, pd.Series, lambda x: [*torch.tensor(x)]])
def test_masks_indices_and_rewards_may_have_any_form(form):
    rollouts = random_rollouts(0, count=4)
    expected = by_response(rollouts.at([0, 3]))
    assert by_response(rollouts.at(form([True, False, False, True]))) == expected
    assert by_response(rollouts.at(form([0, -1]))) == expected
    assert len(rollouts.at(form([]))) == 0
    rollouts.rewards = form([0.0, 0.5, 1.0, 2.0])
    assert rollouts.store(1)["reward"] == 0.5


def test_microbatch_is_zero_on_tokens_that_were_only_read():
    (row,) = random_rollouts(0).rows([0])
    tokens = {"score": torch.tensor([2.0, torch.nan, -torch.inf])}
    row = row._replace(response_ids=torch.arange(3), tokens=tokens, generated=torch.arange(3) == 0)
    assert collate([row]).score.tolist() == [[2, 0, 0]]


def test_stop_string_of_a_resumed_run_may_cut_an_earlier_segment():
    segment = Response(torch.arange(3), torch.zeros(3), True, 0)
    response = PartialResponse(0).extended(segment, 4, SimpleNamespace(stop=None))
    params = SimpleNamespace(stop=SimpleNamespace(end=lambda token_ids: 2))
    assert response.extended(segment, 5, params).versions.tolist() == [4, 4]
