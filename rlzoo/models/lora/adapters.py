"""LoRA (arXiv:2106.09685) with peft: trained low-rank adapters in a frozen policy.

peft adds its layers in place, so the policy stays an ordinary transformers model. Inference
engines, exports and `init_from` get merged weights, W + alpha / r * B A, under the names of the
model without adapters. The merged weights are computed one parameter at a time. They are never
written to the trained model, because subtracting the adapters again would leave rounding errors.

For a 4-bit policy, `engine=transformers` instead shares the frozen weights and copies the adapters.

`rlzoo.models.lora.experts` handles the experts of mixture-of-experts models.
"""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Annotated, Any, Literal, Self

import torch
from annotated_types import MinLen
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.pytorch_utils import Conv1D

from rlzoo.errors import UserError, one_line
from rlzoo.models.gather import (
    collect_on_cpu,
    full_shape,
    full_tensor,
    gather_parameters,
    gathered_in_place,
    stored_weights,
)
from rlzoo.models.images import has_causal_class, reads_images, takes_images, tower_names
from rlzoo.models.lora.adapted_linear import (
    adapted_forward,
    adapter_precision,
    linear_plus,
    rounds_once,
)
from rlzoo.models.lora.default_layers import accepted_layers, effective_layers
from rlzoo.models.lora.experts import (
    WEIGHTS,
    adapter_of_experts,
    check_experts,
    check_layout,
    expert_names,
    expert_products,
    is_expert_adapter,
)
from rlzoo.models.lora.names import NameTranslator
from rlzoo.models.lora.stored_adapter import ADAPTER
from rlzoo.models.model_files import plain_view
from rlzoo.models.quantization import dequantize, quant_state, replaces_conv1d, with_quant_states
from rlzoo.models.stochastic_rounding import DROPPED_BITS, round_stochastically
from rlzoo.models.vocabulary import product_dtype
from rlzoo.utils.introspection import check_argument
from rlzoo.utils.optional_packages import import_optional
from rlzoo.utils.private_names import changed_library, set_private
from rlzoo.utils.ranks import world
from rlzoo.utils.values import AtLeast1, Positive, ShareBelow1, Text

# This key of the LoRA settings keeps training the adapter that is given as the model.
CONTINUE = "continue"
DEFAULTS = {
    "r": 16,
    "alpha": 32,
    "dropout": 0.0,
    "target_modules": "all-linear",
    "experts": False,
    CONTINUE: False,
}
KINDS: dict[str, Any] = {
    "r": AtLeast1,
    "alpha": Positive,
    "dropout": ShareBelow1,
    "target_modules": Literal["all-linear"] | Annotated[Sequence[Text], MinLen(1)] | None,
    "experts": bool,
    CONTINUE: bool,
}
# Subclasses of `nn.Linear` whose names end like this are not ordinary linear layers, and get no
# adapter.
NOT_LINEAR = ("Router", "GroupedLinear")


def lora_settings(lora: object) -> dict[str, Any]:
    """Validates the settings of `model.lora`, and fills in missing ones from `DEFAULTS`.

    `experts` and `continue` are left out unless they are true.

    Raises:
        UserError: an unknown key, or a value out of range.
    """
    if not isinstance(lora, Mapping) or lora.keys() - DEFAULTS.keys():
        raise UserError(
            f"model.lora must be null or a mapping with any of the keys in {DEFAULTS}, got"
            f" {lora!r}."
        )
    settings = DEFAULTS | dict(lora)
    names = settings["target_modules"]
    if isinstance(names, Sequence) and names != "all-linear":
        settings["target_modules"] = [names] if isinstance(names, str) else list(names)
    for key, kind in KINDS.items():
        settings[key] = check_argument(f"model.lora.{key}", kind, settings[key])
    for key in ("experts", CONTINUE):
        if not settings[key]:
            del settings[key]
    return settings


