"""Finds how a model turns the output of its head into logits.

Gemma 2 caps the output, Cohere and Granite scale it, and Muse Glimmer does both. The transform is
read from config.json. If the result differs from the model's own `forward`, `rlzoo.models.checks`
measures the transform instead.
"""

import math
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import PretrainedConfig, PreTrainedModel

CAPS = ("final_logit_softcapping", "logits_soft_cap", "output_logit_soft_cap")
# Config keys whose values multiply the logits.
FACTORS = ("logit_scale", "lm_head_multiplier")
# Config keys whose values divide the logits, or the hidden states before the head.
DIVISORS = ("logits_scaling",)
# In these model families, the config keys in `DIVISORS` multiply the logits instead of dividing
# them.
MULTIPLIED = ("hyperclovax",)
# Config keys that a family has but transformers ignores.
UNUSED = {"mpt": ("logit_scale",)}

# The attribute in which a model keeps its measured transform.
MEASURED = "measured_logit_transform"
# The head outputs with which a transform is measured. The first is far below any soft cap, and the
# other two are far above it.
PROBE_OUTPUTS = (2.0**-6, 2.0**30, 2.0**31)


class LogitTransform(NamedTuple):
    """Scales and soft-caps the LM head's output z: logits = cap * tanh(scale * z / cap).

    Without a cap, the logits are scale * z.
    """

    scale: float = 1.0
    cap: float | None = None

    def __call__(self, raw: Tensor) -> Tensor:
        logits = raw if self.scale == 1.0 else raw * self.scale
        return logits if self.cap is None else (logits / self.cap).tanh() * self.cap

    def slope(self, logits: Tensor) -> Tensor | float:
        """Returns the derivative of the logits with respect to the head's output.

        It is computed from the `logits` themselves.
        """
        if self.cap is None:
            return self.scale
        return self.scale * (1 - (logits / self.cap).square())


PLAIN = LogitTransform()


def transform_of(policy: PreTrainedModel) -> LogitTransform:
    """Returns a model's logit transform: the measured one, or else the one in its config.

    A model without a config gets `PLAIN`.
    """
    measured: LogitTransform | None = vars(policy).get(MEASURED)
    if measured is not None:
        return measured
    config = getattr(policy, "config", None)
    if not isinstance(config, PretrainedConfig):
        return PLAIN
    config = config.get_text_config()
    scale = 1.0
    divides = config.model_type not in MULTIPLIED
    for key in (*FACTORS, *DIVISORS):
        value = getattr(config, key, None)
        if value is not None and key not in UNUSED.get(config.model_type, ()):
            scale *= 1 / value if key in DIVISORS and divides else value
    caps = [cap for key in CAPS if (cap := getattr(config, key, None)) is not None]
    return LogitTransform(float(scale), float(caps[0]) if caps else None)


@torch.no_grad()
def measure_transform(policy: PreTrainedModel, token: Tensor) -> LogitTransform | None:
    """Measures the scale and the soft cap that a model's `forward` applies to its head's output.

    The head's output is replaced with known float32 values. The result therefore depends on neither
    the weights nor their dtype, so all copies of a model and all resumes of a run agree on it.
    The caller must check that the result also fits real logits.

    Args:
        token: any valid token id, as a scalar on the model's device.

    Returns:
        None if the logits fit no positive scale.
    """

    def replace_output(module: nn.Module, arguments: Any, output: Tensor) -> Tensor:
        values = torch.tensor(PROBE_OUTPUTS, dtype=torch.float32, device=output.device)
        return values.repeat_interleave(output.numel() // len(values)).view(output.shape)

    with policy.get_output_embeddings().register_forward_hook(replace_output):
        logits = policy(input_ids=token.repeat(len(PROBE_OUTPUTS), 1), use_cache=False).logits
    small, large, larger = logits.flatten(1).amax(1).tolist()
    if not 0 < small < large < math.inf:
        return None
    if large != larger:
        return LogitTransform(small / PROBE_OUTPUTS[0])
    return LogitTransform(large * math.atanh(small / large) / PROBE_OUTPUTS[0], cap=large)
