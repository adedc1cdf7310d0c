"""Finds parameters of a subclass that receive gradients but are in no optimizer."""

from collections.abc import Iterator
from itertools import chain

from torch import Tensor, nn
from torch.optim import Optimizer

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.run_warnings import Mistake
from rlzoo.models.gather import local_shard
from rlzoo.utils.ranks import all_gather


class UnoptimizedParameters:
    """Watches the trainable parameters that are neither in the policy nor in the optimizer.

    Such a parameter is fine if it gets no gradient, as in a moving average, or if the algorithm
    updates it itself, which includes giving it an optimizer of its own.
    """

    def __init__(self, algo: PolicyAlgorithm) -> None:
        self.algo = algo
        own_optimizers = [x for x in vars(algo).values() if isinstance(x, Optimizer)]
        optimizers = [*algo.trainer.optimizers, *own_optimizers]
        optimized = {id(x) for x in chain(*map(optimized_parameters, optimizers))}
        self.parameters = {
            name: parameter
            for name, parameter in own_parameters(algo).items()
            if id(parameter) not in optimized
        }
        self.checksums = {name: checksum(x) for name, x in self.parameters.items()}
        self.with_gradient: set[str] = set()

    def note_gradients(self) -> None:
        """Notes which parameters have received a gradient in the latest update."""
        for name, parameter in self.parameters.items():
            if parameter.grad is not None and local_shard(parameter.grad).any():
                self.with_gradient.add(name)

    def check(self) -> None:
        """Reports the parameters that have received a gradient, but are unchanged.

        All ranks must call it, after all hooks of a rollout step have had a chance to update them.
        """
        if not self.parameters:
            return
        # A rank may have only a shard of a parameter, or no gradient for it.
        for name in sorted(set().union(*all_gather(self.with_gradient))):
            is_changed = checksum(self.parameters.pop(name)) != self.checksums[name]
            if not any(all_gather(is_changed)):
                self.algo.warn_once.report_mistake(
                    Mistake("parameters", name.partition(".")[0]),
                    f"{type(self.algo).__name__}.{name} has a gradient, but is not in the"
                    " optimizer, so it is never updated. Add it in `parameter_groups`, or freeze"
                    " it with requires_grad_(False).",
                )
        self.with_gradient.clear()


def own_parameters(algo: PolicyAlgorithm) -> dict[str, nn.Parameter]:
    """Returns the algorithm's trainable parameters that are not part of its policy."""
    of_policy = {*map(id, algo.policy.parameters())}
    return {
        name: parameter
        for name, parameter in algo.named_parameters()
        if parameter.requires_grad and id(parameter) not in of_policy
    }


def optimized_parameters(optimizer: Optimizer) -> Iterator[Tensor]:
    """Yields the model parameters that an optimizer updates.

    ZeRO puts flattened copies into `param_groups`, and keeps the real parameters in separate lists.
    """
    of_zero = getattr(optimizer, "bit16_groups", None) or getattr(optimizer, "fp16_groups", None)
    return chain(*(of_zero or [group["params"] for group in optimizer.param_groups]))


def checksum(parameter: Tensor) -> float:
    return float(local_shard(parameter).detach().double().square().sum())
