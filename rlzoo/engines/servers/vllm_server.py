"""`engine=vllm_server`: generates responses with vLLM servers.

The run starts its own servers (local.py), or connects to external ones.

Each response is one HTTP request with its own seed, and goes to the next free server, or replica
(streams.py). If a replica fails, the others take over its requests (http.py). A response is
accepted only if its replica still has the weights of this run's last sync afterwards
(confirmation.py).

Weights go through a private file in a folder that trainer and servers share (weight_file.py), or
from GPU to GPU by NCCL (weight_transfer.py).

If `generate` is interrupted, it stops the running responses by closing their connections. vLLM
aborts them a moment later, and the next weight sync waits until it has.
"""

import asyncio
import itertools
import logging
import secrets
import shutil
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import aiohttp
import torch
from packaging.specifiers import SpecifierSet
from pydantic import StringConstraints
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.declarations import Effect
from rlzoo.engines.base import (
    EngineSetup,
    FollowUps,
    OnResponse,
    Request,
    SamplingParams,
    ServerError,
    is_interrupted,
    is_interruptible,
    longest_first,
    stop_strings_of,
)
from rlzoo.engines.servers.command import ServerSettings, rlzoo_serve_command
from rlzoo.engines.servers.confirmation import LOST_WEIGHTS, Confirmations
from rlzoo.engines.servers.http import (
    RESUME,
    Receive,
    ReplicaError,
    Replicas,
    read_key,
)
from rlzoo.engines.servers.local import LocalServers
from rlzoo.engines.servers.private_folder import remove_abandoned
from rlzoo.engines.servers.streams import PostedResponse, restore_nans, sampling_fields
from rlzoo.engines.servers.weight_file import WeightFile
from rlzoo.engines.servers.weight_transfer import Replica, send_by_nccl
from rlzoo.engines.vllm.base import (
    VLLM_VERSIONS,
    VLLMBase,
    import_vllm,
    isolated,
    read_prompt_logprobs,
    resolve_dtype,
)
from rlzoo.engines.vllm.options import (
    check_server_speculation,
    normalize_options,
    speculative_method,
)
from rlzoo.errors import UserError
from rlzoo.models.images import reads_images
from rlzoo.types.images import vision
from rlzoo.utils.introspection import checked
from rlzoo.utils.network import has_remote_host
from rlzoo.utils.plain_values import plain_value
from rlzoo.utils.ranks import all_gather, sharing_errors, world
from rlzoo.utils.server_split import ServerSplit, check_one_machine, check_server_choice
from rlzoo.utils.values import AtLeast1, Hint, PathText, Positive, Text

log = logging.getLogger(__name__)

# During an interruptible `generate`, the engine checks at this interval that the servers still have
# this run's weights.
CHECK_SECONDS = 5.0
# A replica has this long to abort the requests whose connections were closed.
ABORT_SECONDS = 60.0
# The time between two checks of whether a replica has aborted its requests.
IDLE_SECONDS = 0.02
Addresses = Annotated[
    Sequence[Annotated[str, StringConstraints(min_length=1)]],
    Hint("Such as [http://localhost:8000]"),
]


