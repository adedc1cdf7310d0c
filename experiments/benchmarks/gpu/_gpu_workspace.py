"""What the items of `gpu_check` have in common: where they run, what they report, how a run and the
tests are started, and random policies of any size."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, PreTrainedModel, Qwen2Config

from rlzoo.cli.child_process import last_line
from rlzoo.logs.loggers import read_rows
from rlzoo.models.loading import TINY
from rlzoo.types import Prompt, Rollouts
from rlzoo.utils.optional_packages import install_command
from rlzoo_bench import ROOT

GB = 1e9
GAP = 0.03  # nats, mean: of a bfloat16 trainer and a bfloat16 engine on text; trl issue 5312
TOKENS = 300  # of the shipped tokenizer, all with a text
Sizes = dict[str, Any]  # of a Qwen2Config
QWEN_1_5B: Sizes = {  # Qwen2.5-1.5B, by its published config.json
    "vocab_size": 151_936,
    "hidden_size": 1536,
    "intermediate_size": 8960,
    "num_hidden_layers": 28,
    "num_attention_heads": 12,
    "num_key_value_heads": 2,
}
SMALL: Sizes = {  # the same in small
    "vocab_size": 2048,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
}


class Failed(RuntimeError):
    """What an item tried did not come to its end."""


@dataclass
class ItemReport:
    """The result of an item; ok if nothing is wrong."""

    figures: dict[str, float | str] = field(default_factory=dict)
    wrong: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)  # and why

    def expect(self, holds: bool, otherwise: str) -> None:
        if not holds:
            self.wrong.append(otherwise)


@dataclass(frozen=True)
class Workspace:
    """Where the items run.

    Attributes:
        folder: of this item, for whatever it leaves.
        gpus: to be used; 0 is a CPU, on which everything is small.
        small: whether models and batches are small on a GPU too.
    """

    folder: Path
    gpus: int
    small: bool = False

    @property
    def cuda(self) -> bool:
        return self.gpus > 0

    @property
    def device(self) -> str:
        return "cuda" if self.cuda else "cpu"

    @property
    def has_real_size(self) -> bool:
        return self.cuda and not self.small

    def sized[Size](self, real: Size, small: Size) -> Size:
        return real if self.has_real_size else small

    @property
    def trainer(self) -> tuple[str, ...]:
        """Overrides that a run has here."""
        return ("trainer=gpu",) if self.cuda else ("num_threads=1",)

    @cached_property
    def policy(self) -> Path:
        """A directory with a random policy; made once for all items of a check."""
        path = self.folder.parent / "policy"
        if not path.exists():
            unfinished = self.folder / "policy"  # removed with the item, should it end here
            save_policy(self.sized(QWEN_1_5B, SMALL), unfinished, self.device)
            unfinished.rename(path)
        return path

    # --- what is started --------------------------------------------------------------------

    def command(self, name: str, *overrides: str) -> list[str]:
        """A run in the folder NAME, which `MemoryWatch` looks at."""
        watch = f"{{_target_: rlzoo_bench.gpu._gpu_watch.MemoryWatch, file: '{self.memory(name)}'}}"
        given = (f"run_dir={self.folder / name}", f"+callbacks.memory={watch}", "logger=csv")
        return [sys.executable, "-m", "rlzoo.run", *given, *self.trainer, *overrides]

    def memory(self, name: str) -> Path:
        return self.folder / f"{name}.memory.jsonl"

    def run(self, name: str, *overrides: str) -> list[dict[str, str]]:
        """The rows of metrics.csv of a run that must succeed.

        Raises:
            Failed: it did not.
        """
        self.finish(self.start(self.command(name, *overrides), name), name)
        return read_rows(self.folder / name / "metrics.csv")

    def start(self, command: Sequence[str], name: str) -> subprocess.Popen[bytes]:
        """A process in a group of its own, of this item's session; its output is added to
        NAME.txt."""
        with (self.folder / f"{name}.txt").open("ab") as output:
            return subprocess.Popen(
                command, cwd=ROOT, stdout=output, stderr=subprocess.STDOUT, process_group=0
            )

    def finish(self, process: subprocess.Popen[bytes], name: str) -> None:
        code = process.wait()
        if code:
            output = self.folder / f"{name}.txt"
            raise Failed(f"exit code {code}: {last_line(output)} ({output} has all of it)")

    def kill(self, process: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def kill_when(
        self, process: subprocess.Popen[bytes], holds: Callable[[], bool], name: str
    ) -> None:
        """SIGKILL for a run, at the moment that something holds.

        Raises:
            Failed: it ended before.
        """
        while not holds():
            if process.poll() is not None:
                raise Failed(
                    f"ended before it was killed: {last_line(self.folder / f'{name}.txt')}"
                )
            time.sleep(0.02)
        self.kill(process)

    def tests(self, report: ItemReport, *arguments: str) -> None:
        """Runs tests of the repository; figures are the properties that they record.

        Raises:
            Failed: pytest could not start.
        """
        results = self.folder / "report.xml"
        options = ["-q", "-n", "0", "-m", "", "-p", "no:cacheprovider", f"--junitxml={results}"]
        options += ["-o", "junit_family=xunit1"]  # the one with properties
        process = self.start([sys.executable, "-m", "pytest", *options, *arguments], "pytest")
        code = process.wait()
        if not results.exists():
            raise Failed(f"pytest, exit code {code}: {last_line(self.folder / 'pytest.txt')}")
        counts = read_report(results, report)
        report.figures |= counts
        report.expect(counts["passed"] > 0, "no test ran")


@dataclass(frozen=True)
class Pytest:
    """An item that runs tests of the repository."""

    files: tuple[str, ...]
    keywords: str  # for `pytest -k`; they may contain {device}
    needs_gpu: str | None = None  # what a CPU leaves out

    def arguments(self, device: str) -> list[str]:
        return [*self.files, "-k", self.keywords.format(device=device)]

    def __call__(self, workspace: Workspace, report: ItemReport) -> None:
        workspace.tests(report, *self.arguments(workspace.device))
        if self.needs_gpu and not workspace.cuda:
            report.left_out.append(f"{self.needs_gpu}, which need a GPU")


def read_report(file: Path, report: ItemReport) -> dict[str, int]:
    """Adds what pytest's report says, and counts tests by their end."""
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    for case in ET.parse(file).getroot().iter("testcase"):
        faults = [*case.findall("failure"), *case.findall("error")]
        end = "failed" if faults else "skipped" if case.find("skipped") is not None else "passed"
        counts[end] += 1
        for fault in faults:
            message = " ".join((fault.get("message") or "").split())
            report.wrong.append(f"{case.get('name')}: {message[:200]}")
        for property_ in case.iter("property"):
            with contextlib.suppress(ValueError):
                report.figures[str(property_.get("name"))] = float(property_.get("value") or "nan")
    return counts


