"""`TrainedRun`: the results of a run directory."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, overload

import pandas as pd
from huggingface_hub import HfApi
from omegaconf import DictConfig, OmegaConf

from rlzoo.errors import UserError
from rlzoo.logs.run_settings import latest_settings

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

Chat = Sequence[Mapping[str, Any]]  # messages with role and content


class TrainedRun:
    """A run directory: metrics, the trained model, evaluation and report.

    Args:
        run_dir: of a run that `rlzoo.train` or `rlzoo run` started.

    Raises:
        UserError: the directory has no run.
    """

    def __init__(self, run_dir: str | os.PathLike[str]) -> None:
        self.path = Path(run_dir).expanduser()
        if not (self.path / "config.yaml").is_file():
            raise UserError(f"{self.path} is no run directory: it has no config.yaml.")

    def __repr__(self) -> str:
        return f"rlzoo.load({str(self.path)!r})"

    @cached_property
    def config(self) -> DictConfig:
        """All settings of the run, as of its last resume."""
        return OmegaConf.create(latest_settings(self.path))

    @property
    def metrics(self) -> pd.DataFrame:
        """`metrics.csv`: a row for each rollout step."""
        return pd.read_csv(self.path / "metrics.csv")

    @property
    def summary(self) -> dict[str, Any]:
        """`summary.json`: costs, and the first, last and best validation scores."""
        summary: dict[str, Any] = json.loads((self.path / "summary.json").read_text())
        return summary

    @cached_property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        from rlzoo.models.tokenizer import read_tokenizer

        return read_tokenizer(str(self.policy_path), self._trust_remote_code)

    @cached_property
    def model(self) -> PreTrainedModel:
        """The trained model, as transformers loads it."""
        from transformers import AutoConfig

        from rlzoo.models.images import auto_class
        from rlzoo.models.loading import explain_errors

        path = self.policy_path
        trust = self._trust_remote_code
        config = explain_errors(
            str(path), lambda: AutoConfig.from_pretrained(path, trust_remote_code=trust)
        )
        model: PreTrainedModel = auto_class(config, images=True).from_pretrained(
            path, trust_remote_code=trust
        )
        model.eval()
        return model

    @property
    def _trust_remote_code(self) -> bool:
        return bool(OmegaConf.select(self.config, "model.trust_remote_code"))

    @property
    def policy_path(self) -> Path:
        """The folder with the trained model in Hugging Face format."""
        folder = self.path / "policy"
        if not folder.is_dir():
            raise UserError(
                f"{folder} does not exist: the run has not ended. Continue it with"
                f' rlzoo.train(run_dir="{self.path}", ckpt_path="last"), or export a checkpoint:'
                f" rlzoo export {self.path / 'checkpoints' / 'last.ckpt'} FOLDER."
            )
        return folder

    @overload
    def generate(self, questions: str | Chat, **options: Any) -> str: ...
    @overload
    def generate(self, questions: Sequence[str | Chat], **options: Any) -> list[str]: ...
    def generate(self, questions: str | Sequence[Any], **options: Any) -> str | list[str]:
        """The model's response to a question or a chat, or to each of several.

        Questions get the prompt template and the tools of the run. With tools, the result is the
        final answer. Responses are greedy and have at most `datamodule.max_response_tokens` tokens,
        unless `options` of transformers' `generate` say otherwise. Of generation_config.json, only
        the end tokens and stop strings are read; `stop=` replaces the stop strings of the run.
        `images=`, a list of paths or PIL images, adds them to each question.
        """
        from rlzoo.api.answering import answer_questions

        limit = OmegaConf.select(self.config, "datamodule.max_response_tokens") or 1024
        options = {"do_sample": False, "max_new_tokens": limit} | options
        items: list[Any] = [questions] if isinstance(questions, str | Mapping) else list(questions)
        is_chat = bool(items) and isinstance(items[0], Mapping)
        items = [items] if is_chat else items
        path = str(self.policy_path)
        responses = answer_questions(self.config, path, self.model, self.tokenizer, items, options)
        return responses[0] if is_chat or isinstance(questions, str) else responses

    def evaluate(self, *suites: str, **settings: Any) -> pd.DataFrame:
        """Evaluates the model, like `rlzoo evaluate`.

        Args:
            suites: names of conf/eval, such as "gsm8k", or files of questions.
            settings: of conf/evaluate.yaml, such as `k=4`, `temperature=1.0`, `engine="vllm"`.

        Returns:
            A row for each suite: questions, avg@k in [0, 1] with its 95% interval, pass@k, length.
        """
        from rlzoo.cli.evaluate import configuration, evaluate
        from rlzoo.config.config_file import text

        files = [name for name in suites if Path(name).exists()]
        if len(files) > 1:
            raise UserError(f"evaluate({', '.join(files)}): evaluate one file at a time.")
        other = "_".join(f"{key}={value}" for key, value in sorted(settings.items()) if key != "k")
        folder = self.path / "evaluation" / (re.sub(r"[^\w.=-]+", "-", other) or "default")
        names = ["file" if name in files else name for name in suites]
        overrides = {"eval": names, "model.path": str(self.path), "run_dir": str(folder)} | settings
        if files:
            overrides["eval.file.path"] = files[0]
        cfg = configuration([f"{key}={text(value)}" for key, value in overrides.items()])
        evaluate(cfg)
        results = json.loads(Path(cfg.run_dir, "figures.json").read_text())
        rows = {name: dict(flat_estimates(metrics)) for name, metrics in results.items()}
        return pd.DataFrame.from_dict(rows, orient="index")

    def report(self) -> Report:
        """Writes the report of the run; a notebook displays it."""
        from rlzoo.report import html

        return Report(html.write([self.path], self.path / "report.html"))

    def push_to_hub(self, name: str, *, private: bool = False, token: str | None = None) -> str:
        """Uploads the trained model to the Hugging Face hub, with a card and the settings.

        Args:
            name: OWNER/NAME, which is created if it does not exist.

        Returns:
            The address of the commit.
        """
        from rlzoo.export import write_card

        write_card(self.policy_path, self.config, self.summary, name)
        api = HfApi(token=token)
        api.create_repo(name, private=private, exist_ok=True)
        return str(api.upload_folder(repo_id=name, folder_path=self.policy_path))


def flat_estimates(metrics: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """The metrics of a suite, with an interval as two further columns."""
    for name, value in metrics.items():
        if isinstance(value, Mapping) and "value" in value:
            yield name, value["value"]
            yield from ((f"{name}_{end}", value[end]) for end in ("low", "high"))
        elif not isinstance(value, Mapping):
            yield name, value


class Report(NamedTuple):
    """A report page."""

    path: Path  # of the HTML file

    def __repr__(self) -> str:
        return str(self.path)

    def _repr_html_(self) -> str:
        """For notebooks: the page in a frame, since it brings its own styles."""
        page = escape(self.path.read_text(encoding="utf-8"), quote=True)
        return f'<iframe srcdoc="{page}" width="100%" height="800" style="border: 0"></iframe>'
