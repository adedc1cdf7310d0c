"""Collects the sizes and settings from which a run's memory is estimated."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.data.sizes import DataSize
from rlzoo.engines.base import empty_model
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.learning.traits import needs_reference_model
from rlzoo.logs.limits import AddedResponses
from rlzoo.logs.machine import machine_bytes
from rlzoo.memory import formulas
from rlzoo.memory.activations import Layers, layers_of, measure_activations
from rlzoo.memory.formulas import Activations, Setting, Shape, Sharding
from rlzoo.memory.offload import (
    ENGINE_ELSEWHERE,
    ENGINE_STAYS_AWAKE,
    cannot_offload,
    offload_obstacle,
)
from rlzoo.memory.routes import route_bytes
from rlzoo.memory.sampling_masks import mask_bytes
from rlzoo.memory.server_sync import ServerSync, server_sync
from rlzoo.memory.speed import PROMPT_LENGTH, RESPONSE_LENGTH, GenerationWork, segment_length
from rlzoo.memory.workload import Generation, Hardware, Saves, Trainee, Workload
from rlzoo.models.cpu import MIN_WIDTH
from rlzoo.models.dequantization import check_not_requantized, format_name, quantization_of_files
from rlzoo.models.gpu_specs import Gpu
from rlzoo.models.images import takes_images, tower_names
from rlzoo.models.loading import load_config, longest_sequence, weights_beside_decoder
from rlzoo.models.lora.adapters import lora_settings, target_names
from rlzoo.models.lora.experts import WEIGHTS, expert_names
from rlzoo.models.paths import is_address
from rlzoo.models.quantization import check_not_sharded
from rlzoo.types import NormOf
from rlzoo.utils.overriding import overrides
from rlzoo.utils.targets import Node, ancestors, target_of

if TYPE_CHECKING:
    pass

# The bytes that a process needs besides tensors. On a GPU these are CUDA's context, NCCL, CUDA
# graphs and a sleeping vLLM; on a CPU, the program's code.
CONTEXT = {"cuda": 4.0e9, "cpu": 0.7e9}
# The share of memory that is left free. On a GPU it allows for fragmentation. On a CPU, and on a
# GPU that shares the host's memory, it is for the system, its page cache and verifier workers.
SLACK = {"cuda": 0.05, "cpu": 0.25}
# An engine gets at most this share of a GPU's memory.
MAX_ENGINE_SHARE = 0.9
# rlzoo's default for vLLM's `max_num_seqs` on a GPU; see rlzoo/engines/vllm/engine.py.
MAX_NUM_SEQS = 512
# The bytes that vLLM needs besides weights and cache, for a prefill of 16,384 tokens.
ENGINE_WORK = 3.0e9
# The KV cache of engine=transformers allocates up to about this many times as many positions as it
# uses.
CACHE_OVERHEAD = 1.25
# Sampling holds this many tiles (blocks of the logit matrix) at once: the logits, the
# probabilities, and their sums in float64.
SAMPLING_TILES = 3
# A generated token takes this many bytes until it is trained on. They hold its id, its log-prob,
# and the age of the weights that sampled it.
QUEUED_TOKEN = 16
# The bytes of optimizer state per parameter, by the optimizer's class name.
MOMENTS = {
    "AdamW": 8,
    "Adam": 8,
    "SGD": 0,  # 4 bytes if SGD uses momentum
    "AdamW8bit": 2,
    "Adam8bit": 2,
}
# On a GPU, these optimizers always update the weights without temporary copies.
ALWAYS_FUSED = ("AdamW8bit", "Adam8bit")


class EngineMemory(NamedTuple):
    """The memory of an inference engine on a rank's device.

    An engine takes either a fixed share of the device, or a number of bytes for each response.
    """

    weights: float = 0  # bytes of the weights on each device
    # The engine's memory in bytes, apart from its weights and its per-response caches (`row`). A
    # cache of fixed size (`kv_cache_gb`) is counted here.
    work: float = 0
    row: float = 0  # bytes of cache for one response of the maximum length
    key: str = "engine"  # config key of the engine's settings
    parallel: int = 1  # devices per engine
    max_parallel: int = 1  # devices per machine
    is_parallel_auto: bool = False  # Whether `tensor_parallel` is "auto".
    has_share: bool = False
    share: float | None = None  # the setting `gpu_memory_share`; None means "auto"
    rows: int | None = None  # the setting `max_rows`; None means "auto"
    # vLLM's limit on responses decoded at once; 0 unless the engine is vLLM on a GPU
    max_num_seqs: int = 0
    # The bytes of two copies of one layer's weights, one in transformers' layout and one in vLLM's.
    # Both exist while a weight sync converts that layer.
    converted: float = 0
    asleep: float = 0  # bytes that stay allocated during training
    # Whether the engine frees its memory during training, except for the bytes in `asleep`.
    sleeps: bool = True
    # The bytes of host memory available to an engine that runs on the CPU while the trainer is on a
    # GPU.
    host: float | None = None
    # The bytes of the trainer's weights that the engine uses without a copy. If the trainer is
    # offloaded, the engine has to copy them from host memory.
    shared: float = 0

    @property
    def fixed(self) -> float:
        """The bytes that the engine needs regardless of the number of responses."""
        return self.weights + self.work

    @property
    def minimum(self) -> float:
        """Bytes needed to generate one response at a time."""
        return self.fixed + self.row

    def auto_share(self, available: float, total: float) -> float:
        """Returns the fraction of the GPU that vLLM gets with `gpu_memory_share=auto`.

        vLLM gets the available memory, up to `MAX_ENGINE_SHARE` of the GPU.

        The share is also capped at what responses can fill, because vLLM keeps an object for each
        block of its cache, and a tiny policy would get millions of blocks.

        Args:
            available: bytes that the engine may use.
            total: bytes of the device.
        """
        useful = CONTEXT["cuda"] + self.fixed + self.max_num_seqs * self.row
        fitting = math.floor(100 * available / total) / 100
        return max(0.01, min(MAX_ENGINE_SHARE, fitting, math.ceil(100 * useful / total) / 100))


class MemoryInputs(NamedTuple):
    """The sizes and settings from which a run's memory is estimated."""

    shape: Shape
    layers: Layers
    setting: Setting
    # total memory of one rank's device, in bytes
    total: float
    # The length in tokens of the longest training sequence (prompt plus response).
    longest: int
    # The smallest possible microbatch, in tokens: the longest sequence, or two of them if the
    # algorithm trains on pairs.
    unsplit: int
    tokens: int | None  # tokens per microbatch; None: auto
    engine: EngineMemory
    norm_of: NormOf | None  # see `Generation`
    is_estimate: bool = False  # whether the optimizer is unknown and counted as AdamW
    # The number of teacher models whose size is unknown. Each is assumed to be as large as the
    # policy.
    unknown_teachers: int = 0
    # The bytes of the classifiers and reward models that share the policy's device.
    reward_model: float = 0
    # The most tokens that one rank trains on in one optimizer step.
    update_tokens: float = math.inf
    responses: float = math.inf  # responses that a rank generates at once
    # Whether gradient checkpointing is `auto`. It is then turned off if microbatches fit into
    # memory without it.
    auto_recompute: bool = False
    offload_trainer: bool | None = False  # None: auto
    can_offload: bool = False  # whether strategy and engine allow `offload_trainer`
    tower: float = 0  # bytes of the unsharded copy of the vision tower that encodes images
    has_agent: bool = False  # see `Workload`
    # The number and lengths of the responses that one engine generates in a typical rollout step.
    # None unless the engine is vLLM on a GPU.
    step: GenerationWork | None = None
    # The GPU whose speed is used to decide `offload_trainer=auto` and
    # `gradient_checkpointing=auto`. If None, these choices ignore speed.
    gpu: Gpu | None = None
    # When offloading the trainer is optional and only saves time, each rank may use this many bytes
    # of host memory for it.
    spare_host: float = math.inf
    # Responses that are generated early wait in host memory until they are trained on. They take at
    # most this many bytes per rank.
    queued: float = 0
    routes: float = 0  # the most bytes of host memory per rank for `algo.routing_replay`
    masks: float = 0  # the bytes of host memory per rank for the sampling masks of top-p and top-k
    is_integrated: bool = False  # see `Hardware`
    # The length in tokens of the longest validation sequence (prompt plus response).
    longest_validated: int = 0
    # Without gradient checkpointing, microbatches must leave this share of the memory free.
    free_share: float = 0
    # The format, such as "MXFP4", from which the policy is dequantized; None for ordinary files.
    dequantized_from: str | None = None
    parallel_sizes: tuple[int, ...] = ()  # The values that `tensor_parallel=auto` may take.
    # The responses that the algorithm's `extend_rollouts` adds; None if their number is unknown.
    added: AddedResponses | None = AddedResponses()
    refused_shardings: tuple[Sharding, ...] = ()  # see `Workload`
    can_share_engine: bool = True  # whether the run allows tensor parallelism
    can_recompute: bool = True  # whether the model supports gradient checkpointing
    saves: Saves = Saves()
    server_sync: ServerSync = ServerSync()

    @property
    def longest_generated(self) -> int:
        """The length in tokens of the longest sequence that the engine generates."""
        return max(self.longest, self.longest_validated)

    @property
    def activations(self) -> Activations:
        """The activation memory of a training pass with these settings."""
        return measure_activations(self.layers, self.setting)


