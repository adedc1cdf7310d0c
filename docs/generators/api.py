"""The page of the Python API. It is read from the source, so no library's version changes it."""

import ast
import copy
from collections.abc import Iterator

import rlzoo
from rlzoo.config.class_source import find_class, lineage, module_file, statements

from .docstrings import to_markdown
from .markdown import ROOT, code, contents, document

Definition = ast.ClassDef | ast.FunctionDef

WIDTH = 100  # of a signature on one line
# The names below `rlzoo`, by heading. Each name of rlzoo/__init__.pyi that is not here joins the
# section of its package.
SECTIONS = {
    "Training and results": "train load TrainedRun compare why microbatched_loss",
    "Data": "RolloutDataModule Source loop.supervised.SFTDataModule types.Prompt",
    "Writing an algorithm": "PolicyAlgorithm types.Rollouts types.RolloutBatch types.Credit"
    " types.collate"
    " learning.losses.LossOutput learning.losses.clipped_surrogate_loss"
    " learning.losses.policy_log_ratio learning.losses.kl_to_reference"
    " learning.advantages.group_advantages rollouts.extension.ResponseGenerator"
    " models.logprobs.response_scores models.logprobs.response_hidden"
    " models.forward.forward_hidden models.forward.prompt_scores"
    " models.distributions.response_top_k models.gather.run_as_forward"
    " learning.losses.zero_without_advantage learning.losses.token_level"
    " learning.selection.unsolved_groups types.StoredResponse types.Turn types.turn_tokens"
    " learning.requirements.learns_from"
    " learning.traits.Traits algos.base.needs.Needs testing.check_algorithm"
    " testing.explain_algorithm testing.Explanation",
    "Algorithms": "loop.supervised.SFT algos.distillation.OPD algos.distillation.OPSD"
    " algos.distillation.SDPO algos.distillation.HDPO algos.distillation.Distillation",
    "Writing a sampler": "Sampler samplers.base.Observation samplers.RunUsage"
    " samplers.round_to_total testing.check_sampler",
    "Samplers": "samplers.ReinforceAda samplers.Speed samplers.TwoRounds",
    "Rewards": "as_reward per_response rewards.base.Reward rewards.base.Verdict rewards.base.Scores"
    " rewards.weighted.WeightedReward rewards.math.verifier.MathReward"
    " environments.agents.set_reward environments.agents.EnvironmentFailure",
    "Callbacks": "callbacks.Validation callbacks.Checkpoint callbacks.RolloutLog"
    " callbacks.StopAtLimits callbacks.StepTable callbacks.WeightSync callbacks.state.Run",
    "Engines": "engines.base.Engine engines.base.Request engines.base.Response"
    " engines.base.SamplingParams",
    "Metrics": "AvgAtK PassAtK",
    "Strategies": "",
}
PACKAGES = {"algos": "Algorithms", "samplers": "Samplers", "strategies": "Strategies"}
MEMBERS = {  # the methods and properties that users call or override
    "TrainedRun": "config metrics rollouts summary model policy_path generate evaluate report"
    " push_to_hub",
    "Prompt": "full_question reference accepted_answers tolerance",
    "PolicyAlgorithm": "select shape_rewards compute_advantages policy_loss auxiliary_loss"
    " total_loss policy_scores score_batch add_scores stored_responses check_options build_models"
    " parameter_groups frozen_groups default_optimizer default_scheduler log save_pretrained"
    " extend_rollouts estimate_added logprobs new_prompt reset_reference",
    "ResponseGenerator": "generate from_responses new_prompt",
    "RolloutBatch": "given_mask",
    "Distillation": "token_divergence",
    "OPSD": "hints",
    "GVM": "prompt_weights",
    "AvgAtK": "update",
    "Explanation": "pushes differences figure save",
    "Rollouts": "correct lengths masks excluded is_stored is_added is_given sources prompt_ids at"
    " join without_added store rows",
    "RolloutDataModule": "rollouts rollout_metrics save_policy",
    "Sampler": "choose allocate observe done keep weigh estimates metrics bounds state_dict"
    " load_state_dict",
    "Observation": "num_correct num_responses variances",
    "Engine": "generate load_weights checksum score sleep wake close",
}
INTRODUCTION = """\
[Python](../python.md) shows how to use these objects, and [Extending](../extending.md) how to
subclass them. A class with `**shared` also accepts the arguments of its base class."""


def names_by_section() -> dict[str, list[str]]:
    """The import paths of each section.

    Raises:
        ValueError: a name of the package's interface belongs to no section.
    """
    sections = {heading: names.split() for heading, names in SECTIONS.items()}
    listed = " ".join(SECTIONS.values()).split()
    for name, module in sorted(rlzoo.INTERFACE.items()):
        package = module.split(".")[1]
        if name in listed:
            continue
        if package not in PACKAGES:
            raise ValueError(f"Add {name} to SECTIONS of {__file__}.")
        sections[PACKAGES[package]].append(name)
    for heading in PACKAGES.values():
        sections[heading].sort(key=lambda path: path.rpartition(".")[2].lower())
    return {heading: [f"rlzoo.{x}" for x in names] for heading, names in sections.items()}


