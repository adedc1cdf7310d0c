"""Chooses the reward that grades each suite of an evaluation.

If the suites need different rewards, the settings have them under `reward_by_source.SUITE`.
"""

import copy
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.answers import reads_answers
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.environment_reward import gives_reward, reward_file, use_environment_reward
from rlzoo.config.import_guard import StoredRun
from rlzoo.config.names import to_container
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.repeated import NotRepeated, repeated_in_evaluation
from rlzoo.config.settings import add_settings
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import stored_starts
from rlzoo.evaluation.suites import PreparedSuite, check_answers
from rlzoo.models.stored_paths import RunLocation
from rlzoo.records.effects import REWARDS
from rlzoo.rewards.calling import Part
from rlzoo.rewards.declaration import is_verifier
from rlzoo.rewards.judges.judge import Judge
from rlzoo.utils.plain_values import value_at

log = logging.getLogger(__name__)

# These settings of the math verifier decide which answers it accepts.
GRADING = ("rounded_references", "reads_opened_thought", "max_answer_chars")
VOTE = "rlzoo.rewards.math.majority_vote.MajorityVote"


def reward_key(settings: Mapping[str, Any], suite: str) -> str:
    """Returns the dotted key of a suite's reward in an evaluation's settings."""
    return f"{REWARDS}.{suite}" if suite in (settings.get(REWARDS) or {}) else "reward"


def suite_reward(cfg: DictConfig, suite: str) -> DictConfig:
    node: DictConfig = OmegaConf.select(cfg, reward_key(cfg, suite))
    return node


def set_rewards(cfg: DictConfig, rewards: Mapping[str, DictConfig], suites: Sequence[str]) -> None:
    """Replaces the default reward for the suites in `rewards`."""
    nodes = [*rewards.values()]
    if len(nodes) == len(suites) and all(node == nodes[0] for node in nodes):
        cfg.reward = nodes[0]
    elif rewards:
        add_settings(cfg, {REWARDS: dict(rewards)})


def is_own_data(suite: Mapping[str, Any]) -> bool:
    """Returns whether a suite's settings name neither a published benchmark nor a built-in task."""
    is_task = str(value_at(suite, "data._target_")).startswith("rlzoo.data.tasks.")
    return not suite.get("files") and not is_task


def reward_of_run(cfg: DictConfig, run: StoredRun) -> DictConfig | None:
    """Returns the config of the reward that a model was trained with.

    If the user chooses another environment that gives a reward, it is that reward instead. The
    result is None if the reward is unknown, or if it may not be loaded and isn't needed.

    Raises:
        UserError: the user's own data is evaluated, and the reward has settings to repeat or may
            not be loaded.
    """
    if has_other_environment(cfg, run) and gives_reward(cfg.environment):
        changed = copy.deepcopy(cfg)
        use_environment_reward(changed)
        return OmegaConf.create(to_container(changed.reward, resolve=True))
    try:
        return load_reward(run, "reward", cfg.run_dir)
    except UserError as error:
        is_needed = isinstance(error, NotRepeated) or not grades_like_math(run.value("reward"))
        if is_needed and any(map(is_own_data, cfg.eval.values())):
            raise with_advice(error) from error
        log.warning(f"Continuing the evaluation without the run's reward. {error}")
        return None


def has_other_environment(cfg: DictConfig, run: StoredRun) -> bool:
    """Returns whether the user has chosen an environment that the model didn't train in."""
    is_other = value_at(cfg, "environment.target") != run.value("environment.target")
    return is_set_by_user(cfg, "environment") and is_other


def load_reward(run: StoredRun, key: str, run_dir: str) -> DictConfig | None:
    node = run.component(key)
    # A judge gets a cache in the evaluation's `run_dir`, and so does not spend the run's budget.
    location = RunLocation(run.folder or Path(), run.text("run_dir"), prefers_here=True)
    return OmegaConf.create(location.relocate(node, str(Path(run_dir)))) if node else None


