"""Reads the experts that vLLM chooses, for `algo.routing_replay`."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from rlzoo.utils.private_names import set_private


@contextmanager
def routes_on_every_rank() -> Iterator[None]:
    """Makes every rank of a tensor-parallel engine that starts in this context return routes.

    vLLM collects them only on the first rank, where it expects its one scheduler. In the trainer's
    processes each rank has a scheduler, which fails without them. All ranks run the whole router.
    """
    from vllm.distributed.aux_output_connector import worker

    original = worker.get_tp_group
    set_private(worker, "get_tp_group", lambda: SimpleNamespace(is_first_rank=True), "vLLM")
    try:
        yield
    finally:
        worker.get_tp_group = original


def finish_steps(engine: Any) -> None:
    """Collects the steps that vLLM's `LLMEngine` had scheduled when its last response ended.

    vLLM fails if their routes are still on the way when a weight sync clears its prefix cache.
    """
    while engine.engine_core.engine_core.batch_queue:
        engine.step()


def read_routes(engine: Any, output: Any) -> Tensor:
    """Returns the routes of a request's prompt and of the tokens that vLLM has read after it.

    Args:
        engine: vLLM's `LLMEngine`.
        output: the request's latest `RequestOutput`.
    """
    routes = output.outputs[0].routed_experts
    if not output.finished:
        # vLLM holds the routes back until it ends a request itself, and knows no stop string.
        processor = engine.output_processor
        (internal_id,) = processor.external_req_ids[output.request_id]
        routes = np.concatenate(processor.request_states[internal_id].routed_experts_chunks)
    # PyTorch cannot index vLLM's uint16.
    return torch.from_numpy(routes if routes.dtype == np.uint8 else routes.astype(np.int16))
