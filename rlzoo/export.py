"""`rlzoo export CKPT OUT` converts any checkpoint to a Hugging Face model directory."""

import argparse
import html
import logging
import os
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from huggingface_hub import ModelCardData
from omegaconf import DictConfig, ListConfig, OmegaConf
from transformers import (
    AutoModelForCausalLM,
    GenerationConfig,
    PreTrainedModel,
    PreTrainedTokenizerBase,
)

from rlzoo.data.files import is_hub_name
from rlzoo.errors import UserError, one_line
from rlzoo.logs.loggers import AVG, VAL_REWARD, read_rows
from rlzoo.logs.run_settings import latest_settings
from rlzoo.models.checkpoints import (
    checkpoint_format,
    data_state,
    policy_weights,
    read_state,
    run_state,
)
from rlzoo.models.loading import load_config, model_directory
from rlzoo.models.paths import SETTINGS
from rlzoo.models.policy import load_tokenizer
from rlzoo.models.saving import (
    ORIGIN,
    generation_fault,
    recorded_tokenizer,
    save_policy,
    write_template,
)
from rlzoo.models.trained_template import trained_template
from rlzoo.values import unescape

log = logging.getLogger(__name__)

CARD = """\
---
{metadata}
---

# {base}, trained with {algorithm}

This model was trained with rlzoo, by {method}.

| | |
|---|---|
{rows}

```python
from transformers import pipeline

generate = pipeline("text-generation", "{name}")  # the name on the hub, or the folder
question = "What is 12 + 30?"
{prompt}
print(generate(prompt, max_new_tokens={max_tokens}, return_full_text=False)[0]["generated_text"])
```

`rlzoo run --config rlzoo_config.yaml` repeats the run with the settings in this folder.
"""

Config = DictConfig | ListConfig


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo export", description=__doc__)
    parser.add_argument("checkpoint", help="a file, or a folder that DeepSpeed or FSDP wrote")
    parser.add_argument("out", help="the directory to create")
    parser.add_argument(
        "--model", help="the model that was trained; default: the one that the checkpoint names"
    )
    arguments = parser.parse_args()
    os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns where there is no GPU
    try:
        export(Path(arguments.checkpoint).resolve(), Path(arguments.out), arguments.model)
    except (UserError, OSError) as error:
        print(f"rlzoo: {error}", file=sys.stderr)
        sys.exit(2)


def export(checkpoint: Path, out: Path, model: str | None = None) -> None:
    """Writes the policy of a checkpoint and its tokenizer with `save_pretrained`.

    Sharded weights and adapters are merged on the CPU.

    Args:
        checkpoint: see `rlzoo.models.checkpoints`.
        out: a directory that does not exist yet, or is empty.
        model: directory or hub name of the model that was trained.

    Raises:
        UserError: no checkpoint, no such model, weights of another model or not finite, or a
            directory that is not empty.
    """
    try:
        checkpoint_format(checkpoint)
    except ValueError as error:
        raise UserError(f"{error}, so there is nothing to export.") from error
    if out.exists() and (out.is_file() or any(out.iterdir())):
        raise UserError(f"{out} is not empty. Name a new directory.")
    write(checkpoint, out, model)
    print(f"{out} holds the policy of {checkpoint} in Hugging Face format.")


def write(checkpoint: Path, out: Path, model: str | None = None) -> None:
    """`export` to a directory that may have files."""
    cfg = run_config(checkpoint)
    state = read_state(checkpoint)
    origin = state.get(ORIGIN, {})
    path = model or OmegaConf.select(cfg, "model.path") or model_of_trainer(state)
    if path is None:
        raise UserError(
            f"{checkpoint} names no model, and is in no run directory whose config.yaml does. Name"
            " the model that was trained: --model DIRECTORY."
        )
    trust = bool(OmegaConf.select(cfg, "model.trust_remote_code", default=False))
    policy = load_trained(checkpoint, path, trust)
    tokenizer_path = OmegaConf.select(cfg, "tokenizer")
    if tokenizer_path is None and model is None:
        tokenizer_path = recorded_tokenizer(origin)
    save_policy(policy, load_tokenizer(path, trust, tokenizer_path), out, policy.state_dict())
    if not OmegaConf.select(cfg, "algo"):
        write_template(out, origin.get("template") or trained_template(path))
        return
    with suppress(UserError):  # of a Trainer without rlzoo's data
        step = data_state(state)["rollout_step"]
        write_card(out, cfg, summary_at(checkpoint.parent.parent, step))