def why_no_tests() -> str | None:
    """Says why the tests of the repository cannot run here, or returns None."""
    if not (ROOT / "tests" / "simulated_gpu").is_dir():
        return "it needs a clone of rlzoo, whose tests it runs: run make gpu-check there"
    if not all(map(find_spec, ("pytest", "xdist", "hypothesis"))):
        return f"it needs the packages of the tests: {install_command('test')}"
    return None


def memory_lines(file: Path) -> list[dict[str, Any]]:
    """What `MemoryWatch` left, a line for each boundary."""
    return [json.loads(line) for line in file.read_text().splitlines()]


def column(rows: Sequence[dict[str, str]], name: str) -> list[float]:
    """The figures of a column, of the rows that have one."""
    return [float(row[name]) for row in rows if row.get(name)]


# --- policies and rollouts ----------------------------------------------------------------------


def save_policy(sizes: Sizes, folder: Path, device: str) -> None:
    """A random Qwen2 with the shipped tokenizer, whose tokens are the first of its vocabulary."""
    settings: Sizes = {"tie_word_embeddings": True, **sizes}
    config = Qwen2Config(
        **settings,
        max_position_embeddings=4096,
        bos_token_id=None,
        eos_token_id=0,
        pad_token_id=1,
    )
    torch.manual_seed(0)
    with torch.device(device):
        model: PreTrainedModel = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder)
    for file in Path(TINY).iterdir():
        if file.name.startswith(("tokenizer", "chat_template")):
            shutil.copy(file, folder)


def skewed_lengths(count: int, median: int, longest: int) -> np.ndarray:
    """[count] tokens: log-normal with the spread of long reasoning, cut at the longest."""
    lengths = np.random.default_rng(0).lognormal(np.log(median), 0.77, count)
    clipped: np.ndarray = np.clip(lengths, 1, longest).astype(int)
    return clipped


def random_rollouts(lengths: np.ndarray, group: int, prompt_tokens: int) -> Rollouts:
    """Rollouts of random text, half of them correct."""
    generator = np.random.default_rng(1)

    def sample(count: int) -> torch.Tensor:
        return torch.from_numpy(generator.integers(2, TOKENS, count))

    count = len(lengths) // group
    prompts = [
        Prompt(f"p{i}", "q", "a", token_ids=tuple(sample(prompt_tokens).tolist()))
        for i in range(count)
    ]
    responses = [sample(n) for n in lengths.tolist()]
    rewards = torch.arange(len(lengths)) % 2
    return Rollouts(
        prompts=prompts,
        group_ids=torch.arange(count).repeat_interleave(group),
        responses=responses,
        engine_logprobs=[torch.full((len(r),), -7.0) for r in responses],
        truncated=torch.zeros(len(lengths), dtype=torch.bool),
        rewards=rewards.float(),
        verdicts=rewards.to(torch.int8),
        policy_version=0,
        rollout_step=0,
    )
