"""The command and the environment of a vLLM server, for `engine.servers` and `rlzoo serve`."""

import json
import os
import re
import shlex
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from rlzoo.engines.auto import missing_build_tools
from rlzoo.engines.servers.vllm_main import API_SERVER
from rlzoo.engines.vllm.arguments import check_tensor_parallel, policy_arguments, vllm_arguments
from rlzoo.engines.vllm.base import VLLMBase
from rlzoo.engines.vllm.cache import EPISODE_WATERMARK
from rlzoo.engines.vllm.kernels import kernel_variables, with_kernel_defaults
from rlzoo.engines.vllm.options import check_options, underscored, without_none
from rlzoo.errors import UserError
from rlzoo.logs.machine import USER_SETS_THREADS
from rlzoo.utils.loopback import interface_variables
from rlzoo.utils.network import LOCALHOST, is_loopback
from rlzoo.utils.server_split import SERVER_SHARE, ServerSplit

# Users cannot set these vLLM options in `engine.options`. The options that `serve_command` sets are
# reserved too, except for `scheduling_policy`.
RESERVED_OPTIONS = (
    *("dtype", "tensor_parallel_size", "trust_remote_code", "weight_transfer_config"),
    *("api_key", "uds", "config"),
)
# Matches the environment variables that a vLLM server must not inherit. Those of a distributed
# launcher would make the server join the trainer's process group. VLLM_PORT would give all servers
# the same port, and the other VLLM_* ones are left over from a vLLM engine in this process.
NOT_INHERITED = re.compile(
    r"((LOCAL|NODE|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)"
    r"|(TORCHELASTIC|SLURM|OMPI|PMIX?)_.*"
    r"|VLLM_PORT|VLLM_CONFIGURE_LOGGING|VLLM_ENABLE_V1_MULTIPROCESSING"
)


def serve_command(
    path: str,
    port: int,
    max_model_len: int,
    *options: str,
    images: bool = False,
    host: str = LOCALHOST,
) -> list[str]:
    """Returns the command to start a vLLM server. The server needs VLLM_SERVER_DEV_MODE=1.

    Args:
        images: whether prompts may have images. If so, vLLM must load its tokenizer and the vision
            tower.
        host: the address to listen on. Requests from other machines need VLLM_API_KEY.
    """
    return [
        sys.executable,
        "-m",
        API_SERVER,
        *as_flags(policy_arguments(path, max_model_len, images)),
        "--host",
        host,
        "--port",
        str(port),
        "--enable-scale-out" if images else "--tokens-only",
        "--worker-extension-cls",
        "rlzoo.engines.servers.vllm_worker.SyncWorker",
        "--middleware",
        "rlzoo.engines.servers.guard.RequireKey",
        *options,
    ]


