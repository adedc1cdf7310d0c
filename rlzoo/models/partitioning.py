"""Loads a model under ZeRO-3 if transformers has to convert its weights.

transformers fills the shards of ZeRO-3 from the model's files, which the ranks share. But every
rank would first stack the experts of all layers in its own memory, and quantized files cannot be
read that way at all. So such a model is loaded whole, once on each machine, and then partitioned.
"""

import os
from collections.abc import Callable

import torch
from torch import nn
from transformers import PreTrainedModel
from transformers.core_model_loading import WeightConverter
from transformers.integrations.deepspeed import deepspeed_config

from rlzoo.models.gather import move_buffers, without_partitioning
from rlzoo.models.malloc import return_freed_memory
from rlzoo.models.shared_loading import load_once

# Maps the sections of DeepSpeed's config that turn on half precision to the dtype of the shards.
HALF_PRECISIONS = {"bf16": torch.bfloat16, "fp16": torch.float16}


def has_converted_weights(model: PreTrainedModel) -> bool:
    """Returns whether transformers has done more than rename a model's weights to load them."""
    return any(isinstance(x, WeightConverter) for x in model._weight_conversions)


def load_partitioned(read: Callable[..., PreTrainedModel]) -> PreTrainedModel:
    """Returns the model of `read(dtype=...)`, in the shards and the dtype of ZeRO-3.

    All ranks must call it, in the context in which transformers loads for ZeRO-3.
    """
    import deepspeed

    config = deepspeed_config()  # type: ignore[no-untyped-call, unused-ignore]
    enabled = (x for key, x in HALF_PRECISIONS.items() if config.get(key, {}).get("enabled"))
    dtype = next(enabled, torch.float32)
    with without_partitioning():
        model = load_once(lambda: read(dtype=dtype))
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