def model_of_trainer(state: Mapping[str, Any]) -> str | None:
    """The model that the checkpoint of a plain Trainer names; None if it names none."""
    name = state.get(ORIGIN, {}).get("model") or state.get("hyper_parameters", {}).get("policy")
    return name if isinstance(name, str) else None


def load_trained(checkpoint: Path, path: str, trust: bool) -> PreTrainedModel:
    """The model at `path` with the merged weights of a checkpoint."""
    config = load_config(path, trust)
    weights = policy_weights(checkpoint)
    dtype = next(t.dtype for t in weights.values() if t.is_floating_point())
    policy: PreTrainedModel = AutoModelForCausalLM.from_config(
        config, dtype=dtype, trust_remote_code=trust
    )
    with suppress(OSError):  # the file is optional
        policy.generation_config = GenerationConfig.from_pretrained(model_directory(path))
    try:
        missing, unexpected = policy.load_state_dict(weights, strict=False)
    except RuntimeError as error:
        raise UserError(f"{checkpoint} is of another model than {path}: {error}") from error
    tied = set(getattr(policy, "all_tied_weights_keys", None) or ())
    if unexpected or set(missing) - tied:
        raise UserError(
            f"{checkpoint} is of another model than {path}: it lacks {sorted(missing)[:3]} and also"
            f" has {sorted(unexpected)[:3]}. Name the model that was trained with --model."
        )
    return policy


def check_export(
    policy: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, run_dir: Path
) -> str | None:
    """Exports everything except the weights to a temporary folder, before any compute is spent.

    Returns:
        The error and its fix; None if the export works.
    """
    try:
        with tempfile.TemporaryDirectory(dir=run_dir, prefix=".rehearsal-") as folder:
            save_policy(policy, tokenizer, Path(folder), {})
    except Exception as error:
        return (
            "The trained policy could not be exported, because its config or tokenizer cannot be"
            f" saved: {type(error).__name__}: {one_line(error)}. Correct the files of model.path,"
            " or train without an export: callbacks.export=null."
        )
    fault = generation_fault(getattr(policy, "generation_config", None))
    if fault:
        log.warning(
            f"The model's generation_config.json is inconsistent; policy/ gets a copy: {fault}"
        )
    return None


def run_config(checkpoint: Path) -> Config:
    """The configuration of the run that wrote a checkpoint; empty if it is unknown.

    It is read from the run directory, as of the last resume, or else from the checkpoint.
    """
    run_dir = checkpoint.parent.parent
    if (run_dir / "config.yaml").is_file():
        return OmegaConf.create(latest_settings(run_dir))
    try:
        return DictConfig(run_state(read_state(checkpoint))["record"]["config"])
    except (KeyError, TypeError, UserError):  # checkpoints of format 1 have no record
        return DictConfig({})


def write_card(folder: Path, config: Config, summary: Mapping[str, Any], name: str = ".") -> None:
    """Writes README.md and the settings of the run into the folder of a model.

    Args:
        config, summary: settings of the run, and costs and scores as in `summary.json`.
        name: that `from_pretrained` takes.
    """
    (folder / "README.md").write_text(model_card(config, summary, name), encoding="utf-8")
    (folder / SETTINGS).write_text(OmegaConf.to_yaml(config), encoding="utf-8")


def data_name(config: Config) -> str:
    """The names of the data files without their folders, or the kind of generated data."""
    if sources := OmegaConf.select(config, "data.sources"):
        return ", ".join(
            html.escape(unescape(x.name)).replace("|", r"\|") for x in sources.values()
        )
    path = OmegaConf.select(config, "data.path") or target_name(config, "data")
    paths = [path] if isinstance(path, str) else path
    return ", ".join(Path(name).name for name in paths)