def memory_inputs(
    workload: Workload,
    model: PreTrainedModel,
    total: float,
    vllm: bool,
    size: DataSize | None = None,
    read_config: Callable[..., PretrainedConfig] = load_config,
) -> MemoryInputs:
    """Collects the sizes and settings from which a run's memory is estimated.

    Args:
        model: the policy's model, which may be on the meta device.
        total: bytes of a rank's device.
        vllm: whether engine=auto is vLLM.
        size: the size of the data, if it is known.
        read_config: loads the config of each teacher.
    """
    algo = workload.algo
    shape = formulas.shape_of(model.config, model)
    teachers = teacher_shapes(algo.traits.teacher_models, read_config)
    counted_teachers = tuple(shape if teacher is None else teacher for teacher in teachers)
    setting = training_setting(workload, model)._replace(teachers=counted_teachers)
    prompt = workload.max_prompt_tokens
    if size is not None and size.longest is not None and not workload.has_agent:
        prompt = min(prompt, size.longest)
    longest = prompt + workload.max_response_tokens
    inputs = MemoryInputs(
        shape=shape,
        layers=layers_of(model, shape, workload.policy_options, longest),
        setting=setting,
        total=total,
        longest=longest,
        longest_validated=longest_validated(workload, prompt, model.config),
        unsplit=longest * algo.traits.responses_per_unit,
        tokens=None if algo.has_auto_microbatches else algo.tokens_per_microbatch,
        engine=EngineMemory(),
        norm_of=None,
        is_integrated=workload.hardware.is_integrated,
        is_estimate=optimizer_moments(algo) is None,
        unknown_teachers=teachers.count(None),
        auto_recompute=workload.policy_options.get("gradient_checkpointing") == "auto",
        refused_shardings=workload.refused_shardings,
        can_recompute=model.supports_gradient_checkpointing,
        saves=workload.hardware.saves,
    )
    if stored := quantization_of_files(model.config):
        options = workload.policy_options
        # With `init_from`, other files supply the weights, and loading checks their format.
        if not options.get("init_from"):
            check_not_requantized(stored, options.get("quantization"), "model.path")
        inputs = inputs._replace(dequantized_from=format_name(stored))
    if workload.policy_options.get("images") is True and takes_images(model.config):
        parts = map(model.get_submodule, tower_names(model))
        size_of_tower = sum(weight.numel() for part in parts for weight in part.parameters())
        inputs = inputs._replace(tower=size_of_tower * setting.bytes_per_weight)
    if workload.generation is None:
        return inputs
    if algo.routing_replay:
        sizes = (shape.layers, workload.generation, longest, setting.ranks)
        inputs = inputs._replace(routes=route_bytes(model.config, *sizes))
    if workload.generation.mask_size:
        masks = mask_bytes(workload.generation, workload.max_response_tokens, setting.ranks)
        inputs = inputs._replace(masks=masks)
    return with_generation(inputs, workload.generation, workload, vllm, size)


