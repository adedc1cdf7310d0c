"""What runs import, for the server of forked.py to have behind it."""

import functools
import gc
import logging

import deepspeed.runtime.zero.muon.muon_optimizer  # noqa: F401  # which imports torch's compiler
import deepspeed.utils.nvtx
import matplotlib.pyplot  # noqa: F401
import pandas  # noqa: F401
import peft  # noqa: F401
import pyarrow.dataset
import pyarrow.parquet  # noqa: F401
import setuptools  # noqa: F401  # which DeepSpeed imports at its start
import torch.utils.tensorboard
import transformers.trainer_utils  # noqa: F401
from lightning.fabric.utilities import registry
from transformers.models.qwen2 import modeling_qwen2, tokenization_qwen2  # noqa: F401

import rlzoo.algos
import rlzoo.datamodule
import rlzoo.engines.transformers.engine
import rlzoo.launch.training
import rlzoo.loop.step
import rlzoo.rewards.math.verifier
import rlzoo.samplers
import rlzoo.strategies  # noqa: F401

torch.set_num_threads(1)
deepspeed.utils.nvtx.enable_nvtx = False  # marks for a GPU's profiler, around every call of ZeRO
# Every Trainer looks for callbacks in the metadata of all installed packages.
registry.entry_points = functools.cache(registry.entry_points)
# Before each phase of each test, pytest gives its handlers to every logger that does not propagate.
# PyTorch has dozens of such loggers. They still print after they are removed from the registry.
for name in list(logging.root.manager.loggerDict):
    if name.startswith("torch."):
        del logging.root.manager.loggerDict[name]
gc.set_threshold(20_000)  # new objects until a collection; configurations have thousands
gc.freeze()  # DeepSpeed collects garbage at every start, which would look at all of this