@checked
class VLLMServerEngine(VLLMBase):
    """An engine that generates responses with one or more vLLM servers (replicas).

    Args: see conf/engine/vllm_server.yaml.
    """

    runs_in_own_process = True
    # The method of speculative decoding, if any replica uses one.
    speculative_method: str | None = None
    kv_cache_dtype = "auto"  # the dtype of the KV cache, if any replica sets one
    dtype_advice = "start the servers with engine.dtype=bfloat16 or float32"

    def __init__(
        self,
        *model: Any,
        addresses: Annotated[Addresses, Effect.NOTHING] = (),
        servers: Annotated[AtLeast1 | None, Effect.NOTHING] = None,
        tensor_parallel: AtLeast1 | None = None,
        dtype: Annotated[
            Literal["auto", "float32", "bfloat16", "float16"] | None, Effect.TRAINING
        ] = None,
        options: Annotated[dict[str, Any] | None, Effect.TRAINING] = None,
        transfer: Annotated[Literal["auto", "folder", "nccl"], Effect.NOTHING] = "auto",
        folder: Annotated[PathText, Effect.NOTHING] = "/dev/shm",
        concurrency: Annotated[AtLeast1, Effect.NOTHING] = 512,
        timeout: Annotated[Positive, Effect.NOTHING] = 600.0,
        api_key_variable: Annotated[Text, Effect.NOTHING] = "VLLM_API_KEY",
        **shared: Any,
    ) -> None:
        how_to_start = {"tensor_parallel": tensor_parallel, "dtype": dtype, "options": options}
        check_server_choice({"addresses": addresses, "servers": servers, **how_to_start})
        if transfer != "nccl" and not Path(folder).is_dir():
            raise UserError(
                f"engine.folder={folder} is not a folder on this machine. Choose a folder that both"
                " the trainer and the servers can access."
            )
        super().__init__(*model, **shared)
        key = read_key(api_key_variable)
        command = rlzoo_serve_command(self)
        self.replicas = Replicas(addresses, timeout, key, command, key_variable=api_key_variable)
        self.has_remote_servers = has_remote_host(addresses)
        # The path is made absolute, since a server may have a different working directory.
        self.folder = Path(folder).absolute()
        self.weight_file = WeightFile(self.folder)
        self.concurrency = concurrency
        self.dtype = "float32"  # A placeholder until the servers' dtype is known.
        # How weights are sent to the servers. "auto" is resolved once the servers have answered.
        self.transfer: str = transfer
        # The model and settings that each replica reported when it was checked, by address.
        self.descriptions: dict[str, dict[str, Any]] = {}
        # The random id of the last weight sync. The replicas store it too.
        self.weights_id = ""
        self._has_aborted = False  # whether `generate` was interrupted since the last weight sync
        self.own_settings: ServerSettings | None = None
        # The servers that the run has started itself. It is set only on rank 0, while they run.
        self.local: LocalServers | None = None
        self.trainer_gpus: Sequence[int] = ()
        if servers is not None:
            self.dtype = resolve_dtype(dtype or "auto")
            self.own_settings = ServerSettings(
                ServerSplit(servers, tensor_parallel or 1),
                self.dtype,
                max_num_seqs=concurrency,
                uses_nccl=transfer == "nccl",
                options=normalize_options(plain_value(options or {})),
            )
            self.own_settings.check(self)
            self.speculative_method = speculative_method(self.own_settings.options)

    # --- start and end ------------------------------------------------------------------------

    def expect(self, images: bool, episodes: bool) -> None:
        """Records whether prompts will have images, and whether episodes have several turns."""
        if images and not self.reads_images:
            self._describe_model(images=True)
        if self.own_settings is None:
            self.replicas.start_command = rlzoo_serve_command(self)
        else:
            self.own_settings.has_episodes |= episodes

    def reserve_context(self, tokens: int) -> None:
        """Increases `max_model_len`, if needed, so that a sequence of `tokens` tokens fits.

        The run's own servers are started with this length, and external servers must allow at least
        this length.
        """
        if tokens <= self.max_model_len:
            return
        # The next `wake` restarts the run's own servers, or checks external ones again.
        self.close()
        self.max_model_len = tokens
        self.expect(images=False, episodes=False)

    def use_float32_head(self, enabled: bool) -> None:
        """Sets whether the servers' output head should return float32 logits.

        The run's own servers are started that way, and external servers are checked for it.
        """
        if enabled != bool(self.has_float32_head) and self.dtype != "float32":
            # The next `wake` restarts the run's own servers, or checks external ones again.
            self.close()
        self.has_float32_head = enabled

    def start_early(self, setup: EngineSetup) -> None:
        """Starts the run's own servers while the trainer loads. All ranks must call it."""
        self.expect(setup.has_images, setup.has_episodes)
        if self.own_settings is not None:
            check_one_machine(self.own_settings.split, setup.num_nodes)
            self.own_settings.num_trainers = world()[1]
            self.trainer_gpus = setup.trainer_gpus
            self._start_own_servers()

    def follow(self, policy: PreTrainedModel) -> None:
        if reads_images(policy) and not self.reads_images:
            # The policy takes images, but any servers that this run has started are text-only, so
            # they must restart.
            self.close()
            self.expect(images=True, episodes=False)

    def _start_own_servers(self) -> None:
        """Starts the run's own servers on rank 0, unless they are already running.

        All ranks must call it, and they all receive the servers' addresses and key.
        """
        if self.own_settings is None or self.replicas.addresses:
            return
        key = secrets.token_urlsafe(32)
        gpus = self.own_settings.split.assign_gpus(self.trainer_gpus)
        with sharing_errors():
            if world()[0] == 0:
                if not self.own_settings.uses_nccl:
                    self._check_room_for_weights()
                self.local = LocalServers(self, self.own_settings, gpus, key)
                for server, own in zip(self.local.servers, gpus, strict=True):
                    device = f"GPU {','.join(own)}" if own else "the CPU"
                    log.info(f"Starting a vLLM server on {device}. Its log is {server.log_file}.")
        addresses, key = all_gather((self.local and self.local.addresses, key))[0]
        self.replicas = Replicas(addresses, self.replicas.timeout, key, start_command=None)
        if self.local is not None:
            self.replicas.why_ended = self.local.why_ended

    def _check_room_for_weights(self) -> None:
        """Raises a UserError if `engine.folder` has too little space for a copy of the weights."""
        num_weights = sum(shape.numel() for shape in self.shapes.values())
        needed = num_weights * getattr(torch, self.dtype).itemsize
        remove_abandoned(self.folder)
        usage = shutil.disk_usage(self.folder)
        # Some network file systems report a total size of 0. They are not checked.
        if usage.total and usage.free < needed:
            raise UserError(
                f"engine.folder={self.folder} has {usage.free / 1e6:,.0f} MB free, but a weight"
                f" sync writes {needed / 1e6:,.0f} MB. Choose another folder. In Docker, use"
                " --shm-size to enlarge /dev/shm."
            )

    def close(self) -> None:
        """Removes the weight file, and stops the run's own servers. `wake` starts new ones."""
        self.weight_file.discard()
        self.descriptions = {}
        if self.own_settings is None:
            return
        self.version = -1
        # Marks all replicas as dead, so that requests that are still running fail without a
        # warning.
        self.replicas.alive = []
        self.replicas = Replicas((), self.replicas.timeout, None, start_command=None)
        if self.local is not None:
            self.local.stop()
            self.local = None

    def wake(self) -> None:
        """On the first call, waits for the servers and checks that they serve this model.

        All ranks must call it.
        """
        if self.descriptions:
            return
        self._start_own_servers()
        with sharing_errors():
            if world()[0] == 0:
                self._wait_for_start()
        self.replicas.errors = all_gather(self.replicas.errors)[0]
        self.replicas.find_alive()
        self._check_replicas()
        self.dtype = next(iter(self.descriptions.values()))["dtype"]

    def _wait_for_start(self) -> None:
        """Waits for the servers to start.

        All of the run's own servers must start. Among external servers, one is enough.
        """
        replicas = self.replicas
        if self.local is not None:
            self.local.wait_for_start(replicas)
            return
        if not (starting := replicas.starting(replicas.addresses)):
            return
        limit = f"engine.timeout={replicas.timeout:g} seconds"
        log.warning(
            f"Waiting up to {limit} for {', '.join(starting)}. If no server is starting there,"
            f" start one with: {replicas.start_command}"
        )
        replicas.find_alive()
        for address in replicas.wait_for_start():
            replicas.remove(address, ReplicaError(f"no response within {limit}"))

    def _check_replicas(self) -> None:
        """Raises a UserError if a replica does not fit this run; resolves `transfer="auto"`."""
        descriptions = self.replicas.call_all(self._describe)
        for address, description in descriptions.items():
            self._check_replica(address, description)
        for address in filter(self._is_open, descriptions):
            log.warning(
                f"{address} accepts requests without an API key, so anyone who can reach its port"
                " can load weights into it. Set VLLM_API_KEY to the same secret for servers and"
                " trainer."
            )
        if self.transfer == "auto":
            replicas = self.replicas.call_all(self._describe_transfer).values()
            has_nccl = torch.cuda.is_available() and all(r.backend == "nccl" for r in replicas)
            self.transfer = "nccl" if has_nccl else "folder"
            log.info("engine.transfer=auto selects %s", self.transfer)
        if self.transfer == "nccl":
            self._check_same_version(descriptions)
        self.descriptions |= descriptions

    def _check_same_version(self, descriptions: dict[str, dict[str, Any]]) -> None:
        """Raises a UserError unless the trainer and the replicas have the same vLLM version.

        Both ends of an NCCL transfer run vLLM's code, whose messages change between versions.
        """
        with isolated(self.log_file):
            own = import_vllm(self.log_file).__version__.partition("+")[0]
        for address, description in descriptions.items():
            if description["vllm"] != own:
                raise UserError(
                    f"engine.transfer=nccl: {address} has vLLM {description['vllm']}, but the"
                    f" trainer has {own}. Install the same version, or set engine.transfer=folder."
                )

    async def _describe(self, session: Any, address: str) -> dict[str, Any]:
        version = await self.replicas.request(session, f"{address}/version")
        description: dict[str, Any] = (await self._call_workers(session, address, "describe"))[0]
        return description | {"vllm": version["version"].partition("+")[0]}

    async def _call_workers(
        self, session: Any, address: str, method: str, *arguments: Any
    ) -> list[dict[str, Any]]:
        """Calls a method of `SyncWorker` on all workers of a replica; returns their results."""
        body = {"method": f"rlzoo_{method}", "args": list(arguments)}
        answer = await self.replicas.request(session, f"{address}/collective_rpc", body)
        return list(answer["results"])

    async def _has_weights(self, session: Any, address: str) -> bool:
        """Returns whether a replica still has the weights of the last sync.

        It may have lost them in a restart.
        """
        workers = await self._call_workers(session, address, "describe")
        return all(worker["weights_id"] == self.weights_id for worker in workers)

    def _is_open(self, address: str) -> bool:
        """Returns whether a replica accepts requests from other machines without a key."""
        if self.replicas.key is None:
            return has_remote_host([address])
        return replace(self.replicas, key=None).statuses([address])[address] == 200

    def _check_replica(self, address: str, description: dict[str, Any]) -> None:
        """Raises a UserError if a server's model, version or options do not fit this run."""
        # For a model that also takes images, this is the config of its language model.
        text = self.config.get_text_config()
        names = ("hidden_size", "num_hidden_layers", "vocab_size")
        expected = {name: getattr(text, name, None) for name in names}
        expected["architectures"] = self.architectures
        expected["logprobs_mode"] = "processed_logprobs"
        if self.reads_images:
            expected["reads_images"] = True
        different = [
            f"{name} is {description.get(name)}, not {value}"
            for name, value in expected.items()
            if description.get(name) != value
        ]
        if not SpecifierSet(VLLM_VERSIONS).contains(description["vllm"], prereleases=True):
            different.append(f"vllm is {description['vllm']}, not {VLLM_VERSIONS}")
        if description["max_model_len"] < self.max_model_len:
            different.append(f"max_model_len is below {self.max_model_len}")
        if different:
            command = self.replicas.start_command
            fix = f"Start it with: {command}" if command else "Set engine=transformers."
            raise UserError(
                f"{address} is incompatible with this run: {'; '.join(different)}. {fix}"
            )
        if speculation := description.get("speculative"):
            check_server_speculation(address, speculation)
            self.speculative_method = speculation["method"]
        if description.get("kv_cache_dtype", "auto") != "auto":
            self.kv_cache_dtype = description["kv_cache_dtype"]
        self._warn_of_other_head(address, description)

    def _warn_of_other_head(self, address: str, description: dict[str, Any]) -> None:
        """Warns if a half-precision server and the trainer use different dtypes for logits."""
        actual = description["head_dtype"]
        expected = "float32" if self.has_float32_head else description["dtype"]
        if self.has_float32_head is not None and actual != expected and world()[0] == 0:
            setting = "float32" if self.has_float32_head else "model"
            self.warn_once(
                f"The LM head of {address} outputs logits in {actual}, but this run has"
                f" head_dtype={setting}. This slightly increases the log-prob mismatch. Restart the"
                f" server with the training run's setting: {rlzoo_serve_command(self)}"
                f" algo.head_dtype={setting}"
            )

    # --- weight syncs -------------------------------------------------------------------------

    def load_weights(self, named_tensors: Iterable[tuple[str, Tensor]], version: int) -> None:
        """Sends the weights from rank 0 to every replica, including those that recovered.

        Every rank first reads all tensors. Reading sharded tensors is a collective operation, which
        can hang if another NCCL group is used in between.

        Raises:
            ServerError: no replica accepted the weights, or a replica that started late does not
                fit this run.
            RuntimeError: the names or shapes do not match the model, or the transfer failed.
        """
        rank, _ = world()
        weights = {
            # A Parameter stays on its device, since the model holds that memory anyway. Other
            # tensors move to the CPU, to free GPU memory.
            name: t.detach() if isinstance(t, nn.Parameter) else self._to_host(name, t)
            for name, t in self.hub_weights(named_tensors)
            if rank == 0
        }
        error: Exception | None = None
        self.weights_id = secrets.token_hex(16)
        # The gather also acts as a barrier: after it, no rank is generating.
        self._has_aborted = any(all_gather(self._has_aborted))
        if rank == 0:
            self.replicas.find_alive()
            send = self._send_by_nccl if self.transfer == "nccl" else self._send_by_folder
            try:
                if self.descriptions and self.replicas.alive - self.descriptions.keys():
                    # A replica has started late and has not been checked yet.
                    self._check_replicas()
                if self._has_aborted:
                    self.replicas.call_all(self._wait_until_idle)
                send(weights, version)
            except UserError as reason:
                message = (
                    f"A weight sync to the servers failed for {self.describe()}. {RESUME} If vLLM"
                    f" cannot load these weights, set engine=transformers. The error: {reason}"
                )
                error = ServerError(message)
            except (ValueError, RuntimeError, OSError) as reason:
                message = f"{type(reason).__name__}: {reason}"
                error = RuntimeError(f"A weight sync to the servers failed: {message}")
        state = (error, self.replicas.alive, self.replicas.errors, self.weights_id)
        error, self.replicas.alive, self.replicas.errors, self.weights_id = all_gather(state)[0]
        if error is not None:
            raise error
        self.version = version
        self._has_aborted = False

    def _sent_dtype(self, weight: Tensor) -> torch.dtype:
        """Returns the dtype in which to send a weight.

        This is the servers' dtype if they would round the weight to it anyway.

        vLLM keeps some weights in float32, such as MoE routers. It names them differently than the
        trainer does, so they are recognized by their size.
        """
        servers = self.descriptions.values()
        largest_kept = max((server.get("largest_float32", 0) for server in servers), default=0)
        is_rounded = weight.dim() > 1 and weight.numel() > largest_kept
        have_one_dtype = all(server["dtype"] == self.dtype for server in servers)
        if weight.dtype == torch.float32 and is_rounded and have_one_dtype:
            return cast(torch.dtype, getattr(torch, self.dtype))
        return weight.dtype

    def _to_host(self, name: str, weight: Tensor) -> Tensor:
        return self.weight_file.to_host(name, weight, self._sent_dtype(weight))

    def _send_by_folder(self, weights: dict[str, Tensor], version: int) -> None:
        async def load(session: Any, address: str) -> None:
            arguments = ("load", str(file), version, self.weights_id)
            workers = await self._call_workers(session, address, *arguments)
            for worker in workers:
                # "unset" lists vLLM's parameters that got no weights from the trainer.
                self.warn_of_unset(worker["unset"])
            await self._clear_prefix_cache(session, address)

        on_host = {name: self._to_host(name, weight) for name, weight in weights.items()}
        num_asked = len(self.replicas.alive)
        num_retries = self.replicas.num_retries
        with self.weight_file.published(on_host) as file:
            answers = self.replicas.call_all(load)
        # After a request without an answer, its server may still be reading the file.
        if len(answers) < num_asked or self.replicas.num_retries > num_retries:
            self.weight_file.discard()

    def _send_by_nccl(self, weights: dict[str, Tensor], version: int) -> None:
        def label(weights_id: str) -> None:
            arguments = ("identify", version, weights_id)
            self.replicas.call_all(lambda s, a: self._call_workers(s, a, *arguments))

        replicas = list(self.replicas.call_all(self._describe_transfer).values())
        # Clears the id that identifies each server's weights, until all new weights have been sent.
        label("")
        dtypes = {name: self._sent_dtype(weight) for name, weight in weights.items()}
        send_by_nccl(
            weights, replicas, self.replicas.timeout, self.replicas.key, self.log_file, dtypes
        )
        label(self.weights_id)
        self.replicas.call_all(self._clear_prefix_cache)

    async def _describe_transfer(self, session: Any, address: str) -> Replica:
        """Asks a replica for its weight transfer backend and its number of GPUs.

        The server must run in dev mode.
        """
        url = f"{address}/server_info?config_format=json"
        server = await self.replicas.request(session, url)
        config = server["vllm_config"]["weight_transfer_config"]
        size = await self.replicas.request(session, f"{address}/get_world_size")
        return Replica(address, config["backend"] if config else None, size["world_size"])

    async def _wait_until_idle(self, session: Any, address: str) -> None:
        """Waits until a replica has no running requests.

        A successful reset of its prefix cache shows that it is idle.

        The reset must succeed twice in a row, since a request whose connection is closed may still
        be on its way to the scheduler.
        """
        await self._reset_cache(session, address)
        await asyncio.sleep(IDLE_SECONDS)
        await self._reset_cache(session, address)

    async def _reset_cache(self, session: Any, address: str) -> None:
        """Resets a replica's prefix cache.

        vLLM refuses the reset while any request runs, so it is retried while interrupted requests
        are being aborted.
        """
        url = f"{address}/reset_prefix_cache"
        deadline = time.monotonic() + ABORT_SECONDS
        while not (await self.replicas.request(session, url, {}))["success"]:
            if not self._has_aborted or time.monotonic() > deadline:
                raise RuntimeError(
                    f"{address} could not reset its prefix cache after a weight sync, because the"
                    " cache was in use."
                )
            await asyncio.sleep(IDLE_SECONDS)

    async def _clear_prefix_cache(self, session: Any, address: str) -> None:
        await self._reset_cache(session, address)
        # Loading weights from a folder drops the workers' cached image features, but vLLM's
        # scheduler still treats them as cached. This request clears the cache in both the workers
        # and the scheduler.
        if self.reads_images:
            url = f"{address}/reset_encoder_cache"
            await self.replicas.request(session, url, {}, receive=receive_nothing)

    # --- generation ---------------------------------------------------------------------------

    def score(self, sequences: Sequence[Sequence[int]]) -> list[Tensor]:
        params = {"max_tokens": 1, "prompt_logprobs": 0, "temperature": 1.0}
        bodies = [{"token_ids": list(ids), "sampling_params": params} for ids in sequences]
        scores = self._generate(
            bodies, read=lambda i, a: read_prompt_logprobs(a["prompt_logprobs"], sequences[i])
        )
        return [*map(restore_nans, scores)]

    def sample_responses(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        add: OnResponse,
        follow_ups: FollowUps | None = None,
    ) -> None:
        shared = self.sampling(params)
        may_be_interrupted = is_interruptible(follow_ups)
        # The responses that have not finished, by the index of their HTTP request.
        unfinished: dict[int, PostedResponse] = {}
        body_indices = itertools.count()
        request_indices = itertools.count()
        checked_at = time.monotonic()

        def make_bodies(new: Sequence[Request]) -> list[dict[str, Any]]:
            indices = [next(request_indices) for _ in new]
            prompts = [*map(self._prompt_fields, new)]
            bodies = []
            for i, k in longest_first(new):
                stop = stop_strings_of(new[i], params)
                posted = PostedResponse(new[i], indices[i], k, stop)
                unfinished[next(body_indices)] = posted
                bodies.append(prompts[i] | sampling_fields(posted, shared))
            return bodies

        def take_follow_ups() -> list[dict[str, Any]] | None:
            nonlocal checked_at
            if follow_ups is None or is_interrupted(follow_ups):
                return None
            if may_be_interrupted and time.monotonic() - checked_at > CHECK_SECONDS:
                self._check_weights()
                checked_at = time.monotonic()
            if follow_ups.is_open:
                return make_bodies(follow_ups.take("no"))
            return [] if may_be_interrupted and unfinished else None

        def receiver(index: int, address: str) -> Receive:
            return partial(unfinished[index].receive, address, self.replicas.note_progress)

        self._generate(
            make_bodies(requests),
            on_result=lambda index, response: unfinished.pop(index).report(response, add),
            take_more=take_follow_ups,
            read=lambda index, answer: unfinished[index].response(),
            receiver=receiver,
            is_interrupted=partial(is_interrupted, follow_ups),
        )
        if unfinished:
            self._has_aborted = True
            self._report_interrupted(unfinished.values(), add)

    def _report_interrupted(self, responses: Iterable[PostedResponse], add: OnResponse) -> None:
        """After an interruption, reports the unfinished responses generated so far.

        Only those from replicas that still have this run's weights are reported.
        """
        self._check_weights()
        for posted in responses:
            if posted.has_tokens and posted.address in self.replicas.alive:
                posted.report(posted.response(is_interrupted=True), add)

    def _prompt_fields(self, request: Request) -> dict[str, Any]:
        """Returns the fields of the HTTP body that describe a request's prompt."""
        self.check_images(request)
        fields: dict[str, Any] = {"token_ids": list(request.token_ids)}
        if request.images is not None:
            fields |= vision("engines").server_fields(request)
        elif request.media_hash:
            # The request has no images to send, but it has a `media_hash`, a hash of model input
            # beyond the tokens. The hash goes into the prefix cache's key. Otherwise all prompts
            # with the same tokens would share cache entries.
            fields["cache_salt"] = request.media_hash
        return fields

    def _generate(self, bodies: list[dict[str, Any]], **callbacks: Any) -> list[Any]:
        """Sends generation requests to the servers, and returns their answers.

        An answer is accepted only if it was generated with this run's weights. See
        `Replicas.post_all`.
        """
        self._check_weights()
        concurrency = max(1, self.concurrency // world()[1])
        confirm = Confirmations(self.replicas, self._has_weights).confirm
        path = "/inference/v1/generate"
        return self.replicas.post_all(path, bodies, concurrency, confirm=confirm, **callbacks)

    def _check_weights(self) -> None:
        """Removes the replicas that have lost this run's weights.

        Raises a ServerError if no replica is left.
        """
        for address, has_weights in self.replicas.call_all(self._has_weights).items():
            if not has_weights:
                self.replicas.remove(address, ReplicaError(LOST_WEIGHTS))
        if not self.replicas.alive:
            raise self.replicas.failure()


async def receive_nothing(answer: aiohttp.ClientResponse) -> str:
    """Returns an empty JSON object, for an HTTP response that has no body."""
    return "{}"