@dataclass
class ServerSettings:
    """The settings, apart from the model, with which rlzoo starts vLLM servers."""

    split: ServerSplit
    dtype: str
    max_num_seqs: int
    uses_nccl: bool
    options: Mapping[str, Any]  # the user's `engine.options`
    has_episodes: bool = False
    # The number of trainer processes. Servers that run on the CPU share its cores with them.
    num_trainers: int = 0

    def check(self, model: VLLMBase) -> None:
        """Raises a UserError for settings with which no server of this model would work."""
        check_tensor_parallel(model.config, self.split.tensor_parallel)
        if self.uses_nccl and not torch.cuda.is_available():
            raise UserError("engine.transfer=nccl needs GPUs. Set engine.transfer=folder.")
        if torch.cuda.is_available() and (missing := missing_build_tools()) is not None:
            raise UserError(f"A vLLM server cannot start here: {missing}")
        words = serve_command(model.path, 0, 0) + serve_command(model.path, 0, 0, images=True)
        fixed = [underscored(word[2:]) for word in words if word.startswith("--")]
        check_options(self.options, [*fixed, *RESERVED_OPTIONS], torch.cuda.is_available())

    def command(self, model: VLLMBase, host: str, port: int) -> list[str]:
        arguments = without_none(self._arguments(model)) | without_none(self.options)
        if torch.cuda.is_available():
            arguments = with_kernel_defaults(arguments)
        flags = as_flags(arguments)
        return serve_command(
            model.path, port, model.max_model_len, *flags, images=model.reads_images, host=host
        )

    def _arguments(self, model: VLLMBase) -> dict[str, Any]:
        """Returns the vLLM arguments that `serve_command` does not set.

        A value of None leaves the argument at vLLM's default.
        """
        cuda = torch.cuda.is_available()
        arguments = vllm_arguments(
            model,
            cuda=cuda,
            dtype=self.dtype,
            tensor_parallel=self.split.tensor_parallel,
            max_num_seqs=self.max_num_seqs,
            gpu_memory_share=SERVER_SHARE,
            enforce_eager=not cuda,
        )
        for name in policy_arguments(model.path, model.max_model_len, model.reads_images):
            del arguments[name]
        return arguments | {
            "watermark": EPISODE_WATERMARK if self.has_episodes else None,
            "weight_transfer_config": {"backend": "nccl"} if self.uses_nccl else None,
            # The access log would have a line for each response.
            "disable_uvicorn_access_log": True,
        }

    def variables(self, gpus: Sequence[str], host: str = LOCALHOST) -> dict[str, str]:
        """Returns the environment variables for a server on these GPUs, except the API key.

        Args:
            host: the address at which the server listens for requests.
        """
        variables = {
            "VLLM_SERVER_DEV_MODE": "1",
            "VLLM_NO_USAGE_STATS": os.environ.get("VLLM_NO_USAGE_STATS") or "1",
            # The server's own processes connect to each other at this address.
            "VLLM_HOST_IP": LOCALHOST,
            **interface_variables(remote_nccl=self.uses_nccl and not is_loopback(host)),
        }
        if gpus:
            return variables | kernel_variables() | {"CUDA_VISIBLE_DEVICES": ",".join(gpus)}
        num_processes = self.split.num_gpus + self.num_trainers
        return variables | {
            "OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // num_processes)),
            # With thread binding, all servers would be pinned to the same cores.
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",
            # A single worker does not need a process of its own.
            "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
            # On a CPU, compiling would take more time than it saves.
            "TORCHDYNAMO_DISABLE": "1",
        }


def as_flags(arguments: Mapping[str, Any]) -> Iterator[str]:
    """Converts vLLM arguments to command-line flags."""
    for name, value in arguments.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            yield f"--{flag}" if value else f"--no-{flag}"
            continue
        yield f"--{flag}"
        for item in value if isinstance(value, list) else [value]:
            yield item if isinstance(item, str) else json.dumps(item)


def inherited_variables() -> dict[str, str]:
    """Returns the environment variables that a server inherits from this process.

    They are adjusted so that the server imports the same rlzoo as this process.
    """
    variables = {name: x for name, x in os.environ.items() if not NOT_INHERITED.fullmatch(name)}
    if not USER_SETS_THREADS:
        variables.pop("OMP_NUM_THREADS", None)
    # Keeps the user's files in the working directory from shadowing vLLM's modules.
    variables["PYTHONSAFEPATH"] = "1"
    root = str(Path(__file__).parents[3])
    if root != sysconfig.get_path("purelib"):
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [root, variables.get("PYTHONPATH")]))
    return variables


def rlzoo_serve_command(model: VLLMBase) -> str:
    """Returns the `rlzoo serve` command with which a user can start servers for this model."""
    settings = [
        f"model={model.path}",
        f"max_prompt_tokens={model.max_prompt_tokens}",
        f"max_response_tokens={model.max_model_len - model.max_prompt_tokens}",
    ]
    if model.reads_images:
        settings.append("model.images=true")
    if model.trust_remote_code:
        settings.append("model.trust_remote_code=true")
    return f"rlzoo serve {shlex.join(settings)}"
