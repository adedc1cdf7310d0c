"""Records the experts that engine=transformers chooses, for `algo.routing_replay`."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.engines.base import Response, with_routes
from rlzoo.models.routers import Router, record_routes


class RouteRecorder:
    """Runs the passes of one call of `generate`, and keeps their routes in host memory.

    Without `routers`, it only runs the passes.
    """

    def __init__(self, model: PreTrainedModel, routers: Sequence[Router]) -> None:
        self.model = model
        self.routers = routers
        self.prompts: dict[int, Tensor] = {}  # [P, layers, k] by the index of the request
        # Each unfinished response has one array [layers, k] for each token that the model has read.
        self.tokens: defaultdict[Hashable, list[NDArray[Any]]] = defaultdict(list)

    def prefill(self, run_pass: Callable[[], Tensor], lengths: Mapping[int, int]) -> Tensor:
        """Runs a pass over prompts that are padded on the left.

        Args:
            lengths: maps the request of each row to the length of its prompt.
        """
        if not self.routers:
            return run_pass()
        hidden, routes = record_routes(self.model, self.routers, run_pass)
        rows = routes.chunk(len(lengths))
        for (request, length), row in zip(lengths.items(), rows, strict=True):
            self.prompts[request] = row[-length:].clone()
        return hidden

    def step(
        self, run_pass: Callable[[], Tensor], responses: Sequence[Hashable], active: Tensor
    ) -> Tensor:
        """Runs a decoding step. `active`, [R] bool, marks the `responses` that have not ended."""
        if not self.routers:
            return run_pass()
        hidden, routes = record_routes(self.model, self.routers, run_pass)
        rows = zip(responses, active.tolist(), routes.numpy(), strict=True)
        for response, is_active, row in rows:
            if is_active:
                # A view would keep the routes of all rows in memory.
                self.tokens[response].append(row.copy())
        return hidden

    def finish(self, request: int, key: Hashable, response: Response) -> Response:
        """Returns a finished response with its routes. `key` names it as in `step`."""
        if not self.routers:
            return response
        prompt = self.prompts[request].numpy()
        routes = np.stack([*prompt, *self.tokens.pop(key, [])])
        return with_routes(response, torch.from_numpy(routes), len(prompt))
