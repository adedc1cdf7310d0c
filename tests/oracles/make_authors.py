"""Runs functions of the authors of LUFFY, VinePPO and TreeRL, and stores what they return.

    python -m tests.oracles.make_authors LUFFY_CLONE VINEPPO_CLONE TREERL_CLONE

Their packages need GPUs to be imported, so single definitions are read from the commits below.
"""

import ast
import random
import subprocess
import sys
from functools import partial
from itertools import pairwise
from types import ModuleType, SimpleNamespace

import torch

from tests.oracles.make import SEED, Arrays, load_inputs, save, with_gradient

COMMITS = {"ElliottYan/LUFFY": "01f4ae06", "McGill-NLP/VinePPO": "efe72284"}
COMMITS |= {"THUDM/TreeRL": "f0edbea6"}
IMPORTS = """
import math, random, numpy as np, torch, torch.nn as nn
from collections import defaultdict, deque
from typing import *
from pydantic import BaseModel
"""
NUM_TREES = 4


def read_definitions(clone: str, commit: str, names: dict[str, str]) -> ModuleType:
    """A module of some functions, methods and classes; `names` lists them for each file."""
    source = IMPORTS
    for path, listed in names.items():
        text = subprocess.check_output(["git", "-C", clone, "show", f"{commit}:{path}"])
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name in listed.split():
                source += f"\n{ast.unparse(node)}"
    module = sys.modules[commit] = ModuleType(commit)  # where pydantic resolves annotations
    exec(source, vars(module))
    return module


def luffy(read, x: Arrays) -> Arrays:
    """With the options of exp_scripts/train.sh."""
    code = read(
        {
            "luffy/verl/verl/mix_src/mix_core_alg.py": "compute_token_on_off_policy_loss",
            "luffy/verl/verl/trainer/ppo/core_algos.py": "compute_grpo_outcome_advantage",
            "luffy/verl/verl/utils/torch_functional.py": "masked_mean",
        }
    )
    code.verl_F = code
    mask = x["mask"]
    given = mask & (torch.arange(len(mask)) % 3 == 0)[:, None]
    advantages, _ = code.compute_grpo_outcome_advantage(
        x["token_rewards"], mask, x["group_ids"].tolist(), use_std=False
    )

    def loss(logprobs):
        return code.compute_token_on_off_policy_loss(
            *(x["old_logprobs"], logprobs, x["token_advantages"], mask),
            cliprange=0.2,
            clip_upper_bound=1.0,
            prefix_mask=given,
            off_cliprange=None,
            off_policy_reshape="p_div_p_0.1",
            loss_remove_token_mean=True,
            loss_remove_clip=True,
        )["pg_loss"]

    return {"given": given, "advantages": advantages} | with_gradient(loss, x["logprobs/ordinary"])


def vineppo(read, x: Arrays) -> Arrays:
    """Each token is one character. The options are those of configs/trainers/ppo_MATH.jsonnet."""
    episodes = "src/treetune/episode_generators/math_episode_generator_with_mc_advantages.py"
    helpers = "masked_mean masked_var masked_whiten monitor_tensor_anomalies"
    code = read(
        {
            episodes: "_compute_step_advantages _compute_token_advantages",
            "src/treetune/trainers/ppo_trainer.py": "_compute_actor_loss",
            "src/treetune/trainers/utils.py": helpers,
        }
    )
    owner = SimpleNamespace(
        reasoning_step_delimiter="",
        tokenizer=SimpleNamespace(bos_token_id=0, eos_token_id=1),
        ppo_hparams=SimpleNamespace(cliprange=0.2, kl_penalty_loss_type=None, ratio_threshold=10),
        report_entropy=False,
        _compute_step_advantages=partial(code._compute_step_advantages, None),
        _forward_pass_actor=lambda actor, logprobs, **_: {"all_logps": logprobs},
    )
    mask = x["mask"]
    begins_step = mask & (x["turn_states"] > 1)
    begins_step[:, 0] = True
    advantages = torch.zeros_like(x["values"])
    for i, length in enumerate(mask.sum(1).tolist()):
        starts = begins_step[i].nonzero()[:, 0].tolist()
        trajectory = {
            "query_text": "q",
            "query_token_ids": [2],
            "response_text": "x" * length,
            "response_token_ids": [2] * length,
            "offsets": list(pairwise(range(length + 2))),
            "steps": ["x" * (stop - start) for start, stop in pairwise([*starts, length])],
            "step_indices": [*starts, length],
            "step_rewards": [0.0] * (len(starts) - 1) + [float(x["rewards"][i])],
            "values": [*x["values"][i, starts].tolist(), None],
        }
        advantages[i, :length] = torch.tensor(code._compute_token_advantages(owner, trajectory))

    def loss(logprobs):
        tensors = logprobs, mask, x["old_logprobs"], None, x["token_advantages"]
        return code._compute_actor_loss(owner, None, *tensors)[0]

    whitened = code.masked_whiten(advantages, mask, unbiased_variance=True)
    arrays = {"begins_step": begins_step, "advantages": advantages, "whitened": whitened}
    return arrays | with_gradient(loss, x["logprobs/ordinary"])


