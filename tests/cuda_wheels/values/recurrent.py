"""Values for the precompiled kernels of layers with a state, such as gated delta networks."""

from torch import Tensor
from torch.nn import functional as F


def depthwise_convolution(
    x: Tensor, weight: Tensor, _kernel_size, bias: Tensor | None, stride, padding, dilation
) -> Tensor:
    """Transformers convolves along the tokens with this unless causal-conv1d is installed."""
    return F.conv2d(x, weight, bias, stride, padding, dilation, groups=x.shape[1])


FUNCTIONS = {"aten::_conv_depthwise2d": depthwise_convolution}
