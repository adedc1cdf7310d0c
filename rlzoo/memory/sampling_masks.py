"""The size of the sampling masks of top-p and top-k, and the host memory that they take."""

from rlzoo.memory.workload import Generation

# The assumed mean number of tokens that top-p keeps. For SmolLM2-135M at 0.95, it is about 18.
TOP_P_TOKENS = 20


def mean_mask_size(top_k: int, top_p: float) -> int:
    """Returns the expected number of tokens in a sampling mask; 0 without top-k and top-p."""
    return min(top_k or TOP_P_TOKENS, TOP_P_TOKENS) if top_p < 1 else top_k


def mask_bytes(generation: Generation, response_tokens: int, ranks: int) -> float:
    """Returns the bytes of masks that one process holds, if responses have `response_tokens`."""
    # Each position has its token ids and their count, in int32.
    step = generation.largest_step * response_tokens * 4 * (generation.mask_size + 1)
    # Every rank has the masks of all responses. Its microbatches of this step and of the previous
    # one hold copies of its own share.
    return step * (1 + 2 / ranks)
