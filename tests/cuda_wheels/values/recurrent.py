"""Values for the precompiled kernels of layers with a state, such as gated delta networks."""

from itertools import pairwise

import torch
from torch import Tensor
from torch.nn import functional as F

L2_NORM_EPS = 1e-6  # as in vLLM's Triton kernel for the same step


def depthwise_convolution(
    x: Tensor, weight: Tensor, _kernel_size, bias: Tensor | None, stride, padding, dilation
) -> Tensor:
    """Transformers convolves along the tokens with this unless causal-conv1d is installed."""
    return F.conv2d(x, weight, bias, stride, padding, dilation, groups=x.shape[1])


def prepare_delta_rule(
    *, a, b, A_log, dt_bias, q, k, v, g, beta, head_dim, output_g_exp, beta_scale, **convolution
) -> None:
    """vLLM's kernel for prompts: writes the queries, keys, values and gates of the delta rule."""
    heads = F.silu(convolve_prompts(**convolution)).unflatten(1, (-1, head_dim))  # [T, heads, D]
    queries, keys, values = heads.split([q.shape[1], k.shape[1], v.shape[1]], dim=1)
    q.copy_(l2_norm(queries))
    k.copy_(l2_norm(keys))
    v.copy_(values)
    log_decay = -A_log.exp() * F.softplus(a.float() + dt_bias)
    g.copy_(log_decay.exp() if output_g_exp else log_decay)
    beta.copy_(b.float().sigmoid() * beta_scale)


def convolve_prompts(
    x, weight, conv_states, query_start_loc, cache_indices, has_initial_state, null_block_id, **_
) -> Tensor:
    """Continues each sequence from the last inputs in its state, and stores the new last ones."""
    state_length = weight.shape[1] - 1
    outputs = torch.zeros_like(x, dtype=torch.float32)  # [T, channels]
    for row, (start, end) in enumerate(pairwise(query_start_loc.tolist())):
        slot = int(cache_indices[row])
        if start == end or slot == null_block_id:
            continue
        state = conv_states[slot, :, :state_length]  # [channels, state_length]
        earlier = state if has_initial_state[row] else torch.zeros_like(state)
        inputs = torch.cat([earlier, x[start:end].T], dim=1)
        outputs[start:end] = F.conv1d(inputs.float(), weight[:, None].float(), groups=len(weight)).T
        state.copy_(inputs[:, -state_length:])
    return outputs


def l2_norm(x: Tensor) -> Tensor:
    return x * (x.square().sum(-1, keepdim=True) + L2_NORM_EPS).rsqrt()


FUNCTIONS = {"aten::_conv_depthwise2d": depthwise_convolution}