def linear_layers(policy: PreTrainedModel) -> list[str]:
    """Returns the full names of the linear layers that can have an adapter.

    The output head cannot, because log-probs and gradient norms read its weight directly. If a
    model has `Conv1D` layers, as GPT-2 does, only those count as linear. The router of a mixture of
    experts counts only if it is a plain linear layer, as in Jamba. The vision tower does not if the
    run has images or `AutoModelForCausalLM` cannot load the model.
    """
    head = policy.get_output_embeddings()
    kind = Conv1D if has_transposed_weights(dict(policy.named_parameters())) else nn.Linear
    modules = [
        (name, module)
        for name, module in policy.named_modules()
        if not type(module).__name__.endswith(NOT_LINEAR)
    ]
    layers = [n for n, layer in modules if isinstance(layer, kind) and layer is not head]
    if reads_images(policy) or (
        takes_images(policy.config) and not has_causal_class(policy.config)
    ):
        tower = tuple(f"{name}." for name in tower_names(policy))
        layers = [name for name in layers if not name.startswith(tower)]
    return layers


def target_names(policy: PreTrainedModel, target_modules: str | list[str] | None) -> list[str]:
    """Returns the full names of the linear layers that get an adapter.

    A target such as q_proj or self_attn.q_proj selects all of `linear_layers` whose full name ends
    in it. "all-linear" selects all that peft accepts, of which `add_lora` leaves out those without
    effect. None selects the layers that peft names for the model's family.

    Raises:
        UserError: a target matches no layer that can have an adapter.
    """
    if target_modules is None:
        target_modules = default_targets(policy)
    layers = linear_layers(policy)
    if target_modules == "all-linear":
        layers = accepted_layers(policy, layers)
        endings = [""]
    else:
        endings = [f".{name}" for name in translated_targets(policy, target_modules, layers)]
    for ending in endings:
        if not any(f".{name}".endswith(ending) for name in layers):
            available = ", ".join(sorted({name.rpartition(".")[2] for name in layers})) or "none"
            hint = " For the experts, set model.lora.experts=true." if expert_names(policy) else ""
            layer = f"linear layer {ending.removeprefix('.')}".rstrip()
            raise UserError(
                f"model.lora.target_modules={target_modules}: {type(policy).__name__} has no"
                f" {layer} that supports an adapter. Available layers: {available}.{hint}"
            )
    return [name for name in layers if f".{name}".endswith(tuple(endings))]


def translated_targets(
    policy: PreTrainedModel, targets: Sequence[str], layers: Sequence[str]
) -> Sequence[str]:
    """Translates full names that were written for another class of the policy's family."""
    if all(any(f".{layer}".endswith(f".{target}") for layer in layers) for target in targets):
        return targets
    translate = NameTranslator(policy)
    return [translate(target) if translate(target) in layers else target for target in targets]


def default_targets(policy: PreTrainedModel) -> list[str]:
    """Returns the layers that peft adapts if a LoraConfig names none."""
    utils = import_optional("peft.utils", "peft", "model.lora")
    family = policy.config.model_type
    targets: list[str] | None = utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING.get(family)
    if targets is None:
        raise UserError(
            f"model.lora.target_modules=None: peft has no default layers for {family}. Set"
            " target_modules to 'all-linear' or to a list of layers."
        )
    return targets


def check_lora(lora: object, policy: PreTrainedModel) -> dict[str, Any]:
    """Returns `lora_settings`, checked against a policy, which may be on the meta device.

    Raises:
        UserError: wrong settings or targets, or peft is not installed.
    """
    settings = check_lora_targets(lora, policy)
    import_optional("peft", "peft", "model.lora")
    return settings


def check_lora_targets(lora: object, policy: PreTrainedModel) -> dict[str, Any]:
    """Checks LoRA settings like `check_lora`, but not whether peft is installed.

    Only `target_modules=None` needs peft, to look up the default layers.
    """
    settings = lora_settings(lora)
    target_names(policy, settings["target_modules"])
    if settings.get("experts"):
        check_experts(policy, settings["dropout"])
    return settings


def fixed_settings(settings: Mapping[str, Any]) -> list[Any]:
    """Returns the LoRA settings that a resume must keep, regardless of the order of targets."""
    values = map(settings.get, ("r", "alpha", "target_modules", "experts"))
    return [set(value) if isinstance(value, list) else value for value in values]


def check_same_lora(lora: object, checkpoint: object, saved: dict[str, Any] | None) -> None:
    """Raises a UserError if the run's LoRA settings differ from the checkpoint's.

    Only the dropout may differ.
    """
    settings = None if lora is None else lora_settings(lora)
    if (settings and fixed_settings(settings)) != (saved and fixed_settings(saved)):
        raise UserError(
            f"The checkpoint {checkpoint} was saved with model.lora={saved}, but this run has"
            f" {settings}. Resume with the same LoRA settings, or load the weights into a new"
            " run_dir with init_from=CHECKPOINT. In a Trainer, start from the output of rlzoo"
            " export."
        )


