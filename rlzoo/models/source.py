"""Where a policy comes from: a name, a loaded model, or a function that builds it."""

import copy
import os
import shutil
import tempfile
import weakref
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self

import torch
from torch import nn
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models import loaded
from rlzoo.models.adapter_paths import local_base, with_base
from rlzoo.models.checks import AUTO, inherit_checks
from rlzoo.models.dequantization import set_config_dtype
from rlzoo.models.gather import is_partitioned
from rlzoo.models.gradient_checkpointing import is_checkpointing
from rlzoo.models.images import expect_images
from rlzoo.models.initial_weights import refuse_second_quantization, refuse_unmerged_adapter
from rlzoo.models.loading import (
    explain_errors,
    freeze_other_modalities,
    has_remote_code,
    weight_files,
)
from rlzoo.models.lora.adapters import add_lora, lora_of
from rlzoo.models.lora.continuing import continued_settings, is_continued
from rlzoo.models.lora.from_peft import (
    adopt_adapters,
    has_adapters,
    settings_of_config,
    settings_without_towers,
)
from rlzoo.models.lora.merged_rounding import computing_in
from rlzoo.models.lora.merging import quantization_error
from rlzoo.models.lora.notices import (
    announce_adapter,
    check_adapter_was_loaded,
)
from rlzoo.models.paths import LOADED_MODEL, model_directory
from rlzoo.models.policy import (
    IMAGES_REFUSED,
    DequantizedFactory,
    check_when_placed,
    load_policy,
    set_checkpointing,
    without_lora,
)
from rlzoo.models.quantization import (
    Quantization,
    check_quantization,
    prepare_quantized,
    quantization_of,
)
from rlzoo.models.wrappers import is_peft
from rlzoo.types import PolicyFactory
from rlzoo.utils.introspection import check_arguments
from rlzoo.utils.signatures import call_signature

Policy = str | os.PathLike[str] | nn.Module | PolicyFactory


class TemporaryFolder:
    """A folder that exists as long as its owner or any deep copy of the owner does."""

    def __init__(self) -> None:
        self.path = tempfile.mkdtemp(prefix=LOADED_MODEL)
        weakref.finalize(self, shutil.rmtree, self.path, ignore_errors=True)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self


