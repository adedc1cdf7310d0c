"""`TrainedRun`, which gives access to the results in a run directory."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self, overload

import pandas as pd
from huggingface_hub import HfApi
from omegaconf import DictConfig, OmegaConf

from rlzoo.config.import_guard import StoredRun
from rlzoo.config.repeated import as_overrides
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import resume_files
from rlzoo.logs.shared_settings import shared_settings
from rlzoo.records import local
from rlzoo.redaction import without_passwords
from rlzoo.utils.cluster import launcher_settings

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

log = logging.getLogger(__name__)

Chat = Sequence[Mapping[str, Any]]  # messages with role and content
MAX_NAME_BYTES = 255  # the longest file name on common file systems


class run_property[T](cached_property[T]):
    """A cached property of a `TrainedRun` that is read again if the run has resumed or ended."""

    @overload
    def __get__(self, instance: None, owner: type[Any] | None = None) -> Self: ...
    @overload
    def __get__(self, instance: object, owner: type[Any] | None = None) -> T: ...
    def __get__(self, instance: Any, owner: type[Any] | None = None) -> Any:
        if instance is None:
            return self
        cached = vars(instance).get(str(self.attrname))
        # What was loaded stays usable after the run directory has been moved or deleted.
        if cached is None or run_version(instance.path) not in ([], cached[0]):
            self.__set__(instance, self.func(instance))
        return vars(instance)[str(self.attrname)][1]

    def __set__(self, instance: Any, value: T) -> None:
        vars(instance)[str(self.attrname)] = run_version(instance.path), value

    def __delete__(self, instance: Any) -> None:
        vars(instance).pop(str(self.attrname), None)


def run_version(run_dir: Path) -> list[int]:
    """Returns the times at which a run was started, was resumed and has last ended."""
    files = [run_dir / "config.yaml", *resume_files(run_dir), run_dir / "summary.json"]
    return [file.stat().st_mtime_ns for file in files if file.exists()]


class TrainedRun:
    """A run directory: metrics, the trained model, evaluation and report.

    Args:
        run_dir: the directory of a run that `rlzoo.train` or `rlzoo run` started.
        untrusted, stored: see `rlzoo.load`.

    Raises:
        UserError: the directory has no run.
    """

    def __init__(
        self,
        run_dir: str | os.PathLike[str],
        *,
        untrusted: bool = False,
        stored: Mapping[str, Any] | None = None,
    ) -> None:
        self.path = Path(run_dir).expanduser().absolute()
        self.untrusted = untrusted
        self._repeated = dict(stored or {})
        # The caller's tools and reward functions that have no import path, such as lambdas. Set
        # only if this program has trained the run.
        self._local_objects = local.entries_of_run(self.path)
        if not (self.path / "config.yaml").is_file():
            raise UserError(f"{self.path} is not a run directory: it has no config.yaml.")

    def __getstate__(self) -> dict[str, Any]:
        """Returns the state to pickle, without the calling script's tools and reward functions.

        Some of them, such as lambdas, cannot be pickled.
        """
        return vars(self) | {"_local_objects": {}}

    def __repr__(self) -> str:
        option = ", untrusted=True" if self.untrusted else ""
        return f"rlzoo.load({str(self.path)!r}{option})"

    @run_property
    def _stored(self) -> StoredRun:
        return StoredRun.of_directory(self.path, self.untrusted).repeating(self._repeated)

    @run_property
    def config(self) -> DictConfig:
        """All settings of the run, as of its last resume."""
        return OmegaConf.create(dict(self._stored.settings))

    @property
    def metrics(self) -> pd.DataFrame:
        """The contents of `metrics.csv`, with one row per rollout step."""
        return pd.read_csv(self.path / "metrics.csv")

    @property
    def rollouts(self) -> pd.DataFrame:
        """All steps and columns of `rollouts/`, with one row per response.

        Each access reads the files again, with all their tokens. For a long run, use
        `read_rollouts`.

        Raises:
            UserError: the result can't fit in memory.
        """
        from rlzoo.api.saved_rollouts import read_everything

        return read_everything(self.path)

    def read_rollouts(
        self, steps: int | Iterable[int] | None = None, columns: str | Iterable[str] | None = None
    ) -> pd.DataFrame:
        """Reads some steps and columns of `rollouts/`, with one row per response.

        Args:
            steps: a step, a list of steps or a range; default: all saved steps. Steps count from 0,
                as in the column `rollout_step`. Negative numbers count back from the last saved
                step, which is -1. A range skips the steps that were not saved.
            columns: the columns to read; default: all but those with a value per token, such as
                `response_ids`. A column has missing values in the steps that lack it.

        Raises:
            UserError: a step or column does not exist, or the result can't fit in memory.
        """
        from rlzoo.api.saved_rollouts import read_selection

        return read_selection(self.path, steps, columns)

    @property
    def summary(self) -> dict[str, Any]:
        """The contents of `summary.json`: costs, and first, last and best validation scores."""
        # Imported lazily: it loads PyTorch, which metrics and rollouts don't need.
        from rlzoo.logs.status import has_ended

        summary: dict[str, Any] = json.loads((self.path / "summary.json").read_text())
        if not has_ended(self.path):
            log.warning(
                f"Training in {self.path} has continued since its summary was written, so the"
                " summary is out of date."
            )
        return summary

    @run_property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        from rlzoo.models.tokenizer import read_tokenizer

        return read_tokenizer(str(self.policy_path), self._stored.trust_remote_code)

    @run_property
    def model(self) -> PreTrainedModel:
        """The trained model, as transformers loads it, but without kernels from the hub."""
        from transformers import AutoConfig

        from rlzoo.models.images import auto_class
        from rlzoo.models.loading import explain_errors

        path = self.policy_path
        trust = self._stored.trust_remote_code
        config = explain_errors(
            str(path), lambda: AutoConfig.from_pretrained(path, trust_remote_code=trust)
        )
        model: PreTrainedModel = auto_class(config, images=True).from_pretrained(
            path, trust_remote_code=trust, use_kernels=False
        )
        model.eval()
        return model

    @property
    def policy_path(self) -> Path:
        """The folder with the trained model in Hugging Face format.

        Raises:
            UserError: the run has not exported its latest weights.
        """
        from rlzoo.launch.latest_weights import check_policy_is_latest
        from rlzoo.logs.status import has_ended

        folder = self.path / "policy"
        if not folder.is_dir() and has_ended(self.path):
            raise UserError(
                f"{folder} does not exist, although the run has ended. Export a checkpoint:"
                f" rlzoo export {self.path / 'checkpoints' / 'last.ckpt'} {folder}"
            )
        if not folder.is_dir():
            raise UserError(
                f"{folder} does not exist: the run has not ended. Continue it with"
                f' rlzoo.train(..., run_dir="{self.path}", ckpt_path="last"), or export a'
                f" checkpoint: rlzoo export {self.path / 'checkpoints' / 'last.ckpt'} FOLDER."
            )
        check_policy_is_latest(self.path)
        return folder

    @overload
    def generate(self, questions: str | Chat, **options: Any) -> str: ...
    @overload
    def generate(self, questions: Sequence[str | Chat], **options: Any) -> list[str]: ...
    def generate(self, questions: str | Sequence[Any], **options: Any) -> str | list[str]:
        """Returns the model's response to a question or chat, or a list for several of them.

        Questions get the run's prompt template and tools. With tools, the result is the final
        answer. Decoding is greedy and limited to `datamodule.max_response_tokens` tokens, unless
        `options`, which go to transformers' `generate`, say otherwise. Of generation_config.json,
        only the end tokens and stop strings are used; `stop=` replaces the run's stop strings.
        `images=`, a list of paths or PIL images, adds these images to each question.
        """
        from rlzoo.api.answering import answer_questions

        if hasattr(questions, "columns"):
            raise UserError('generate got a table. Pass one column, such as table["question"].')
        limit = self._stored.value("datamodule.max_response_tokens") or 1024
        config = options.get("generation_config")
        for name, default in {"do_sample": False, "max_new_tokens": limit}.items():
            options.setdefault(name, getattr(config, name, None) or default)
        items: list[Any] = [questions] if isinstance(questions, str | Mapping) else list(questions)
        is_chat = bool(items) and isinstance(items[0], Mapping)
        items = [items] if is_chat else items
        path = str(self.policy_path)
        with local.owned_by(self._local_objects):
            responses = answer_questions(
                self._stored, path, self.model, self.tokenizer, items, options
            )
        return responses[0] if is_chat or isinstance(questions, str) else responses

    def evaluate(self, *suites: Any, **settings: Any) -> pd.DataFrame:
        """Evaluates the model, like `rlzoo evaluate`.

        Under torchrun or srun, every rank must call it, and the ranks share the questions.

        Args:
            suites: benchmarks from conf/eval, such as "gsm8k", and at most one dataset in a form
                that `rlzoo.train` accepts: a file, a name on the hub, a `Dataset`, a DataFrame, or
                a list of rows.
            settings: any setting of conf/evaluate.yaml, such as `k=4`, `temperature=1.0`,
                `engine="vllm"`.

        Returns:
            One row per suite, with the number of questions, avg@k in [0, 1] with its 95% interval,
            pass@k and the response length.
        """
        from rlzoo.cli.evaluate import configuration, evaluate
        from rlzoo.config.config_file import expand_rewards
        from rlzoo.config.plain_values import plain_setting
        from rlzoo.config.texts import text

        settings = {key: plain_setting(key, value) for key, value in settings.items()}
        folder = self.path / "evaluation" / evaluation_name(settings)
        if isinstance(settings.get("model"), str):
            settings["model.path"] = settings.pop("model")
        overrides = suite_choice(suites, Path(settings.get("run_dir", folder)).expanduser())
        overrides |= {"model.path": str(self.path), "run_dir": str(folder)}
        overrides |= launcher_settings() | settings
        if self.untrusted:
            overrides["untrusted"] = True
        arguments = [f"{key}={text(value)}" for key, value in overrides.items()]
        repeated = [] if "model.path" in settings else as_overrides(self._repeated)
        cfg = configuration(expand_rewards([*repeated, *arguments]))
        with local.owned_by(self._local_objects):
            evaluate(cfg)
        results = json.loads(Path(cfg.run_dir, "figures.json").read_text())
        rows = {name: dict(flat_estimates(metrics)) for name, metrics in results.items()}
        return pd.DataFrame.from_dict(rows, orient="index")

    def report(self) -> Report:
        """Writes the run's HTML report, and returns an object that a notebook displays."""
        from rlzoo.evaluation.report import html

        return Report(html.write([self.path], self.path / "report.html"))

    def push_to_hub(self, name: str, *, private: bool = True, token: str | None = None) -> str:
        """Uploads the trained model, its model card and settings to the Hugging Face hub.

        The uploaded settings, `rlzoo_config.yaml`, lack the arguments of your own components, since
        these may be keys. Absolute paths in them are shortened to `./NAME`.

        Args:
            name: the repository, as OWNER/NAME. It is created if it does not exist.
            private: whether a new repository is private. An existing one keeps its visibility.

        Returns:
            The URL of the commit.
        """
        from rlzoo.export.card import write_readme
        from rlzoo.export.upload import folder_to_upload, without_directories

        settings = without_directories(shared_settings(self._stored.settings))
        write_readme(self.policy_path, settings, self.summary, name)
        api = HfApi(token=token)
        api.create_repo(name, private=private, exist_ok=True)
        with folder_to_upload(self.policy_path, settings) as folder:
            return str(api.upload_folder(repo_id=name, folder_path=folder))