class GradientPass:
    """Tracks whether a policy is running a forward pass with gradients.

    Its layers cannot tell: reentrant gradient checkpointing runs them without gradients first, and
    again with gradients in the backward pass.
    """

    def __init__(self, policy: PreTrainedModel) -> None:
        self.is_running = False
        for module in policy.modules():
            # The backbone gets these hooks too, because a forward pass may call the backbone
            # directly instead of the policy.
            if isinstance(module, PreTrainedModel):
                module.register_forward_pre_hook(self.begin)
                module.register_forward_hook(self.end, always_call=True)

    def begin(self, *_: object) -> None:
        self.is_running = torch.is_grad_enabled()

    def end(self, *_: object) -> None:
        self.is_running = False


class TrainingDropout(nn.Dropout):
    """Dropout that is only active in passes with gradient.

    Passes without gradient only score tokens, and must use the same policy that generated the
    rollouts.
    """

    def __init__(self, p: float, gradient_pass: GradientPass) -> None:
        super().__init__(p)
        self.gradient_pass = gradient_pass

    def forward(self, x: Tensor) -> Tensor:
        is_active = torch.is_grad_enabled() or self.gradient_pass.is_running
        return super().forward(x) if is_active else x


def add_lora(policy: PreTrainedModel, lora: object) -> None:
    """Adds adapters to a policy, in place, and freezes all other weights.

    Adapters are float32 for the optimizer, whatever the dtype of the policy. They do not change the
    policy at first (B = 0). The matrix A depends only on the run's seed, so all ranks start with
    the same adapters.

    Raises:
        UserError: see `check_lora` and `check_adapted`.
    """
    settings = check_lora(lora, policy)
    import peft

    names = target_names(policy, settings["target_modules"])
    if settings["target_modules"] == "all-linear":
        # The list is empty if a checkpoint is of another model, which the resume then reports.
        names = effective_layers(policy, names) or names
    experts = expert_names(policy) if settings.get("experts") else []
    config = peft.LoraConfig(
        r=int(settings["r"]),
        lora_alpha=settings["alpha"],
        lora_dropout=settings["dropout"],
        target_modules=names,
        target_parameters=[f"{name}.{weight}" for name in experts for weight in WEIGHTS] or None,
        fan_in_fan_out=isinstance(policy.get_submodule(names[0]), Conv1D),
        task_type="CAUSAL_LM",
        base_model_name_or_path=policy.name_or_path,
    )
    # Adapters are initialized on the CPU, so only its random state is forked.
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(torch.initial_seed())
        try:
            peft.inject_adapter_in_model(config, policy)
        except ValueError as error:
            # peft refuses some layers, such as the output projection of Mamba.
            layers = ", ".join(sorted({name.rpartition(".")[2] for name in names}))
            raise UserError(
                f"model.lora.target_modules={settings['target_modules']} selects {layers}, but peft"
                f" rejected some of these layers: {one_line(error)} Set target_modules to the"
                " remaining layers."
            ) from error
    check_adapted(policy, names, experts)
    prepare_adapters(policy, settings)


def check_adapted(policy: PreTrainedModel, targets: list[str], experts: list[str]) -> None:
    """Raises a UserError if peft has added adapters to layers that were not requested.

    In some mixture-of-experts models, peft interprets the name of a dense MLP's layer as the
    stacked weights of all experts.
    """
    adapted = {*map(plain_name, adapted_names(policy))}
    expected = {*targets, *experts}
    others = adapted - expected
    if experts:
        others |= expected - adapted
    if others:
        usable = sorted({name.rpartition(".")[2] for name in adapted.intersection(targets)})
        raise UserError(
            "model.lora.target_modules: peft confuses the dense layers' names with the experts of"
            f" {type(policy).__name__}, so {min(others)} would not be trained as configured. Set"
            f" target_modules to {usable or 'the layers of attention'}. To train the experts too,"
            " set model.lora.experts=true."
        )
    for name in experts:
        check_layout(policy.get_submodule(name), ADAPTER)