def longest_validated(workload: Workload, longest_prompt: int, config: PretrainedConfig) -> int:
    """Returns the length in tokens of the longest validation sequence.

    The benchmarks in the setting `eval` are not loaded yet, so their questions are assumed to have
    `max_prompt_tokens` tokens.

    Args:
        longest_prompt: tokens in the longest prompt of the data.
    """
    prompt = workload.max_prompt_tokens if workload.has_suites else longest_prompt
    tokens = prompt + workload.val_response_tokens
    tokens = min(tokens, longest_sequence(config) or tokens)
    return max(tokens, prompt + workload.max_response_tokens)


def with_generation(
    inputs: MemoryInputs,
    generation: Generation,
    workload: Workload,
    vllm: bool,
    size: DataSize | None,
) -> MemoryInputs:
    """Extends the inputs of the memory estimate for a run that generates responses.

    It adds the memory of the inference engine and of the reward model, the numbers of responses and
    tokens in a rollout step, and whether the trainer can be offloaded.
    """
    hardware = workload.hardware
    ranks = inputs.setting.ranks
    trained = generation.largest_step
    # With partial rollouts, one response can span several rollout steps. In the worst case, the
    # responses from that many steps are all in progress at once and finish in the same step.
    if generation.partial_rollout_tokens:
        trained *= math.ceil(workload.max_response_tokens / generation.partial_rollout_tokens)
    generated = trained * generation.max_oversampling
    added = workload.algo.estimate_added()
    if added is not None and added.trains:
        trained += math.ceil(trained * added.number)
    responses = math.inf
    if size is not None and size.validated is not None and added is not None:
        under_way = generated * max(generation.max_staleness + 1, added.number)
        responses = max(under_way, size.validated * generation.val_responses) / ranks
    engine = EngineMemory()
    if generation.engine is not None:
        engine = engine_memory(
            generation.engine,
            hardware,
            inputs.shape,
            inputs.setting,
            inputs.longest_generated,
            vllm=vllm,
            is_ahead=generation.prefetch or generation.max_staleness > 0,
        )
    obstacle = offload_obstacle(hardware, generation.prefetch)
    obstacle = obstacle or engine_obstacle(generation.engine, engine)
    update_tokens = math.ceil(trained / workload.algo.updates / ranks) * inputs.longest
    offload = generation.offload_trainer
    if obstacle and offload is True:
        raise cannot_offload(obstacle)
    is_vllm = engine.max_num_seqs > 0
    inputs = inputs._replace(
        offload_trainer=None if offload == "auto" else offload,
        can_offload=obstacle is None,
        engine=engine,
        server_sync=server_sync(generation.engine, inputs.shape, inputs.setting),
        norm_of=generation.norm_of,
        added=added,
        reward_model=reward_model_bytes(generation.reward, hardware.on_gpu),
        update_tokens=math.inf if workload.has_agent or added is None else update_tokens,
        has_agent=workload.has_agent,
        can_share_engine=not (workload.has_environment or generation.max_staleness),
        responses=responses,
        queued=generation.max_staleness * generated / ranks * inputs.longest * QUEUED_TOKEN,
        step=typical_step(generation, workload, ranks / engine.parallel) if is_vllm else None,
    )
    if not engine.is_parallel_auto:
        return inputs
    inputs = inputs._replace(parallel_sizes=generation.parallel_sizes)
    return with_tensor_parallel(inputs, generation.tensor_parallel)


