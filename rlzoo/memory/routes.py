"""The host memory that the routes of `algo.routing_replay` take."""

from transformers import PretrainedConfig

from rlzoo.memory.workload import Generation
from rlzoo.models.routers import expert_counts


def route_bytes(
    config: PretrainedConfig, layers: int, generation: Generation, longest: int, ranks: int
) -> float:
    """Returns the most bytes of routes that one process holds, if responses have `longest` tokens.

    Every rank has the routes of all responses, each with those of its prompt.

    Raises:
        UserError: the model is dense.
    """
    counts = expert_counts(config)
    per_response = longest * layers * counts.chosen * counts.dtype.itemsize
    step = generation.largest_step * generation.max_oversampling
    # The previous step's responses and the pilots remain while a step is generated.
    responses = 2 * step + generation.pilots
    if ranks > 1:
        # New responses exist twice while the ranks exchange them.
        responses += max(step, generation.pilots)
    return float(responses * per_response)