class PolicySource:
    """Builds a policy and copies of it, and describes the policy before it is built.

    A model that is given by name is loaded anew for each copy. If the user passes a model object,
    the first `build` returns that object, so that it is the one that trains. Further copies are
    made from memory.

    Args:
        policy: the directory or hub name of a model or of a peft adapter; a transformers model, or
            a peft model with LoRA; or a function that returns such a model.
        lora: settings of low-rank adapters, see `rlzoo.models.lora`, or a `peft.LoraConfig`; None
            adds no adapters.
        quantization: the 4-bit format of the frozen weights; None keeps the policy's own format.

    Attributes:
        path: the directory or hub name with the model's configuration and tokenizer. For a loaded
            model it is a temporary directory, or the original location if the model has remote
            code. For a function it is None until `find_path`.
        name: the directory or hub name that the model was loaded from; None if there is none.
        options: the other arguments of `load_policy`, with their defaults; empty without `path`.
    """

    def __init__(
        self,
        policy: Policy,
        lora: Mapping[str, Any] | None = None,
        quantization: Quantization | None = None,
    ) -> None:
        if is_peft(lora, "PeftConfig"):
            lora = settings_of_config(lora)
        self.lora = lora
        self.quantization = quantization
        # The user's model object, or the first model that the user's function has returned.
        self.model: PreTrainedModel | None = None
        self.is_prepared = False
        self.compute_dtype: torch.dtype | None = None
        self.keeps_bfloat16 = False
        # True if the run is known to resume from a checkpoint, which will overwrite the model's
        # trainable weights.
        self.is_resumed = False
        self.is_taken = False  # whether `build` has already returned a model
        if isinstance(policy, str | os.PathLike):
            policy = partial(load_policy, os.fspath(policy), gradient_checkpointing="auto")
        # `policy` may be None, for an algorithm that is only used to call its hooks.
        if policy is not None and not callable(policy):
            raise UserError(
                f"policy={policy!r:.80} is not a model. Pass the directory or hub name of a model,"
                " a loaded model, or a function that returns one."
            )
        self.factory: PolicyFactory | None = None if isinstance(policy, nn.Module) else policy
        self.options = check_arguments(load_policy, load_policy, loading_options(self.factory))
        self.path: str | None = self.options.pop("path", None)
        if self.path is not None:
            self.path = with_base(self.path, self.options["base_model"])
        self.name = self.path
        self.loads_by_name = self.path is not None
        if isinstance(policy, nn.Module):
            self.model = self.check(policy)
            self.find_path()
        elif self.loads_by_name:
            self.add_option("lora", lora)
            self.add_option("quantization", quantization)
            check_quantization(self.options["quantization"], self.options["lora"])
            self.inspect_adapter()

    def inspect_adapter(self) -> None:
        """Takes the settings of an adapter that keeps training."""
        assert self.path is not None
        lora = self.options["lora"]
        if is_continued(lora):
            lora = continued_settings(lora, self.path, self.options["trust_remote_code"])
            self.options["lora"] = lora
            self.lora = self.lora and lora
        elif self.options["quantization"] and local_base(self.path, Path()):
            # Loading checks this too, but a dry run loads nothing.
            raise quantization_error(self.path)

    def check_initial_weights(self) -> None:
        """Raises a UserError if a new run would not start from the weights that the user meant."""
        path = self.options.get("init_from") or self.name
        if path is None:
            return
        if self.loads_by_name and not self.options["ignore_adapter"]:
            refuse_unmerged_adapter(path)
        quantization = self.options.get("quantization")
        # An adapter that keeps training stays separate from the 4-bit weights, and loses nothing.
        if quantization and not is_continued(self.options["lora"]):
            refuse_second_quantization(path, quantization)

    def use_precision(self, compute_dtype: torch.dtype | None, keeps_bfloat16: bool) -> None:
        """Adapts the models that are built from now on to a Trainer's precision.

        Args:
            compute_dtype: the half precision in which the Trainer computes, if any.
            keeps_bfloat16: whether a loaded bfloat16 model trains without conversion to float32.
        """
        self.compute_dtype = compute_dtype
        self.keeps_bfloat16 = keeps_bfloat16
        if self.model is not None and "dtype" in self.options:
            self.options["dtype"] = self.options_of(self.model)["dtype"]

    def add_option(self, name: str, value: Any) -> None:
        """Passes an algorithm's setting, such as `lora`, to `load_policy`, unless it is None."""
        if value is None:
            return
        if self.options[name] not in (None, value):
            raise UserError(
                f"{name}={value}, but the policy has {name}={self.options[name]}. Set only one of"
                " them."
            )
        self.set_option(name, value)

    def set_option(self, name: str, value: Any) -> None:
        """Changes an argument of `load_policy` for the models that are built from now on.

        If the policy was not given by name, only `gradient_checkpointing` and `images` can change.
        """
        self.options[name] = value
        if self.factory is not None and self.loads_by_name:
            self.factory = partial(self.factory, **{name: value})

    def require_images(self) -> None:
        """Makes the models that are built from now on accept images as input."""
        if self.options.get("images") is False:
            raise UserError(IMAGES_REFUSED)
        self.set_option("images", True)

    @property
    def reads_images(self) -> bool:
        return self.options.get("images") is True

    @property
    def initial_model_path(self) -> str | None:
        """The `init_from` path if it points to a model with weight files, otherwise None.

        It is None for a checkpoint, and for a model that no longer exists.
        """
        path: str = self.options.get("init_from") or ""
        if not path:
            return None
        try:
            files = explain_errors(path, lambda: weight_files(model_directory(path)))
        except UserError:
            return None
        return path if files else None

    def find_path(self) -> str:
        """Returns the directory or hub name that has the model's config and tokenizer (`path`).

        If the policy is given as a function, the model is built first, and kept for `build`.
        """
        if self.path is not None:
            return self.path
        model = self.first_model()
        self.name = model.name_or_path or None
        self.options = self.options_of(model) | self.options
        if self.name is not None and has_remote_code(model):
            # Use the model's original directory or hub name, because its remote code is there.
            self.path = self.name
            return self.path
        self.folder = TemporaryFolder()
        self.path = self.folder.path
        loaded.write_description(model, Path(self.path))
        return self.path

    def build(self) -> PreTrainedModel:
        """Returns a model with the policy's initial weights.

        All copies must be built before training begins.
        """
        if self.loads_by_name:
            if not self.is_taken:
                announce_adapter(self.find_path(), self.options["lora"])
            self.is_taken = True
            with computing_in(self.compute_dtype):
                return self.initial_model()
        model = self.another_model() if self.is_taken else self.initial_model()
        self.is_taken = True
        set_checkpointing(model, self.options.get("gradient_checkpointing", False), "The policy")
        return model

    def initial_model(self) -> PreTrainedModel:
        """Returns a model with the policy's initial weights; the caller must not modify it.

        The result may be the policy itself.
        """
        if self.factory is not None and self.loads_by_name:
            return self.factory()
        model = self.first_model()
        if not self.is_prepared:
            self.prepare(model)
            self.is_prepared = True
        return model

    @property
    def engine_factory(self) -> PolicyFactory:
        """The function that builds an inference engine's model, which has no adapters.

        Weight syncs give that model the merged weights.
        """
        if self.factory is not None and self.loads_by_name:
            return without_lora(self.factory)
        is_quantized = self.options.get("quantization") is not None
        return DequantizedFactory(self.engine_model) if is_quantized else self.engine_model

    # Policies that are given as a model object or a function

    def first_model(self) -> PreTrainedModel:
        """Returns the user's model object, or the first model built by the user's function."""
        if self.model is None:
            assert self.factory is not None
            self.model = self.check(self.factory())
        return self.model

    def another_model(self) -> PreTrainedModel:
        """Builds another model with the user's model function, or else copies the first model.

        The first model is copied if there is no function, if the function returns the same object
        again, or if a second call could replace the first model's LoRA adapters.
        """
        first = self.initial_model()
        # Do not call the user's model-building function again if the first model has LoRA adapters.
        # A second call of `lambda: get_peft_model(model, ...)` would replace those adapters. A
        # model that ZeRO-3 shards is exempt from this rule.
        is_safe = lora_of(first) is None or any(map(is_partitioned, first.parameters()))
        if self.factory is not None and is_safe:
            model = self.factory()
            if model is not first:
                model = self.check(model)
                self.prepare(model)
                # The function may draw random weights, such as the embeddings of new tokens.
                loaded.copy_weights(first, model)
                return model
        return copy.deepcopy(first)

    def engine_model(self) -> PreTrainedModel:
        initial = self.initial_model()
        model = loaded.merged_copy(initial)
        inherit_checks(initial, model)
        if self.reads_images:
            expect_images(model, "The policy")
        return model

    def check(self, given: nn.Module) -> PreTrainedModel:
        """Returns the transformers model inside a user's model object, such as a PeftModel.

        Raises a UserError if the model cannot be trained.
        """
        model = loaded.check_model(given)
        is_adapted = has_adapters(model)
        if is_continued(self.lora):
            raise UserError(
                f"lora={self.lora} needs the folder or hub name of an adapter as the policy. Remove"
                " lora=: a loaded peft model keeps training its adapter anyway."
            )
        if is_adapted and self.lora is not None:
            raise UserError(
                f"lora={self.lora} adds adapters, but the policy already has adapters. Remove lora="
                " to train the existing ones, or merge them first with peft's merge_and_unload()."
            )
        if self.quantization not in (None, quantization_of(model)):
            raise UserError(
                f"quantization={self.quantization} is applied at load time, but the policy is"
                " already loaded. Pass its directory, or load it with a"
                " BitsAndBytesConfig(load_in_4bit=True,"
                f" bnb_4bit_quant_type={self.quantization!r})."
            )
        if is_adapted or self.lora is not None:
            return model
        check_quantization(quantization_of(model), lora=None)
        loaded.check_trainable(model)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        if any(parameter.dtype == torch.float16 for parameter in trained):
            raise UserError(
                "Training float16 weights produces NaNs on the first update. Load the model with"
                " dtype=torch.float32, or add lora={'r': 16}."
            )
        return model

    def prepare(self, model: PreTrainedModel) -> None:
        """Sets up a user's model in place, as `load_policy` sets up a model that it loads."""
        # Turns off kernels from the hub, which newer versions of transformers load by default.
        model.use_kernels = False
        loaded.unshare_weights(model)
        if self.needs_float32(model):
            set_config_dtype(model.float(), torch.float32)
        loaded.restore_rotary_frequencies(model)
        prepare_quantized(model)
        loaded.disable_module_noise(model)
        freeze_other_modalities(model)
        if self.reads_images:
            expect_images(model, "The policy")
        if has_adapters(model):
            check_adapter_was_loaded(model)
            adopt_adapters(model)
        else:
            # Removes the LoRA settings that remain on a model after peft has merged its adapters.
            vars(model).pop("lora", None)
        if self.path is not None:
            check_when_placed(model, "The policy", self.options["attention"])
        if self.lora is not None:
            add_lora(model, self.lora)

    def needs_float32(self, model: PreTrainedModel) -> bool:
        """Returns whether a user's model has trainable bfloat16 weights, which would lose updates.

        LoRA's adapters are always float32, and ZeRO-3 chooses the dtype of its shards.
        """
        if self.keeps_bfloat16 or self.lora is not None or has_adapters(model):
            return False
        weights = (x for x in model.parameters() if x.requires_grad and not is_partitioned(x))
        return any(weight.dtype == torch.bfloat16 for weight in weights)

    def options_of(self, model: PreTrainedModel) -> dict[str, Any]:
        """Returns the `load_policy` arguments that match an already loaded model."""
        attention = model.config._attn_implementation
        dtype = torch.float32 if self.needs_float32(model) else loaded.weight_dtype(model)
        return {
            "dtype": str(dtype).removeprefix("torch."),
            "attention": AUTO if attention == "sdpa" else attention,
            "gradient_checkpointing": is_checkpointing(model) or "auto",
            "trust_remote_code": has_remote_code(model),
            "init_from": None,
            "lora": settings_without_towers(model) if has_adapters(model) else self.lora,
            "quantization": quantization_of(model),
        }


def loading_options(policy: PolicyFactory | None) -> dict[str, Any]:
    """Returns the arguments of a `partial(load_policy, ...)` as a dict.

    The dict is empty for any other function.
    """
    if not isinstance(policy, partial) or policy.func is not load_policy:
        return {}
    arguments = call_signature(load_policy).bind(*policy.args, **policy.keywords)
    arguments.apply_defaults()
    return dict(arguments.arguments)
