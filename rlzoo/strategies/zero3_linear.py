"""Keeps ZeRO-3's version of `torch.nn.functional.linear` in place only while a Trainer needs it.

With PyTorch's version, autograd would keep every gathered weight in memory until the backward pass.
But ZeRO-3's version rounds differently, so it would change the results of the program's later runs.
DeepSpeed installs it when it first shards a model, and never removes it.
"""

from torch.nn import functional


def replace_linear() -> None:
    """Installs ZeRO-3's version again, for a model that an earlier Trainer call has sharded."""
    from deepspeed.runtime.zero import Init
    from deepspeed.runtime.zero.linear import zero3_linear_wrap

    if functional.linear is getattr(Init, "linear_bk", None):
        functional.linear = zero3_linear_wrap


def restore_linear() -> None:
    from deepspeed.runtime.zero import Init
    from deepspeed.runtime.zero.linear import zero3_linear_wrap

    if functional.linear is zero3_linear_wrap:
        functional.linear = Init.linear_bk