def evaluation_name(settings: Mapping[str, Any]) -> str:
    """Names the folder of an evaluation after its settings, except `k`."""
    pairs = sorted(without_passwords(dict(settings)).items())
    text = "_".join(f"{key}={value}" for key, value in pairs if key != "k")
    name = re.sub(r"[^\w.=-]+", "-", text) or "default"
    if len(name.encode()) <= MAX_NAME_BYTES:
        return name
    return f"{name[:48]}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def suite_choice(suites: Sequence[Any], folder: Path) -> dict[str, Any]:
    """Converts the benchmarks passed to `TrainedRun.evaluate` into config settings.

    Data that is passed as in-memory rows is saved in `folder`.
    """
    from rlzoo.config.choices import is_data_name, is_rows, mixed_sources
    from rlzoo.data.saved_rows import save_rows
    from rlzoo.utils.conf_folder import option_names

    def is_name(suite: Any) -> bool:
        if not isinstance(suite, str):
            return False
        if suite in option_names("eval"):
            return True
        return not os.path.exists(suite) and (suite.isidentifier() or not is_data_name(suite))

    chosen: dict[str, Any] = {"eval": [suite if is_name(suite) else "file" for suite in suites]}
    data = [suite for suite in suites if not is_name(suite)]
    if len(data) > 1 or any(map(mixed_sources, data)):
        raise UserError("evaluate() got multiple datasets. Evaluate one file at a time.")
    if data:
        path = save_rows(data[0], folder / "inputs") if is_rows(data[0]) else data[0]
        chosen["eval.file.path"] = os.fspath(path)
    return chosen


def flat_estimates(metrics: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Flattens a benchmark's metrics into (column, value) pairs.

    A metric with an interval also gets the columns `NAME_low` and `NAME_high`.
    """
    for name, value in metrics.items():
        if isinstance(value, Mapping) and "value" in value:
            yield name, value["value"]
            yield from ((f"{name}_{end}", value[end]) for end in ("low", "high"))
        elif not isinstance(value, Mapping):
            yield name, value


class Report(NamedTuple):
    """The HTML report of a run, which a notebook displays inline."""

    path: Path  # the HTML file

    def __repr__(self) -> str:
        return str(self.path)

    def _repr_html_(self) -> str:
        """Returns the page for a notebook, inside an iframe so that its styles stay separate."""
        page = escape(self.path.read_text(encoding="utf-8"), quote=True)
        return f'<iframe srcdoc="{page}" width="100%" height="800" style="border: 0"></iframe>'
