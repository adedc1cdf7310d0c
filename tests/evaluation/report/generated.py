"""Results, run directories and evaluations with given scores, episodes, and the data of a page."""

import base64
import gzip
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd
import torch

from rlzoo.data.rollout_files import write_rollouts
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.evaluation.scores import suite_folder
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt, Rollouts, Turn
from rlzoo.utils import parquet


def make_results(name: str, *curves: list[float], step_cost: float = 100) -> list[Result]:
    """A result for each seed from its accuracies in percent; `/` separates labels."""
    results = []
    for seed, scores in enumerate(curves):
        steps = [*range(len(scores))]
        curve = {"rollout_step": steps, "responses": [step_cost * step for step in steps]}
        curve["avg_at_4"] = [score / 100 for score in scores]
        results.append(Result(tuple(name.split("/")), seed, curve))
    return results


def write_run(folder: Path, seed: int, scores: list[float], has_ended: bool = True) -> Path:
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(f"seed: {seed}\n")
    rows = [f"{i},{64 * i},{1234567 * i},{score}\n" for i, score in enumerate(scores)]
    header = "rollout_step,responses,tokens,val/avg_at_4\n"
    (folder / "metrics.csv").write_text("".join([header, *rows]))
    if has_ended:
        (folder / "summary.json").write_text(json.dumps({"responses": 64 * (len(scores) - 1)}))
    return folder


def write_evaluation(folder: Path, k: int = 4, **suites: list[int]) -> Path:
    """An evaluation from the number of correct responses to each question of each suite."""
    for suite, counts in suites.items():
        rows = [(str(i), float(j < count)) for i, count in enumerate(counts) for j in range(k)]
        table = pd.DataFrame(rows, columns=["prompt_id", "reward"])
        table["verdict"] = table.reward.map({1.0: "right", 0.0: "wrong"})
        suite_folder(folder, suite).mkdir(parents=True)
        table.to_parquet(suite_folder(folder, suite) / "part_0.parquet")
    (folder / "figures.json").write_text(json.dumps({suite: {"k": k} for suite in suites}))
    return folder


class Call(NamedTuple):
    """A call of an agent, as texts."""

    sequence: int  # 0 follows the prompt
    read: str  # after the earlier calls of its sequence
    wrote: str
    reward: float | None = None
    state: str | None = None


def write_episodes(folder: Path, episodes: Sequence[Sequence[Call]], /, **fields: Any) -> Path:
    """A run of one rollout step with one group, with some other `fields` of its Rollouts."""
    tokenizer = load_tokenizer("tiny")

    def encode(text: str) -> list[int]:
        return tokenizer.encode(text, add_special_tokens=False)

    responses, masks, all_turns = [], [], []
    for calls in episodes:
        ids, generated, turns, contexts = [], [], {}, {0: None}
        for i, call in sorted(enumerate(calls), key=lambda pair: pair[1].sequence):
            context = contexts.setdefault(call.sequence, len(ids))
            read, wrote = encode(call.read), encode(call.wrote)
            ids += read + wrote
            generated += [False] * len(read) + [True] * len(wrote)
            turns[i] = Turn(len(ids) - len(wrote), len(ids), context, call.reward, call.state)
        responses.append(torch.tensor(ids, dtype=torch.long))
        masks.append(torch.tensor(generated, dtype=torch.bool))
        all_turns.append(tuple(turns[i] for i in range(len(calls))))
    count = len(episodes)
    values = {
        "prompts": [Prompt("p", "Plan it.", "4", token_ids=tuple(encode("<|user|>Plan it.")))],
        "group_ids": torch.zeros(count, dtype=torch.long),
        "responses": responses,
        "engine_logprobs": [-0.5 * mask.float() for mask in masks],
        "generated": masks,
        "turns": all_turns,
        "rewards": torch.zeros(count),
        "verdicts": torch.zeros(count, dtype=torch.int8),
        "truncated": torch.zeros(count, dtype=torch.bool),
        "rollout_step": 0,
        "policy_version": 0,
    }
    write_run(folder, 0, [0.2, 0.4])
    (folder / "config.yaml").write_text("model: {path: tiny}\n")
    path = folder / "rollouts" / "step_000000.parquet"
    write_rollouts(path, Rollouts(**values | fields), tokenizer)
    return folder


def page_data(page: Path) -> dict:
    (packed,) = re.findall(r'id="data">([^<]+)<', page.read_text(encoding="utf-8"))
    return json.loads(gzip.decompress(base64.b64decode(packed)))


def damage_column(path: Path, column: str) -> None:
    """Overwrites the data of one column of a Parquet file, and leaves the rest intact."""
    content = bytearray(path.read_bytes())
    for chunk in parquet.column_chunks(parquet.read_metadata(path)):
        if chunk.path_in_schema.partition(".list.")[0] == column:
            start = chunk.dictionary_page_offset or chunk.data_page_offset
            size = chunk.total_compressed_size
            content[start : start + size] = b"\xff" * size
    path.write_bytes(content)
