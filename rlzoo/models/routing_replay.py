"""Routing replay: the trainer takes the experts that the engine chose (arXiv:2510.11370).

The weights of these experts come from the trainer's own router scores, so the router keeps its
gradient. Tokens without routes, such as padding, take the trainer's own experts.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers import GradientCheckpointingLayer

from rlzoo.models.routers import Choice, Router, intercepting
from rlzoo.types.routes import Routes
from rlzoo.utils.private_names import require_private
from rlzoo.utils.ranks import all_gather

# The attribute of a policy that holds its `RoutingReplay`.
REPLAY = "routing_replay"
# The attribute through which transformers checkpoints a layer.
CHECKPOINT = "_gradient_checkpointing_func"


@dataclass(eq=False)
class RoutingReplay:
    """A policy's routers, and how often they would have chosen other experts than the engine.

    A choice is the set of experts of one token in one layer.
    """

    routers: Sequence[Router]
    is_counting: bool = False
    # The counts stay on the device, since reading them in each layer would wait for the GPU.
    num_choices: Tensor | int = 0
    num_differing: Tensor | int = 0

    def count(self, own: Tensor, replayed: Tensor, has_route: Tensor) -> None:
        """Adds the choices of one router. The experts are [tokens, k], and the mask [tokens]."""
        is_same = (replayed[:, :, None] == own[:, None]).any(-1).all(-1)
        self.num_choices = self.num_choices + has_route.sum()
        self.num_differing = self.num_differing + (has_route & ~is_same).sum()


def replay_of(model: nn.Module) -> RoutingReplay | None:
    replay: RoutingReplay | None = vars(model).get(REPLAY)
    return replay


@contextmanager
def counting_choices(policy: nn.Module) -> Iterator[None]:
    """Includes the passes inside the context in `take_routing_metrics`."""
    replay = replay_of(policy)
    if replay is None:
        yield
        return
    replay.is_counting = True
    try:
        yield
    finally:
        replay.is_counting = False


def take_routing_metrics(policy: nn.Module) -> dict[str, float]:
    """Returns the share of differing choices since the last call. All ranks must call it."""
    replay = replay_of(policy)
    if replay is None:
        return {}
    by_rank = all_gather((int(replay.num_differing), int(replay.num_choices)))
    replay.num_differing = 0
    replay.num_choices = 0
    num_differing, num_choices = map(sum, zip(*by_rank, strict=True))
    return {"routing/differing": num_differing / num_choices} if num_choices else {}


@contextmanager
def replaying_routes(
    model: nn.Module,
    routes: Sequence[Routes | None],
    input_ids: Tensor,
    computed: Tensor | slice = slice(None),
) -> Iterator[None]:
    """Replays routes in one forward pass, if the model has a `RoutingReplay`.

    Layers that the backward pass recomputes take the same routes, also after the context has ended.

    Args:
        routes: [B] the routes of each row; empty if no row has any.
        input_ids: [B, S], padded on the right.
        computed: the tokens of a packed pass, as indices into the flattened `input_ids`.
    """
    replay = replay_of(model)
    if replay is None or not any(routes):
        yield
        return
    table, table_rows = route_table(routes, input_ids.shape[1])
    table_rows = table_rows.to(input_ids.device).flatten()[computed]
    experts = table.to(input_ids.device)[table_rows.clamp(min=0)]
    replayed_pass = ReplayedPass(model, replay, experts, table_rows >= 0)
    with replayed_pass.forward():
        yield


def route_table(routes: Sequence[Routes | None], width: int) -> tuple[Tensor, Tensor]:
    """Concatenates the routes of all rows, since padding them would waste memory.

    Returns:
        The routes, [tokens, layers, k], and the index of each token among them, [B, width]. The
        index is -1 for a token without a route.
    """
    parts = []
    indices = torch.full((len(routes), width), -1)
    start = 0
    for i, row in enumerate(routes):
        if row is not None:
            parts += [row.prompt, row.response[:-1]]
            length = len(parts[-2]) + len(parts[-1])
            indices[i, :length] = torch.arange(start, start + length)
            start += length
    return torch.cat(parts), indices


@dataclass(eq=False)
class ReplayedPass:
    """Gives the routers their experts in one forward pass, and in its recomputation."""

    model: nn.Module
    replay: RoutingReplay
    experts: Tensor  # [tokens, layers, k]
    has_route: Tensor  # [tokens] bool
    has_ended: bool = False

    @contextmanager
    def forward(self) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(intercepting(self.model, self.replay.routers, self.choose))
            for name, module in self.model.named_modules():
                if isinstance(module, GradientCheckpointingLayer) and module.gradient_checkpointing:
                    require_private(module, CHECKPOINT, "transformers")
                if (original := vars(module).get(CHECKPOINT)) is not None:
                    stack.callback(setattr, module, CHECKPOINT, original)
                    setattr(module, CHECKPOINT, partial(self.checkpoint, name, original))
            yield
        self.has_ended = True

    def choose(self, router: Router, scores: Tensor, choice: Choice) -> Choice:
        own = choice.indices.flatten(0, -2)  # [tokens, k]
        replayed = self.experts[:, router.layer].long()
        if self.replay.is_counting and not self.has_ended:
            self.replay.count(own, replayed, self.has_route)
        indices = replayed.where(self.has_route[:, None], own).view_as(choice.indices)
        return Choice(scores.gather(-1, indices), indices)

    def checkpoint(
        self,
        name: str,
        original: Callable[..., Any],
        function: Callable[..., Any],
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Checkpoints a function of the module `name`, so that its second call replays too."""
        prefix = f"{name}." if name else ""
        routers = [x for x in self.replay.routers if f"{x.name}.".startswith(prefix)]

        def run(*inputs: Any, **options: Any) -> Any:
            # During the forward pass, all routers are intercepted already.
            with intercepting(self.model, routers if self.has_ended else (), self.choose):
                return function(*inputs, **options)

        return original(run, *args, **kwargs)
