"""Methods that let the workers of a `vllm serve` process load weights from a trainer.

The server needs `--worker-extension-cls rlzoo.engines.servers.vllm_worker.SyncWorker`. The trainer
calls the methods through `/collective_rpc`, which only passes JSON.
"""

import sys
from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

import torch
from safetensors import safe_open
from torch import nn

from rlzoo.engines.vllm.base import turn_off_usage_stats
from rlzoo.engines.vllm.errors import describe_cause
from rlzoo.engines.vllm.kernels import prefer_precompiled_attention
from rlzoo.engines.vllm.model import register_loader, reload_weights
from rlzoo.engines.vllm.options import describe_speculation

# These calls run on import, since a vLLM worker imports this module before it reports usage
# statistics or builds its model. By then, the statistics must be off and the model loader must be
# registered.
turn_off_usage_stats()
if "vllm" in sys.modules:
    register_loader()
    prefer_precompiled_attention()

# Through these methods of vLLM's worker, any client can replace or discard the weights.
CHANGING_WEIGHTS = ("reload_weights", "start_weight_update", "update_weights", "sleep")


class SyncWorker:
    """A mixin that adds rlzoo's weight sync methods to vLLM's worker class."""

    # vLLM's worker class provides the next four attributes.
    reload_weights: Callable[..., None]
    get_model: Callable[[], nn.Module]
    model_config: Any
    vllm_config: Any
    rlzoo_version = -1  # the policy version of the weights; -1 before the first load
    rlzoo_weights_id = ""  # the random id of the weight sync that sent the current weights
    # An upper bound on the largest float32 parameter's size, in elements and before tensor-parallel
    # sharding. It is -1 until measured.
    rlzoo_largest_float32 = -1

    def rlzoo_load(self, path: str, version: int, weights_id: str = "") -> dict[str, Any]:
        """Loads the weights from a safetensors file."""
        # The id stays empty until all weights are loaded.
        self.rlzoo_weights_id = ""
        with safe_open(path, framework="pt") as file:
            try:
                unset = reload_weights(self, ((n, file.get_tensor(n)) for n in file.keys()))
            except Exception as error:
                # The trainer receives only the exception's message, which may be empty. So the
                # error is raised again with a description of its cause.
                raise RuntimeError(describe_cause(error)) from error
        return self.rlzoo_identify(version, weights_id) | {"unset": unset}

    def rlzoo_identify(self, version: int, weights_id: str) -> dict[str, Any]:
        """Stores the version and id of the loaded weights.

        A trainer uses the id to check that the server still has the weights that it sent.
        """
        self.rlzoo_version = version
        self.rlzoo_weights_id = weights_id
        for name in CHANGING_WEIGHTS - vars(self).keys():
            method = getattr(self, name)
            setattr(self, name, update_wrapper(partial(self.rlzoo_unlabel, method), method))
        return self.rlzoo_describe()

    def rlzoo_unlabel(self, change: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Clears `rlzoo_weights_id`, then calls `change`, a method that modifies the weights."""
        self.rlzoo_weights_id = ""
        return change(*args, **kwargs)

    def rlzoo_describe(self) -> dict[str, Any]:
        """Returns the model's properties that the trainer checks before it uses this server."""
        config = self.model_config
        text = self.model_config.hf_text_config
        if self.rlzoo_largest_float32 < 0:
            sizes = (x.numel() for x in self.get_model().parameters() if x.dtype == torch.float32)
            num_shards = self.vllm_config.parallel_config.tensor_parallel_size
            self.rlzoo_largest_float32 = num_shards * max(sizes, default=0)
        return {
            "version": self.rlzoo_version,
            "weights_id": self.rlzoo_weights_id,
            "architectures": list(config.hf_config.architectures or []),
            "hidden_size": text.hidden_size,
            "num_hidden_layers": text.num_hidden_layers,
            "vocab_size": text.vocab_size,
            "max_model_len": config.max_model_len,
            "logprobs_mode": str(config.logprobs_mode),
            "reads_images": not config.skip_tokenizer_init and bool(config.multimodal_config),
            "dtype": str(config.dtype).removeprefix("torch."),
            "head_dtype": str(config.head_dtype).removeprefix("torch."),
            "kv_cache_dtype": self.vllm_config.cache_config.cache_dtype,
            "largest_float32": self.rlzoo_largest_float32,
            "speculative": describe_speculation(self.vllm_config),
        }