def prepare_adapters(policy: PreTrainedModel, settings: dict[str, Any]) -> None:
    """Makes the adapters of a policy trainable in float32, and records their settings."""
    for layer in lora_layers(policy):
        layer.lora_A.float().requires_grad_(True)
        layer.lora_B.float().requires_grad_(True)
        if not is_expert_adapter(layer):
            layer.forward = partial(adapted_forward, layer, ADAPTER)
    if settings["dropout"] > 0:
        gradient_pass = GradientPass(policy)
        for layer in lora_layers(policy):
            layer.lora_dropout[ADAPTER] = TrainingDropout(settings["dropout"], gradient_pass)
    vars(policy)["lora"] = settings
    vars(policy)["save_pretrained"] = partial(save_merged, policy)


# Functions that inspect a policy's LoRA adapters or disable them


def lora_of(policy: PreTrainedModel) -> dict[str, Any] | None:
    """Returns the settings of a policy's adapters, or None if it has no adapters."""
    return getattr(policy, "lora", None)


def lora_layers(policy: PreTrainedModel) -> list[Any]:
    """Returns the policy's LoraLayer modules, which peft has added."""
    return [m for m in policy.modules() if hasattr(m, "lora_A") and hasattr(m, "base_layer")]


def adapted_names(policy: PreTrainedModel) -> list[str]:
    """Returns the full names of the layers that have an adapter."""
    return [name for name, module in policy.named_modules() if hasattr(module, "base_layer")]


@contextmanager
def adapters_off(policy: PreTrainedModel) -> Iterator[PreTrainedModel]:
    """Disables a policy's adapters inside the context.

    peft's own switch also clears requires_grad, which sharding strategies have already read. So
    this function sets the private attribute behind that switch.
    """
    # Adapters that an outer context has turned off stay off.
    layers = [x for x in lora_layers(policy) if not getattr(x, "disable_adapters", False)]
    for layer in layers:
        set_private(layer, "_disable_adapters", True, "peft")
        if not layer.disable_adapters:
            raise changed_library("peft", "_disable_adapters does not turn adapters off")
    try:
        yield policy
    finally:
        for layer in layers:
            set_private(layer, "_disable_adapters", False, "peft")


def is_adapter(name: str) -> bool:
    """Returns whether the parameter with this name belongs to an adapter."""
    return ".lora_A." in name or ".lora_B." in name


# Merging LoRA adapters into the base model's weights


def has_transposed_weights(named: Mapping[str, Tensor]) -> bool:
    """Returns whether linear layers are transformers' `Conv1D`, whose weights are [in, out].

    A checkpoint has no modules to inspect, and a square weight has the same shape in both layouts.
    So the shapes of non-square weights are compared with those of their biases, which `Conv1D`
    always has.
    """
    shapes = {name: full_shape(tensor) for name, tensor in named.items()}
    return any(
        shape[1:] == shapes.get(f"{name.removesuffix('weight')}bias") != shape[:1]
        for name, shape in shapes.items()
    )


def plain_name(name: str) -> str:
    """Returns the name that a weight or a module has in the model without adapters."""
    return name.replace(".base_layer", "")


