"""Loads a model under ZeRO-3: whole and once on each machine, and then into the ranks' shards.

transformers' own loader for ZeRO-3 would stack the experts of all layers in each rank's memory. It
also checks no shapes, and cannot read quantized files.
"""

import os
from collections.abc import Callable

import torch
from torch import nn
from transformers import PreTrainedModel
from transformers.integrations.deepspeed import deepspeed_config

from rlzoo.models.dequantization import set_config_dtype
from rlzoo.models.gather import move_buffers, without_partitioning
from rlzoo.models.malloc import return_freed_memory
from rlzoo.models.shared_loading import load_once

# Maps the sections of DeepSpeed's config that turn on half precision to the dtype of the shards.
HALF_PRECISIONS = {"bf16": torch.bfloat16, "fp16": torch.float16}


def load_partitioned(
    read: Callable[..., PreTrainedModel], config_dtype: torch.dtype | str
) -> PreTrainedModel:
    """Returns the model of `read(dtype=...)`, in the shards and the dtype of ZeRO-3.

    All ranks must call it, in the context in which transformers loads for ZeRO-3.

    Args:
        config_dtype: the dtype that the run has asked for, which the model's config records.
    """
    import deepspeed

    config = deepspeed_config()  # type: ignore[no-untyped-call, unused-ignore]
    enabled = (x for key, x in HALF_PRECISIONS.items() if config.get(key, {}).get("enabled"))
    dtype = next(enabled, torch.float32)
    with without_partitioning():
        model = load_once(lambda: read(dtype=dtype))
    if isinstance(config_dtype, torch.dtype):
        set_config_dtype(model, config_dtype)
    device = torch.device(deepspeed.get_accelerator().device_name(os.environ["LOCAL_RANK"]))
    move_buffers(model, device)
    partition = None
    for parameter in model.parameters():
        # DeepSpeed broadcasts into the weight. A shared file would keep the changed pages of each
        # rank, so the weight is copied first.
        parameter.data = parameter.data.to(device, dtype, copy=True)
        if partition is None:
            deepspeed.zero.Init(module=nn.ParameterList([parameter]), config_dict_or_path=config)
            partition = vars(parameter)["convert_to_zero_parameters"]
        else:
            partition([parameter])
        # On a CPU, the shards would keep malloc from returning the whole weights between them.
        return_freed_memory()
    return model