def with_advice(error: UserError) -> UserError:
    kind = NotRepeated if isinstance(error, NotRepeated) else UserError
    return kind(f"{error}\nTo score with another reward, set reward=, such as reward=math.")


def choose_rewards(
    cfg: DictConfig, suites: Mapping[str, PreparedSuite], trained: DictConfig | None
) -> None:
    """Switches to the training run's reward for the suites that the default reward can't grade.

    These are the suites without reference answers, and the user's own data if the run's reward
    judges correctness.

    Raises:
        UserError: reference answers are empty, and the run has no reward that works without them.
    """
    if not reads_answers(cfg.reward):
        return
    # An agent may return the reward itself.
    if (trained is None or reads_answers(trained)) and not is_agent_node(cfg.environment):
        for name, suite in suites.items():
            check_answers(name, suite.prompts)
    if trained is None:
        return
    names = [name for name, suite in suites.items() if not has_text_answers(suite)]
    own = [name for name in suites if name not in names and is_own_data(cfg.eval[name])]
    if own and not grades_like_math(trained) and judges_correctness(trained):
        names += own
    if names:
        set_rewards(cfg, dict.fromkeys(names, trained), [*suites])
        owner = "environment" if trained.get("verdict") == "environment" else "run"
        log.info(f"Responses to {', '.join(names)} are scored with the {owner}'s reward.")


def has_text_answers(suite: PreparedSuite) -> bool:
    """An answer that is an object or a list is meant for the training run's reward."""
    return all(x.answer.strip() and x.ground_truth is None for x in suite.prompts)


def grades_like_math(reward: Any) -> bool:
    """Returns whether a reward's settings give the same correctness labels as `reward=math`."""
    default = reward_file("math")["parts"]["accuracy"]
    verdict = value_at(reward, "verdict")
    names = [verdict] if isinstance(verdict, str) else [*(verdict or ())]
    part = value_at(reward, f"parts.{names[0]}") if len(names) == 1 else None
    if not isinstance(part, Mapping) or value_at(reward, "truncated") == "wrong":
        return False
    has_defaults = all(part.get(key, default[key]) == default[key] for key in GRADING)
    return has_defaults and part.get("_target_") in (default["_target_"], VOTE)


def judges_correctness(node: DictConfig) -> bool:
    """Returns whether a reward tells correct from wrong responses, rather than scoring style."""
    reward = as_reward(node)
    try:
        parts = [reward.parts[name] for name in reward.deciding]
        return reward.correct_above is not None or any(map(checks_answers, parts))
    finally:
        reward.close()


def checks_answers(part: Part) -> bool:
    declaration = part.declaration
    if declaration.gives_verdicts is not None:
        return declaration.gives_verdicts
    if isinstance(part.reward, Judge):
        return "{answer}" in part.reward.template
    guess = declaration.guess
    reads_row = guess.reads_answer or bool(guess.columns and not guess.is_loose)
    return reads_row or is_verifier(part.reward) or declaration.takes_environments


def suite_settings(evaluation: Path, suite: str) -> dict[str, Any]:
    """Returns the settings of the latest start of an evaluation that included a suite."""
    starts = stored_starts(evaluation)
    return next((x for x in reversed(starts) if suite in (x.get("eval") or {})), starts[0])


def use_stored_rewards(cfg: DictConfig, evaluation: Path, suites: Sequence[str]) -> None:
    """Sets each suite's reward to the one that graded it in a stored evaluation.

    Raises:
        UserError: such a reward has settings to repeat, or may not be loaded.
    """
    rewards = {}
    for suite in suites:
        settings = suite_settings(evaluation, suite)
        stored = StoredRun(settings, evaluation, cfg.untrusted, repeated_in_evaluation(cfg))
        try:
            if node := load_reward(stored, reward_key(settings, suite), cfg.run_dir):
                rewards[suite] = node
        except UserError as error:
            raise with_advice(error) from error
    set_rewards(cfg, rewards, suites)