def model_card(config: Config, summary: Mapping[str, Any], name: str) -> str:
    """The text of README.md; see `write_card`."""
    base = str(OmegaConf.select(config, "model.path"))
    data = OmegaConf.select(config, "data.path")
    dataset = data if isinstance(data, str) and is_hub_name(data) else None
    algorithm = target_name(config, "algo")
    max_tokens = "datamodule.max_response_tokens"
    is_supervised = algorithm == "SFT"
    metadata = ModelCardData(
        base_model=base if is_hub_name(base) else None,
        datasets=dataset,
        library_name="transformers",
        pipeline_tag="text-generation",
        tags=["rlzoo", *([] if is_supervised else ["reinforcement-learning"])],
    )
    facts = {
        "base model": base if is_hub_name(base) else "/".join(Path(base).parts[-2:]),
        "data": dataset or data_name(config),
        "algorithm": algorithm,
        "reward": "" if is_supervised else reward_text(config),
        "sampler": target_name(config, "sampler"),
        "seed": OmegaConf.select(config, "seed"),
        **costs(summary),
        **validation(summary),
    }
    return CARD.format(
        metadata=metadata.to_yaml(),
        name=name,
        base=facts["base model"],
        algorithm=algorithm,
        method="supervised training" if is_supervised else "reinforcement learning",
        rows="\n".join(f"| {title} | {x} |" for title, x in facts.items() if x not in ("", None)),
        prompt=prompt_code(OmegaConf.select(config, "data.template") or {}),
        max_tokens=OmegaConf.select(config, max_tokens) or 1024,
    )


def target_name(config: Config, group: str) -> str:
    """The class that a group of the configuration names."""
    return str(OmegaConf.select(config, f"{group}._target_") or "").rpartition(".")[2]


def reward_text(config: Config) -> str:
    """The parts of the reward with their weights: `MathReward + 0.5 short`."""
    if any((OmegaConf.select(config, "reward_by_source") or {}).values()):
        return "by source"
    parts = OmegaConf.select(config, "reward.parts") or {"": OmegaConf.select(config, "reward")}
    texts = []
    for part in filter(None, parts.values()):
        weight = part.get("weight", 1)
        name = str(part.get("_target_")).rpartition(".")[2]
        texts.append(name if weight == 1 else f"{weight:g} {name}")
    return " + ".join(texts)


def prompt_code(template: Mapping[str, Any]) -> str:
    """The line of Python that puts a question into the prompt template of the run."""
    texts = template.get("user_prefix") or "", template.get("user_suffix") or ""
    prefix, suffix = (repr(str(text)) if text else "" for text in texts)
    question = " + ".join(filter(None, (prefix, "question", suffix)))
    if not template.get("apply_chat_template", True):
        return f"prompt = {question}"
    system = template.get("system")
    first = f'{{"role": "system", "content": {system!r}}}, ' if system else ""
    return f'prompt = [{first}{{"role": "user", "content": {question}}}]'


def costs(summary: Mapping[str, Any]) -> dict[str, str]:
    """The costs of the run, by the title of the row."""
    names = {
        "responses": "training responses",
        "tokens": "generated tokens",
        "updates": "optimizer steps",
    }
    rows = {title: f"{summary[name]:,.0f}" for name, title in names.items() if summary.get(name)}
    return rows | ({"hours": f"{summary['seconds'] / 3600:.2f}"} if "seconds" in summary else {})


def validation(summary: Mapping[str, Any]) -> dict[str, str]:
    """Accuracy on the validation questions before and after training, by the title of its row; the
    mean reward if no response is called correct."""
    scores = {}
    for key, last in summary.items():
        if key.startswith("val_avg_at_") and key.endswith("_last"):
            k = key.removeprefix("val_avg_at_").removesuffix("_last")
            first = summary[key.replace("_last", "_first")]
            scores[f"validation accuracy, {k} responses to each question"] = (
                f"{first:.1%} before, {last:.1%} after training"
            )
    if not scores and "val_reward_last" in summary:
        first = summary["val_reward_first"]
        last = summary["val_reward_last"]
        scores["mean reward in validation"] = f"{first:.3g} before, {last:.3g} after training"
    return scores


def summary_at(run_dir: Path, rollout_step: int) -> dict[str, float]:
    """Costs and scores of a run after a rollout step, as in `summary.json`, from metrics.csv."""
    rows = [x for x in read_rows(run_dir / "metrics.csv") if int(x["rollout_step"]) <= rollout_step]
    summary: dict[str, float] = {}
    for row in rows:
        for column, text in row.items():
            if not text:
                continue
            name = column.removeprefix("time/").replace("/", "_")
            if column.startswith(AVG) or column == VAL_REWARD:
                summary.setdefault(f"{name}_first", float(text))
                summary[f"{name}_last"] = float(text)
            else:
                summary[name] = float(text)
    return summary


if __name__ == "__main__":
    main()
