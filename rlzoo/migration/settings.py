"""Converts stored settings, such as a run's `config.yaml`, to the current keys and import paths."""

from collections.abc import Iterator, Mapping
from typing import Any

from rlzoo.migration.import_paths import current_path

Node = dict[str, Any]

VERIFIER = ("max_answer_chars", "memory_mb", "num_workers", "recycle_after", "seconds_per_answer")
# Maps a stored key to today's. A value moves only if the new key's parent exists, since a user's
# own reward class may take `num_workers` itself.
RENAMED = {
    "doctor": "trial",
    "callbacks.doctor": "callbacks.logprob_check",
    "algo.max_tokens_per_microbatch": "algo.tokens_per_microbatch",
    **{f"reward.{name}": f"reward.parts.accuracy.{name}" for name in VERIFIER},
}
# Maps a stored flag to the value of `reward.truncated` that it stands for if it is true.
TRUNCATED = {"algo.overlong_filter": "drop", "reward.truncated_is_wrong": "wrong"}
# These stored keys never affected results.
UNUSED = (
    *("algo.graded_rewards", "trainer.accumulate_grad_batches"),
    *("callbacks.doctor.stop", "callbacks.sampler", "callbacks.training_phase"),
)
# What GVM did in the runs that lack these settings.
FIRST_GVM = {
    "n_min": 0,
    "n_max": 16,
    "unsolved": "floor",
    "power": 1.0,
    "shrink": 0.0,
    "weighting": "uniform",
    "pilots": 4,
    "reuse": False,
    "logprob": "sum",
    "cost": "responses",
}
# The `discount` of the sampler `Auto` before it was a setting.
FIRST_DISCOUNT = 0.99
# The settings of the callback that format 1 stores beside a sampler, and its number of pilots.
PILOT_SETTINGS = ("pilots", "reuse", "logprob", "average", "norm_of")
NUM_PILOTS = {"GVM": 8, "RateSampler": 4}
RATE_SAMPLERS = ("GVM", "Neyman", "Knapsack", "VIP")
# The `parser_version` that today's parser continues.
LAST_PARSER = 4
JUDGE_KEY = "api_key_variable"
OTHER_PARSER = (
    "Its data files were read by an earlier parser, which was removed. The current one may read"
    " some rows differently."
)


def migrate_settings(config: Node) -> list[str]:
    """Converts stored settings in place. A second call changes nothing.

    Returns:
        A sentence for each behavior of the stored run that these settings no longer select.
    """
    for node in [*nodes_in(config)]:
        node.update({name: with_current_paths(value) for name, value in node.items()})
    parsers = {pop_parser_version(node) for node in [*nodes_in(config)]}
    wrap_math_reward(config)
    merge_sampler(config)
    move_keys(config)
    add_missing_settings(config)
    return [] if parsers <= {LAST_PARSER} else [OTHER_PARSER]


def pop_parser_version(node: Node) -> Any:
    """Removes `parser_version` from a node, and returns the parser that the node selected."""
    is_file = class_name(node) == "FilePrompts" and "file_format" in node
    # A node without `parser_version` is current if it has `skip_totals`, which came later.
    implied = 1 if is_file and "skip_totals" not in node else LAST_PARSER
    return node.pop("parser_version", implied)


def migrate_defaults(config: Node, schema: Any) -> None:
    """Unsets a judge's `api_key_variable: OPENAI_API_KEY` if it was the default, as up to 0.11.0.

    Args:
        schema: the number that was stored with the settings, or None if there is none.
    """
    if schema:
        return
    for parent in nodes_in(config):
        for name, node in parent.items():
            is_judge = class_name(node).endswith("Judge") or name == "judge"
            if is_judge and isinstance(node, dict) and node.get(JUDGE_KEY) == "OPENAI_API_KEY":
                node[JUDGE_KEY] = None