class PolicyWeights:
    """The weights of a policy or of its checkpoint, which may be sharded or in 4 bits.

    Its iterators yield full weights one at a time, to bound the memory, with the names and the
    order of a plain model. If the weights are sharded, all ranks must iterate.

    Args:
        state: the weights, keyed as in a state_dict.
        lora: the LoRA settings, if `state` contains adapters.
        was_conv1d: see `replaces_conv1d`.
        device: the device on which to merge weights that are in host memory; None merges them on
            the CPU.

    Attributes:
        frozen: all weights except the adapters.
    """

    def __init__(
        self,
        state: Mapping[str, Tensor],
        lora: Mapping[str, Any] | None = None,
        was_conv1d: bool = False,
        device: torch.device | None = None,
    ) -> None:
        self.named = with_quant_states(state)
        self.frozen = {name: x for name, x in self.named.items() if not (lora and is_adapter(name))}
        self.lora = lora
        self.scale = lora["alpha"] / lora["r"] if lora else 0.0
        self.is_transposed = was_conv1d or has_transposed_weights(self.named)
        self.device = device

    @classmethod
    def of(cls, policy: PreTrainedModel, device: torch.device | None = None) -> Self:
        # The policy counts as having adapters only if it still has LoRA layers. After peft has
        # merged them, only the settings remain.
        lora = lora_of(policy) if lora_layers(policy) else None
        return cls(stored_weights(policy), lora, replaces_conv1d(policy), device)

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the base model's weights."""
        return next((x.dtype for x in self.frozen.values() if x.is_floating_point()), torch.float32)

    @property
    def merged_dtype(self) -> torch.dtype:
        """The dtype for merged weights: at least float32 if there are adapters.

        Half precision would round away most of what the adapters have learned.
        """
        return torch.promote_types(self.dtype, torch.float32) if self.lora else self.dtype

    @property
    def quantization(self) -> str | None:
        states = map(quant_state, self.frozen.values())
        return next((state.quant_type for state in states if state is not None), None)

    def shapes(self) -> dict[str, torch.Size]:
        """Returns each weight's unsharded shape, matching the output of `base` and `merged`."""
        shapes = {}
        for name, weight in self.frozen.items():
            is_flipped = self.is_transposed and quant_state(weight) is not None
            shape = full_shape(weight)
            shapes[plain_name(name)] = shape[::-1] if is_flipped else shape
        return shapes

    def adapters(self) -> Iterator[tuple[str, Tensor]]:
        return gather_parameters(
            (n, x) for n, x in self.named.items() if self.lora and is_adapter(n)
        )

    def base(self) -> Iterator[tuple[str, Tensor]]:
        """Yields the base model's weights, without the adapters."""
        return ((plain_name(name), self.base_weight(name)) for name in self.frozen)

    def merged(self, dtype: torch.dtype | None = None) -> Iterator[tuple[str, Tensor]]:
        """Yields the weights with adapters merged, in `dtype`; None keeps their dtypes."""
        return ((plain_name(name), self.merged_weight(name, dtype)) for name in self.frozen)

    def adapter(self, name: str) -> tuple[Tensor, Tensor] | None:
        """Returns the LoRA matrices A and B of a frozen weight, or None if it has no adapter."""
        layer = adapter_of_experts(name) or name.removesuffix(".base_layer.weight")
        a, b = (self.named.get(f"{layer}.lora_{x}.{ADAPTER}.weight") for x in "AB")
        return None if a is None or b is None else (a, b)

    def base_weight(self, name: str) -> Tensor:
        weight = self.frozen[name]
        if quant_state(weight) is None:
            return dict(gather_parameters([(name, weight)]))[name]
        values = dequantize(weight, self.device or weight.device)
        return values.T.contiguous() if self.is_transposed else values

    @torch.no_grad()
    def merged_weight(self, name: str, dtype: torch.dtype | None = None) -> Tensor:
        base = self.base_weight(name)
        dtype = dtype if dtype and base.is_floating_point() else base.dtype
        adapter = self.adapter(name)
        if adapter is None:
            return base.to(dtype)
        base = base.to(self.device) if base.is_cpu else base
        return (base.float() + self.change(adapter, base)).to(dtype)

    @torch.no_grad()
    def engine_weight(self, name: str, dtype: torch.dtype | None) -> Tensor:
        """Returns a weight with its adapter merged, for an inference engine in `dtype`.

        `dtype` is None if it is unknown. In half precision, a weight that has an adapter is rounded
        stochastically, so that the adapter's small change is not lost. 4-bit weights and the
        weights of experts are exceptions.
        """
        adapter = self.adapter(name)
        if adapter is None:
            return self.base_weight(name)
        # A 4-bit weight is rounded to the nearest value, not stochastically. This imitates the
        # trainer, which rounds a 4-bit layer's output before it adds the adapter's output; see
        # `rounds_once`.
        is_quantized = quant_state(self.frozen[name]) is not None
        # An MoE layer's expert weights are also rounded to the nearest value, not stochastically.
        # The trainer rounds them the same way.
        is_experts = adapter_of_experts(name) is not None
        if dtype is None or dtype not in DROPPED_BITS or is_quantized or is_experts:
            return self.merged_weight(name, dtype)
        # Rounds the base weight to `dtype` before adding the adapter, as training in that dtype
        # does.
        base = self.base_weight(name).to(dtype)
        base = base.to(self.device) if base.is_cpu else base
        merged = self.change(adapter, base).add_(base)
        return round_stochastically(merged, dtype, seed=zlib.crc32(name.encode()))

    def change(self, adapter: tuple[Tensor, Tensor], base: Tensor) -> Tensor:
        """Returns the float32 matrix that an adapter adds to its frozen weight."""
        with gathered_in_place(adapter):
            # After a fit, ZeRO-3's small parameters are on the CPU, and the others on the GPU.
            a, b = (full_tensor(x.data).to(base.device, torch.float32) for x in adapter)
            if base.dim() == 3:
                return expert_products(a, b, len(base)).mul_(self.scale)
            change: Tensor = self.scale * (b @ a)
        return change.T if self.is_transposed else change