def typical_step(generation: Generation, workload: Workload, num_engines: float) -> GenerationWork:
    limit = workload.max_response_tokens
    return GenerationWork(
        responses=generation.responses_per_step / num_engines,
        prompt=PROMPT_LENGTH * workload.max_prompt_tokens,
        mean=RESPONSE_LENGTH * limit,
        longest=limit,
        segment=segment_length(limit, generation.partial_rollout_tokens, generation.max_staleness),
        group=generation.responses_per_prompt,
    )


def with_tensor_parallel(inputs: MemoryInputs, size: int) -> MemoryInputs:
    """Returns the memory estimate's inputs, changed to `size` GPUs per vLLM engine."""
    engine = inputs.engine
    if inputs.step is None or size == engine.parallel:
        return inputs
    part = engine.parallel / size
    return inputs._replace(
        engine=engine._replace(weights=part * engine.weights, row=part * engine.row, parallel=size),
        step=inputs.step._replace(responses=inputs.step.responses / part),
    )


def engine_obstacle(node: Node | None, engine: EngineMemory) -> str | None:
    """Returns why the engine's settings rule out `offload_trainer`, or None if allowed."""
    if engine.host is not None or (
        node is not None and capabilities(target_of(node)).runs_in_own_process
    ):
        return ENGINE_ELSEWHERE
    return None if engine.sleeps else ENGINE_STAYS_AWAKE