def add_missing_settings(config: Node) -> None:
    """Adds the settings that a run predates, with the values that match what it did."""
    sampler = node_at(config, "sampler") or {}
    if class_name(sampler) == "GVM" and "alpha" in sampler and "cost" not in sampler:
        config["sampler"] = FIRST_GVM | sampler
    if class_name(sampler) == "Auto":
        sampler.setdefault("discount", FIRST_DISCOUNT)
    if "top_k" in (datamodule := node_at(config, "datamodule") or {}):
        datamodule.setdefault("stop", None)


def nodes_in(value: Any) -> Iterator[Node]:
    if isinstance(value, dict):
        yield value
    if isinstance(value, dict | list):
        for child in value.values() if isinstance(value, dict) else value:
            yield from nodes_in(child)


def with_current_paths(value: Any) -> Any:
    if isinstance(value, list):
        return [*map(with_current_paths, value)]
    return current_path(value) if isinstance(value, str) else value


def class_name(node: Any) -> str:
    """Returns the name of the rlzoo class that a node builds, or "" for any other node."""
    path = str(node.get("_target_")) if isinstance(node, dict) else ""
    return path.rpartition(".")[2] if path.startswith("rlzoo.") else ""


def node_at(config: Mapping[str, Any], key: str) -> Node | None:
    """Returns the mapping at a dotted key, or None if there is none. "" is the whole config."""
    node: Any = config
    for name in filter(None, key.split(".")):
        node = node.get(name) if isinstance(node, dict) else None
    return node if isinstance(node, dict) else None


def parent_of(config: Node, key: str) -> tuple[Node | None, str]:
    """Returns the node that holds a dotted key, or None, and the key's last name."""
    parent, _, name = key.rpartition(".")
    return node_at(config, parent), name


def move_keys(config: Node) -> None:
    for key in UNUSED:
        node, name = parent_of(config, key)
        (node or {}).pop(name, None)
    for key, new_key in RENAMED.items():
        node, name = parent_of(config, key)
        target, new_name = parent_of(config, new_key)
        if node and name in node and target is not None:
            target[new_name] = node.pop(name)
    reward = node_at(config, "reward") or {}
    for key, value in TRUNCATED.items():
        node, name = parent_of(config, key)
        if node and "parts" in reward and node.pop(name, False):
            reward["truncated"] = value


def wrap_math_reward(config: Node) -> None:
    """Wraps the single `MathReward` of format 1 in a weighted sum."""
    reward = config.get("reward")
    if not isinstance(reward, dict) or "truncated_is_wrong" not in reward or "parts" in reward:
        return
    config["reward"] = {
        "_target_": "rlzoo.rewards.weighted.WeightedReward",
        "verdict": "accuracy",
        "truncated": "wrong" if reward.pop("truncated_is_wrong") else "score",
        "parts": {"accuracy": {**reward, "weight": 1.0}},
    }


def merge_sampler(config: Node) -> None:
    """Merges the nodes `allocator` and `callback`, in which the first formats store a sampler."""
    sampler = config.get("sampler")
    if not isinstance(sampler, dict) or not {"allocator", "callback"} & {*sampler}:
        return
    callback = sampler.get("callback") or {}
    kind = class_name(callback)
    if "_target_" in callback and kind not in ("Sampler", *NUM_PILOTS):
        return  # A user's own callback has no equivalent among the sampler's settings.
    merged = {name: x for name, x in sampler.items() if name not in ("allocator", "callback")}
    merged |= sampler.get("allocator") or {}
    if class_name(merged) in RATE_SAMPLERS:
        merged = {"n_max": None, "pilots": 0} | merged
    if class_name(merged) == "GVM":
        merged = FIRST_GVM | merged
    if kind in NUM_PILOTS:
        merged["pilots"] = NUM_PILOTS[kind]
    config["sampler"] = merged | {
        name: callback[name] for name in PILOT_SETTINGS if name in callback
    }
