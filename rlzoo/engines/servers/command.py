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

from rlzoo.engines.servers.vllm_main import API_SERVER
from rlzoo.engines.vllm.arguments import check_tensor_parallel, policy_arguments, vllm_arguments
from rlzoo.engines.vllm.base import VLLMBase
from rlzoo.engines.vllm.cache import EPISODE_WATERMARK
from rlzoo.engines.vllm.options import check_options, underscored, without_none
from rlzoo.errors import UserError
from rlzoo.utils.server_split import SERVER_SHARE, ServerSplit

LOCALHOST = "127.0.0.1"
LOOPBACK = ("localhost", LOCALHOST, "::1")
RESERVED_OPTIONS = (  # besides those of `serve_command`
    *("dtype", "tensor_parallel_size", "trust_remote_code", "weight_transfer_config"),
    *("api_key", "uds", "config"),
)
# With a launcher's variables, a server would join the trainer's ranks. Those of vLLM would give all
# servers one port, or are left by an engine in this process.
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
    """The command that starts a replica; it needs VLLM_SERVER_DEV_MODE=1.

    Args:
        images: whether prompts may have images, for which vLLM needs its tokenizer and the tower.
        host: to listen on. Requests from other machines need VLLM_API_KEY.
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
    """What rlzoo starts servers with, besides their model."""

    split: ServerSplit
    dtype: str
    max_num_seqs: int
    uses_nccl: bool
    options: Mapping[str, Any]  # the user's
    has_episodes: bool = False
    num_trainers: int = 0  # processes with which servers on a CPU share its cores

    def check(self, model: VLLMBase) -> None:
        """Raises a UserError for settings with which no server of this model would work."""
        check_tensor_parallel(model.config, self.split.tensor_parallel)
        if self.uses_nccl and not torch.cuda.is_available():
            raise UserError("engine.transfer=nccl needs GPUs. Set engine.transfer=folder.")
        words = serve_command(model.path, 0, 0) + serve_command(model.path, 0, 0, images=True)
        fixed = [underscored(word[2:]) for word in words if word.startswith("--")]
        check_options(self.options, [*fixed, *RESERVED_OPTIONS], torch.cuda.is_available())

    def command(self, model: VLLMBase, host: str, port: int) -> list[str]:
        flags = as_flags(without_none(self._arguments(model)) | without_none(self.options))
        return serve_command(
            model.path, port, model.max_model_len, *flags, images=model.reads_images, host=host
        )

    def _arguments(self, model: VLLMBase) -> dict[str, Any]:
        """Those that `serve_command` lacks. None leaves an argument to vLLM."""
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
            "disable_uvicorn_access_log": True,  # a line for each response
        }

    def variables(self, gpus: Sequence[str]) -> dict[str, str]:
        """What a server with these GPUs needs in its environment, except the key."""
        variables = {
            "VLLM_SERVER_DEV_MODE": "1",
            "VLLM_NO_USAGE_STATS": os.environ.get("VLLM_NO_USAGE_STATS") or "1",
            "VLLM_HOST_IP": LOCALHOST,  # where its own processes meet
        }
        if gpus:
            return variables | {"CUDA_VISIBLE_DEVICES": ",".join(gpus)}
        num_processes = self.split.num_gpus + self.num_trainers
        return variables | {
            "OMP_NUM_THREADS": str(max(1, torch.get_num_threads() // num_processes)),
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",  # or all servers would take the same cores
            "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # a single worker needs no process of its own
            "TORCHDYNAMO_DISABLE": "1",  # compiling would take longer than it saves
        }


def as_flags(arguments: Mapping[str, Any]) -> Iterator[str]:
    """Arguments of vLLM as its command line takes them."""
    for name, value in arguments.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            yield f"--{flag}" if value else f"--no-{flag}"
            continue
        yield f"--{flag}"
        for item in value if isinstance(value, list) else [value]:
            yield item if isinstance(item, str) else json.dumps(item)


def inherited_variables() -> dict[str, str]:
    """This process's environment for a server, which must import the same rlzoo."""
    variables = {name: x for name, x in os.environ.items() if not NOT_INHERITED.fullmatch(name)}
    variables["PYTHONSAFEPATH"] = "1"  # the user's files must not replace modules of vLLM
    root = str(Path(__file__).parents[3])
    if root != sysconfig.get_path("purelib"):
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [root, variables.get("PYTHONPATH")]))
    return variables


def rlzoo_serve_command(model: VLLMBase) -> str:
    """What a user types to start servers for a model."""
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
