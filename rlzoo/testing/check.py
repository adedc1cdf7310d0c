"""Runs the stages of `check_algorithm`, which tests a user's algorithm on tiny runs.

The stages are a run, repeats of its last step with other inputs, runs with other values of the
arguments that seemed unused, a resume, and two ranks if `strategies` are given.
"""

import re
import sys
import tempfile
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from torch import Tensor

from rlzoo.algos import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.loop.supervised import SFT
from rlzoo.testing import (
    advisory_laws,
    argument_law,
    correction_law,
    credit_laws,
    devices,
    loss_laws,
    ranks,
    run_laws,
)
from rlzoo.testing.findings import (
    ADVISORY,
    LAWS,
    Findings,
    LawWarning,
    UncheckedWarning,
    describe_error,
    describe_laws,
    trim_traceback,
)
from rlzoo.testing.probes import Probe
from rlzoo.testing.runs import CheckedLoop, Subject, quiet_process
from rlzoo.types import Rollouts

RUN_CHECKS: list[tuple[str, Callable[[CheckedLoop], None]]] = [
    ("finite", run_laws.check_no_skipped_updates),
    ("gradient", run_laws.check_policy_trains),
    ("parameters", run_laws.check_parameters_train),
]
PROBES: list[tuple[str, Callable[[Probe], None]]] = [
    ("finite", loss_laws.check_finite_gradients),
    ("finite", loss_laws.check_empty_microbatch),
    ("finite", credit_laws.check_single_response),
    ("finite", credit_laws.check_single_correct),
    ("microbatches", loss_laws.check_microbatches),
    ("padding", loss_laws.check_padding),
    ("weights", loss_laws.check_weights),
    ("metrics", loss_laws.check_metrics),
    ("groups", credit_laws.check_group_order),
    ("declarations", loss_laws.check_skipped_responses),
    ("declarations", loss_laws.check_uses_advantages),
    ("declarations", loss_laws.check_token_level),
    ("correction", correction_law.check_correction),
    ("direction", credit_laws.check_direction),
    ("gradient", loss_laws.check_loss_gradients),
    ("device", devices.check_device),
    ("reference", advisory_laws.check_reference),
    ("temperature", advisory_laws.check_temperature),
    ("masked_tokens", advisory_laws.check_masked_tokens),
]
ABOUT_SIZES = re.compile(r"shape|size|dimension|length|longer|shorter|empty|numel|range|unpack")
ON_PURPOSE = "If your method fails a check by design, list that check in the `skip` argument."