def training_setting(workload: Workload, model: PreTrainedModel) -> Setting:
    """Collects the training settings that affect a run's memory use."""
    algo = workload.algo
    hardware = workload.hardware
    options = workload.policy_options
    is_mixed = hardware.precision in ("bf16", "bf16-mixed")
    compute_dtype: formulas.ComputeDtype = "float32"
    if hardware.precision.startswith("bf16"):
        compute_dtype = "autocast" if is_mixed and hardware.sharding == "ddp" else "half"
    is_float32 = options.get("dtype", "float32") == "float32"
    lora = options.get("lora")
    check_not_sharded(options.get("quantization"), hardware.sharding != "ddp")
    recompute = options.get("gradient_checkpointing", False)
    if recompute == "auto":
        recompute = hardware.on_gpu and model.supports_gradient_checkpointing
    moments = optimizer_moments(algo)
    is_always_fused = hardware.on_gpu and optimizer_name(algo) in ALWAYS_FUSED
    return Setting(
        sharding=hardware.sharding,
        ranks=hardware.devices * hardware.num_nodes,
        compute_dtype=compute_dtype,
        bytes_per_weight=4 if is_float32 and hardware.precision != "bf16-true" else 2,
        recompute=bool(recompute),
        adapters=None if lora is None else count_adapters(model, lora),
        quantized=options.get("quantization") is not None,
        critic=algo.traits.has_separate_critic,
        reference=needs_reference_model(algo),
        average=algo.traits.average_rate is not None,
        distributions=algo.traits.compares_distributions,
        mask_size=workload.generation.mask_size if workload.generation else 0,
        offload=hardware.offload,
        fused=is_always_fused or bool(optimizer_arguments(algo).get("fused")),
        moments=MOMENTS["AdamW"] if moments is None else moments,
        device="cuda" if hardware.on_gpu else "cpu",
        nodes=hardware.num_nodes,
        is_mixed=is_mixed,
        bucket=hardware.bucket,
        frozen_parameters=count_frozen(model, workload.frozen_names),
        keeps_gradients=algo.traits.keeps_gradients,
    )


def count_frozen(model: PreTrainedModel, names: frozenset[str]) -> int:
    """Counts the parameters of the weights in `names` and of parts such as a vision tower."""
    named = (weight for name, weight in model.named_parameters() if name in names)
    return sum(weight.numel() for weight in {*named, *weights_beside_decoder(model)})


def optimizer_arguments(algo: Trainee) -> dict[str, Any]:
    return without_partials(algo.optimizer_factory)[1]


def without_partials(factory: object) -> tuple[object, dict[str, Any]]:
    """Returns the function within any number of partials, and all of their keywords.

    Python merges nested partials, but not those of Hydra, which are of a subclass.
    """
    if not isinstance(factory, partial):
        return factory, {}
    function, keywords = without_partials(factory.func)
    return function, keywords | factory.keywords