def find_definition(module: str, name: str) -> tuple[str, Definition]:
    """The statement of a name that a module defines or imports, with the module that has it."""
    if module == "rlzoo":
        return find_definition(rlzoo.INTERFACE[name], name)
    if cls := find_class(module, name):
        return cls
    for statement in reversed(statements(module)):  # an implementation follows its overloads
        if isinstance(statement, ast.FunctionDef) and statement.name == name:
            return module, statement
        if isinstance(statement, ast.ImportFrom) and name in [x.name for x in statement.names]:
            return find_definition(str(statement.module), name)
    raise ValueError(f"{module} has no class or function {name}. Correct {__file__}.")


def find_method(path: str, name: str) -> ast.FunctionDef | None:
    """The method of a class or of its nearest ancestor in rlzoo, preferably with a docstring."""
    methods = [
        statement
        for cls in lineage(path)
        for statement in cls.statement.body
        if isinstance(statement, ast.FunctionDef) and statement.name == name
    ]
    if name != "__init__":
        methods.sort(key=lambda method: ast.get_docstring(method) is None)
    return methods[0] if methods else None


def parameters(function: ast.FunctionDef) -> list[str]:
    """The parameters with their defaults, without annotations and `self`."""
    arguments = copy.deepcopy(function.args)
    for node in ast.walk(arguments):
        if isinstance(node, ast.arg):
            node.annotation = None
    is_class_method = any(ast.unparse(x) == "classmethod" for x in function.decorator_list)
    hidden = ("", "cls" if is_class_method else "self")
    # A comma within a default splits it too, which `signature` only shows as a break of the line.
    return [x for x in ast.unparse(arguments).split(", ") if x not in hidden]


def signature(name: str, items: list[str]) -> str:
    """A call as a block of code, in lines that fit `WIDTH`."""
    lines = [f"{name}({', '.join(items)})"]
    if len(lines[0]) > WIDTH:
        lines = [f"{name}(", "   "]
        for item in items:
            if len(f"{lines[-1]} {item},") > WIDTH:
                lines.append("   ")
            lines[-1] += f" {item},"
        lines.append(")")
    return "\n".join(["```text", *lines, "```"])


def fields(module: str, cls: ast.ClassDef) -> str:
    """The fields of a record or the members of an enumeration, as the source has them."""
    lines = module_file(module).read_text("utf-8").splitlines()
    assignments = [x for x in cls.body if isinstance(x, ast.AnnAssign | ast.Assign)]
    if not assignments:
        return ""
    start = assignments[0].lineno - 1
    while lines[start - 1].lstrip().startswith("#"):
        start -= 1
    body = (line.removeprefix("    ") for line in lines[start : assignments[-1].end_lineno])
    return "\n".join(["```text", *body, "```"])


def describe_class(module: str, cls: ast.ClassDef) -> Iterator[str]:
    path = f"{module}.{cls.name}"
    docstring = ast.get_docstring(cls)
    constructor = find_method(path, "__init__")
    if constructor:
        yield signature(cls.name, parameters(constructor))
    yield from to_markdown(docstring)
    if constructor and constructor in cls.body:
        yield from to_markdown(ast.get_docstring(constructor))
    elif not constructor and "\nAttributes:" not in str(docstring):
        yield fields(module, cls)
    for name in MEMBERS.get(cls.name, "").split():
        method = find_method(path, name)
        if method is None:
            raise ValueError(f"{path} has no method {name}. Correct MEMBERS of {__file__}.")
        is_property = any("property" in ast.unparse(x) for x in method.decorator_list)
        yield f"#### `{cls.name}.{name}`"
        yield "" if is_property else signature(name, parameters(method))
        yield from to_markdown(ast.get_docstring(method))


def title(path: str) -> str:
    """The name of a class, or the path of a function of the package itself."""
    module, _, name = path.rpartition(".")
    return code(path if module == "rlzoo" and name.islower() else name)


def describe(path: str) -> Iterator[str]:
    package, _, name = path.rpartition(".")
    module, definition = find_definition(package, name)
    file = module_file(module).relative_to(ROOT).as_posix()
    yield f"### {title(path)}"
    yield f"`from {package} import {name}` · [source](../../{file})"
    if isinstance(definition, ast.ClassDef):
        yield from describe_class(module, definition)
    else:
        yield signature(name, parameters(definition))
        yield from to_markdown(ast.get_docstring(definition))


def page() -> str:
    sections = names_by_section()
    index = [f"- **{x}:** {contents(map(title, paths))}" for x, paths in sections.items()]
    parts = [INTRODUCTION, "\n".join(index)]
    for heading, paths in sections.items():
        parts += [f"## {heading}", *(part for path in paths for part in describe(path))]
    return document("Python API", "the signatures and docstrings", parts)