def check_algorithm(
    cls: type[PolicyAlgorithm],
    *,
    skip: Collection[str] = (),
    strategies: Collection[str] = (),
    datamodule: Mapping[str, Any] | None = None,
    **arguments: Any,
) -> dict[str, str]:
    """Trains an algorithm for a few tiny steps on a CPU, and checks it for common mistakes.

    The invariants that it tests are called laws; docs/reference/algorithm_checks.md lists them.

    The invariants `reference`, `temperature`, `masked_tokens` and `arguments` never fail the check.
    If the class violates one of them, a `LawWarning` names it.

    Args:
        cls: a subclass of `PolicyAlgorithm`.
        skip: the names of invariants that the method violates on purpose. `rlzoo.testing.LAWS`
            lists all invariants.
        strategies: the distributed strategies under which training on two ranks is compared with
            one process. Choose from "ddp", "fsdp", "deepspeed_zero1", "deepspeed_zero2" and
            "deepspeed_zero3".
        datamodule: arguments of `RolloutDataModule`, for a class that needs certain columns of
            the `data` or parts of the `reward`.
        arguments: keyword arguments for the class's constructor. `policy` defaults to "tiny".

    Returns:
        The invariants that cannot be checked for this class, each with the reason. An
        `UncheckedWarning` lists them too. The four invariants that only warn are never among them.

    Raises:
        AssertionError: names each violated invariant, the likely hook and the usual fix.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line instead of this function.
    if not (isinstance(cls, type) and issubclass(cls, PolicyAlgorithm)):
        raise UserError(
            f"check_algorithm got {cls!r:.60}, but needs a subclass of PolicyAlgorithm. Pass the"
            " class and its arguments, as in check_algorithm(GRPO, kl_coef=0.01)."
        )
    if issubclass(cls, SFT):
        raise UserError(
            f"check_algorithm tests training on generated responses, but {cls.__name__} trains on"
            " written solutions. Test it with a short rlzoo.train(algo=..., max_updates=2)."
        )
    findings = Findings(known_names("skip", skip, LAWS))
    strategies = known_names("strategies", strategies, ranks.STRATEGIES)
    subject = Subject(cls, arguments, datamodule or {})
    with quiet_process(), tempfile.TemporaryDirectory() as folder:
        check_laws(subject, strategies, Path(folder), findings)
    unchecked = findings.describe_unchecked()
    if findings.broken:
        broken = describe_laws(findings.broken | findings.warnings)
        lines = [f"{cls.__name__} breaks these laws:", *broken, *unchecked, ON_PURPOSE]
        raise AssertionError("\n".join(lines)) from trim_traceback(findings.first_error)
    if findings.warnings:
        doubtful = describe_laws(findings.warnings)
        lines = [f"{cls.__name__} may have a mistake:", *doubtful, ON_PURPOSE]
        warnings.warn("\n".join(lines), LawWarning, stacklevel=2)
    if unchecked:
        lines = [f"Some checks were inconclusive for {cls.__name__}:", *unchecked]
        warnings.warn("\n".join(lines), UncheckedWarning, stacklevel=2)
    return findings.unchecked


def known_names(argument: str, names: Collection[str], choices: Collection[str]) -> list[str]:
    listed = [names] if isinstance(names, str) else [*dict.fromkeys(names)]
    for name in listed:
        if name not in choices:
            raise UserError(
                f"{argument} contains the unknown value {name!r}. Choose from {', '.join(choices)}."
            )
    return listed


def check_laws(
    subject: Subject, strategies: Sequence[str], folder: Path, findings: Findings
) -> None:
    arguments = argument_law.ArgumentCheck(subject)
    run = train_and_probe(subject, folder, findings, arguments)
    if run is None:
        return
    with findings.judging("arguments"):
        arguments.check_in_runs(run, folder)
    if "resume" not in findings.skip:
        with findings.judging("resume"):
            run_laws.check_resume(run, subject, folder)
    if strategies and "ranks" not in findings.skip:
        with findings.judging("ranks"):
            for strategy, outcome in ranks.train_on_ranks(subject, strategies, folder).items():
                with findings.judging("ranks"):
                    ranks.check_ranks(run, subject, folder, strategy, outcome)


def train_and_probe(
    subject: Subject, folder: Path, findings: Findings, arguments: argument_law.ArgumentCheck
) -> CheckedLoop | None:
    """Trains the algorithm in a tiny run, and checks it at the start of the last rollout step.

    Returns the run's loop, which holds the weights that later runs are compared with. Returns None
    if training raised an error. All problems are recorded in `findings`.
    """
    algo = subject.build()
    # Non-finite updates must not stop the run, since the check named `finite` reports them.
    algo.update_watch.max_skipped = sys.maxsize
    tensors = {name: value for name, value in vars(algo).items() if isinstance(value, Tensor)}
    checkpoint = None if "resume" in findings.skip else folder / "step.ckpt"
    run = CheckedLoop(checkpoint, partial(run_probes, findings, tensors, arguments))
    try:
        run.fit(subject, algo, folder)
    except Exception as error:  # The class under test may raise any exception.
        findings.first_error = error
        law, advice = explain_failure(error)
        sentences = (describe_error(error), advice, "The remaining checks were skipped.")
        findings.broken[law] = [" ".join(filter(None, sentences))]
        return None
    finally:
        for mistake, message in algo.warn_once.mistakes().items():
            findings.add(mistake.law, message)
    return run


def explain_failure(error: Exception) -> tuple[str, str]:
    """Returns which check to blame for an error that ended the run, and advice on a fix."""
    if "does not require grad" in str(error):
        return "gradient", (
            "The loss must depend on the argument `logprobs` of `policy_loss`, without detach() or"
            " item(), even in a microbatch with no responses."
        )
    if not (isinstance(error, IndexError | ZeroDivisionError) or ABOUT_SIZES.search(str(error))):
        return "hooks", ""
    return "hooks", (
        "As in any run, groups may differ in size or have equal rewards, and a microbatch may"
        " contain only part of a group, or a single row with weight 0."
    )


def run_probes(
    findings: Findings,
    tensors: Mapping[str, Tensor],
    arguments: argument_law.ArgumentCheck,
    run: CheckedLoop,
    rollouts: Rollouts,
) -> None:
    """Runs `RUN_CHECKS` and `PROBES` at the start of a test run's last rollout step.

    `tensors` are the tensor attributes that the algorithm's constructor set.
    """
    algo = run.algo
    constants = [name for name, tensor in tensors.items() if vars(algo).get(name) is tensor]
    probe = Probe(algo, rollouts, constants, run.set_by_extension)
    checks = [(law, partial(check, run)) for law, check in RUN_CHECKS]
    checks += [(law, partial(check, probe)) for law, check in PROBES]
    checks.append(("arguments", partial(arguments.find_suspects, probe)))
    for law, check in checks:
        if law in findings.skip:
            continue
        # Discard the mistakes that a check in `ADVISORY` triggers. Those checks must never make
        # `check_algorithm` fail, and a reported `Mistake` would do so.
        undo_warnings = mock.patch.dict(algo.warn_once.kinds) if law in ADVISORY else nullcontext()
        with findings.judging(law), undo_warnings:
            check()