def optimizer_name(algo: Trainee) -> str:
    """Returns the name of the optimizer's class, or "" if `configure_optimizers` is overridden."""
    if overrides(algo, "configure_optimizers"):
        return ""
    return getattr(without_partials(algo.optimizer_factory)[0], "__name__", "")


def optimizer_moments(algo: Trainee) -> int | None:
    """Returns the bytes of optimizer state per parameter, or None for an unknown optimizer."""
    moments = MOMENTS.get(optimizer_name(algo))
    # AMSGrad keeps a third moment.
    if moments == 8 and optimizer_arguments(algo).get("amsgrad"):
        return 12
    return 4 if moments == 0 and optimizer_arguments(algo).get("momentum") else moments


def teacher_shapes(
    teachers: Iterable[Any], read_config: Callable[..., PretrainedConfig]
) -> list[Shape | None]:
    """Returns the shapes of the teachers that the run loads into its own memory.

    The shape is None if a teacher is given as a function, or if its config cannot be read.
    """
    shapes: list[Shape | None] = []
    for teacher in teachers:
        if is_address(teacher):
            continue
        shape = None
        if isinstance(teacher, str):
            # An error in reading the teacher's config is ignored here. It is reported later, when
            # the teacher is loaded.
            with suppress(UserError):
                config = read_config(teacher, key="algo.teacher")
                shape = formulas.shape_of(config, empty_model(config))
        shapes.append(shape)
    return shapes


def reward_model_bytes(reward: Node | None, on_gpu: bool) -> float:
    """Returns the device memory that the reward models need, in bytes.

    See `Classifier.device_bytes`.
    """
    if reward is None:
        return 0
    total = 0.0
    for part in (reward.get("parts") or {"": reward}).values():
        target: Any = target_of(part) if part else None
        if hasattr(target, "device_bytes"):
            total += target.device_bytes(part, on_gpu)
    return total


def count_adapters(model: PreTrainedModel, lora: Any) -> int:
    """Counts the parameters that LoRA's adapters would have.

    It includes the few layers that the default leaves out for their lack of effect, since finding
    those takes a forward pass.
    """
    settings = lora_settings(lora)
    modules = dict(model.named_modules())
    layers = (modules[name] for name in target_names(model, settings["target_modules"]))
    widths = [sum(layer.weight.shape) for layer in layers]
    for name in expert_names(model) if settings.get("experts") else ():
        shapes = (modules[name].get_parameter(weight).shape for weight in WEIGHTS)
        widths += [count * (outputs + inputs) for count, outputs, inputs in shapes]
    return int(settings["r"] * sum(widths))


def engine_memory(
    node: Node,
    hardware: Hardware,
    shape: Shape,
    setting: Setting,
    longest: int,
    *,
    vllm: bool,
    is_ahead: bool = False,
) -> EngineMemory:
    """Estimates an inference engine's memory from its config, `node`.

    An engine other than vLLM or transformers, such as a server on other devices, counts as 0.

    Args:
        is_ahead: whether later rollout steps are being generated during updates. An engine in its
            own process then keeps generating; one in the trainer's process stops and frees its
            cache.
    """
    key = "engine"
    # Only the config of engine=auto has settings for both vLLM and transformers.
    if "vllm" in node and "transformers" in node:
        key = "engine.vllm" if vllm else "engine.transformers"
        node = node["vllm"] if vllm else node["transformers"]
    if "max_rows" in node:
        engine = transformers_memory(node, hardware, shape, setting, longest)
        keeps_generating = is_ahead and capabilities(target_of(node)).runs_in_own_process
        return engine._replace(key=key, sleeps=not keeps_generating)
    if "VLLMEngine" not in ancestors(node["_target_"]):
        return EngineMemory()
    size = (
        4 if node["dtype"] == "float32" or (node["dtype"] == "auto" and not hardware.on_gpu) else 2
    )
    is_parallel_auto = node["tensor_parallel"] == "auto"
    parallel = 1 if is_parallel_auto else node["tensor_parallel"]
    weights = size * shape.parameters / parallel
    if not hardware.on_gpu:
        cache = (node["kv_cache_gb"] or 1.0) * 2**30
        return EngineMemory(weights, cache, key=key, rows=0, sleeps=False)
    engine = EngineMemory(
        weights=weights,
        work=ENGINE_WORK,
        key=key,
        parallel=parallel,
        is_parallel_auto=is_parallel_auto,
        max_parallel=hardware.devices,
        max_num_seqs=node["max_num_seqs"] or MAX_NUM_SEQS,
        converted=2 * size * shape.layer,
        sleeps=node["sleep_level"] > 0,
    )
    if node["kv_cache_gb"] is not None:
        return engine._replace(work=ENGINE_WORK + node["kv_cache_gb"] * 2**30, rows=0)
    return engine._replace(
        row=formulas.paged_response(shape, longest, size) / parallel,
        has_share=True,
        share=None if node["gpu_memory_share"] == "auto" else float(node["gpu_memory_share"]),
    )