def treerl(read, x: Arrays) -> Arrays:
    tree = "MCTSNode TreeNode build_into_tree_format leaf_normalize leaf_backpropagate"
    code = read(
        {
            "openrlhf/trainer/ppo_utils/tree_node.py": f"{tree} normalize_all_steps",
            "openrlhf/trainer/ppo_utils/parallel_mcts.py": "path_from_root_to_node",
            "openrlhf/models/loss.py": "ReinforcePolicyLoss",
            "openrlhf/models/utils.py": "masked_mean",
        }
    )

    def loss(logprobs):
        tensors = logprobs, x["old_logprobs"], x["token_advantages"], x["mask"]
        return code.ReinforcePolicyLoss()(*tensors)

    arrays = with_gradient(loss, x["logprobs/ordinary"])
    for index in range(NUM_TREES):
        leaves = random_tree(code, random.Random(SEED + index), num_chains=index + 1)
        arrays |= {f"{index}/{name}": values for name, values in leaves.items()}
    return arrays


def random_tree(code: ModuleType, rng: random.Random, num_chains: int, length: int = 8) -> Arrays:
    """[leaves, ...] of chains with 2 forks of 2 branches. A token's id is the number of the
    response that sampled it."""
    responses = []

    def respond(count, **parent):
        # The first token is certain, since a fork before it gives the authors an empty node.
        logprobs = [0.0] + [-rng.random() for _ in range(count - 1)]
        response = code.TreeNode(0, 0, str, [len(responses) + 1] * count, logprobs, **parent)
        response.score = response.binary_score = rng.randrange(2)
        responses.append(response)
        return response

    chains = [respond(length) for _ in range(num_chains)]
    forks = [sorted(chain.get_max_entropy_tokens(2)) for chain in chains]
    for chain, positions in zip(chains, forks, strict=True):
        for position in positions * 2:
            branch = respond(length - position, parent_node=chain, parent_node_split_idx=position)
            chain.add_child(branch, position)
    _, leaves = code.build_into_tree_format(
        [[chain] for chain in chains], str, None, use_all_terminals=True, overall_norm_style="none"
    )
    paths = [code.path_from_root_to_node(leaf) for leaf in leaves]
    rows = [[(token, node) for node in path for token in node["token_answer"]] for path in paths]
    arrays = {
        "logprobs": [chain.log_prob_list for chain in chains],
        "forks": forks,
        "rewards": [path[-1]["pass_ratio"] for path in paths],
        "tokens": [[token for token, _ in row] for row in rows],
        "advantages": [[node["state_value"] + node["value"] for _, node in row] for row in rows],
    }
    return {name: torch.tensor(values) for name, values in arrays.items()}


def main(clones: list[str]) -> None:
    arrays = {}
    methods = luffy, vineppo, treerl
    for method, clone, commit in zip(methods, clones, COMMITS.values(), strict=True):
        results = method(partial(read_definitions, clone, commit), load_inputs())
        arrays |= {f"{method.__name__}/{name}": values for name, values in results.items()}
    save("authors", arrays, COMMITS)


if __name__ == "__main__":
    main(sys.argv[1:])