def count_base_parameters(policy: PreTrainedModel) -> int:
    """Counts a policy's parameters without its adapters, even if it is sharded."""
    weights = (p for name, p in policy.named_parameters() if not is_adapter(name))
    return sum(full_shape(p).numel() for p in weights)


def model_name(policy: PreTrainedModel) -> str:
    """Describes a policy's class and size without adapters, for comparison with a checkpoint."""
    return f"{type(policy).__name__} of {count_base_parameters(policy):,} parameters"


def engine_weights(algo: Any, dtype: str) -> Iterator[tuple[str, Tensor]]:
    """Returns the policy's weights with adapters merged, for an inference engine in `dtype`.

    See `merged_weights`.
    """
    return merged_weights(algo.policy, algo.device, getattr(torch, dtype, None))


def merged_weights(
    policy: PreTrainedModel,
    device: torch.device | None = None,
    engine_dtype: torch.dtype | None = None,
) -> Iterator[tuple[str, Tensor]]:
    """Yields a policy's full weights with adapters merged; see `PolicyWeights`."""
    weights = PolicyWeights.of(policy, device)
    for name in weights.frozen:
        yield plain_name(name), weights.engine_weight(name, engine_dtype)


def save_merged(policy: PreTrainedModel, *arguments: Any, **options: Any) -> None:
    """Saves a LoRA policy with its adapters merged; replaces the policy's `save_pretrained`.

    transformers' own method would write peft's names of the weights, which transformers then cannot
    load. All ranks must call this function if the weights are sharded.
    """
    is_first = world()[0] == 0
    weights = PolicyWeights.of(policy)
    if options.get("state_dict") is None:
        options["state_dict"] = collect_on_cpu(weights.merged(weights.merged_dtype), keep=is_first)
    if is_first:
        plain_view(policy, weights.merged_dtype).save_pretrained(*arguments, **options)


# Functions that restore the policy's initial adapters, so that it can serve as the reference model


def keep_initial_adapters(policy: PreTrainedModel) -> None:
    """Copies the adapters of an earlier training, so that `initial_policy` can use them.

    All ranks must call it if the weights are sharded.
    """
    for layer in lora_layers(policy):
        named = [("A", layer.lora_A[ADAPTER].weight), ("B", layer.lora_B[ADAPTER].weight)]
        a, b = collect_on_cpu(gather_parameters(named), keep=True).values()
        layer.initial_adapter = (a, b) if b.any() else None


def add_initial_adapter(layer: Any, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
    """Adds the output of a layer's initial LoRA adapter to the layer's output.

    This forward hook computes it in the same way as for the adapter that is being trained.
    """
    dtype = layer.lora_A[ADAPTER].weight.dtype
    layer.initial_adapter = tuple(x.to(output.device, dtype) for x in layer.initial_adapter)
    a, b = layer.initial_adapter
    if rounds_once(layer):
        with adapter_precision(layer, output):
            inner = nn.functional.linear(inputs[0].to(product_dtype(a)), a)
            change = nn.functional.linear(inner * layer.scaling[ADAPTER], b)
        return linear_plus(layer.base_layer, inputs[0], change)
    inner = nn.functional.linear(inputs[0].to(product_dtype(a)), a)
    total: Tensor = output + nn.functional.linear(inner, b) * layer.scaling[ADAPTER]
    return total.to(output.dtype)


@contextmanager
def initial_policy(policy: PreTrainedModel) -> Iterator[PreTrainedModel]:
    """Temporarily resets a LoRA policy to its initial state, which is the reference model.

    Adapters that were trained before this run still apply, with their initial weights.
    """
    with adapters_off(policy), ExitStack() as hooks:
        for layer in lora_layers(policy):
            if getattr(layer, "initial_adapter", None) is not None:
                hooks.enter_context(layer.register_forward_hook(add_initial_adapter))
        yield policy