def transformers_memory(
    node: Node, hardware: Hardware, shape: Shape, setting: Setting, longest: int
) -> EngineMemory:
    """Estimates the memory of engine=transformers.

    The engine runs either in the trainer's process or in a separate process on the CPU.
    """
    has_own_process = capabilities(target_of(node)).runs_in_own_process
    on_cpu = has_own_process or node.get("device") == "cpu"
    host = None
    if on_cpu and setting.device == "cuda":
        per_rank = machine_bytes() // hardware.devices
        # Host memory is reserved for two processes per rank, since the engine may run in a separate
        # process.
        host = (1 - SLACK["cpu"]) * per_rank - 2 * CONTEXT["cpu"]
    engine = decoder_memory(shape, setting, longest, host, has_own_process)
    return engine._replace(rows=None if node["max_rows"] == "auto" else int(node["max_rows"]))


def decoder_memory(
    shape: Shape,
    setting: Setting,
    longest: int,
    host: float | None = None,
    has_own_process: bool = False,
) -> EngineMemory:
    """Returns the memory of engine=transformers with max_rows=auto.

    By default the engine is on the trainer's device.

    Args:
        host: see `EngineMemory`.
    """
    device = setting.device if host is None else "cpu"
    size = setting.bytes_per_weight if setting.compute_dtype == "float32" else 2
    weights: float = size * shape.parameters
    # On a CPU, the engine keeps a second copy of the weights of its large linear layers, in a
    # packed layout; see rlzoo/engines/transformers/decoding.py.
    packed = weights if device == "cpu" else 0
    shared = 0.0
    if setting.quantized and not has_own_process:
        weights, shared = shared_model_bytes(shape, setting, size)
        packed = formulas.casts(shape, setting) + (size * shape.head if device == "cpu" else 0)
        # An engine on the CPU cannot share the weights of a trainer on a GPU.
        if host is not None:
            weights, shared = weights + shared, 0
    # On a CPU, `TransposedKVLayer` caches the keys in float32 if the model has a large hidden size.
    key_size = 4 if device == "cpu" and shape.width >= MIN_WIDTH else size
    token = (formulas.cached_token(shape, key_size) + formulas.cached_token(shape, size)) / 2
    return EngineMemory(
        weights=weights,
        work=SAMPLING_TILES * formulas.TILE[device] + packed,
        # While one layer's KV cache is being enlarged, the old and the new copy are both in memory.
        row=(CACHE_OVERHEAD + 1 / shape.layers) * longest * token + formulas.cached_states(shape),
        asleep=weights if setting.device == "cpu" else 0,
        host=host,
        shared=shared,
    )


def shared_model_bytes(shape: Shape, setting: Setting, size: int) -> tuple[float, float]:
    """Returns (bytes copied, bytes shared) when engine=transformers uses a 4-bit policy.

    Args:
        size: bytes per element of the engine's dtype. Embeddings and head are copied if they have
            another dtype.
    """
    adapters = size * (setting.adapters or 0)
    packed = formulas.PACKED_BYTES * shape.linear
    others = size * (shape.parameters - shape.linear)
    if size == setting.bytes_per_weight:
        return adapters, packed + others
    return adapters + others, packed
