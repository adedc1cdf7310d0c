"""Policy, initial policy and critic, as plain models of transformers that read one sequence."""

import copy
import math
from pathlib import Path

import peft
import torch
from torch import Tensor, nn
from transformers import AutoModelForCausalLM, TopKLogitsWarper, TopPLogitsWarper

from tests.reference.naive.stored_run import Response, StoredRun

TINY = Path(__file__).parents[3] / "rlzoo" / "models" / "tiny"


def load_model(path: str | Path) -> nn.Module:
    path = TINY if path == "tiny" else path
    return AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).eval()


def trainable(module: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in module.parameters() if parameter.requires_grad]


def input_ids(response: Response) -> Tensor:
    return torch.tensor([response.prompt + response.tokens[:-1]])


class Models:
    def __init__(self, run: StoredRun) -> None:
        self.run = run
        self.initial = load_model(run.config["model"]["path"])
        self.policy = self.trainable_copy()
        self.parameter_groups = {"policy": trainable(self.policy)}
        if run.algo.name == "PPO":
            self.add_critic()

    def trainable_copy(self) -> nn.Module:
        model = copy.deepcopy(self.initial)
        if lora := self.run.config["model"]["lora"]:
            config = peft.LoraConfig(
                r=lora["r"],
                lora_alpha=lora.get("alpha", 32),
                target_modules=lora.get("target_modules", "all-linear"),
            )
            torch.manual_seed(self.run.config["seed"])
            peft.inject_adapter_in_model(config, model)
        return model

    def add_critic(self) -> None:
        self.value_head = nn.Linear(self.policy.config.hidden_size, 1)
        nn.init.zeros_(self.value_head.weight)
        nn.init.zeros_(self.value_head.bias)
        self.parameter_groups["critic"] = trainable(self.value_head)
        if self.run.algo.critic == "shared":
            self.critic = self.policy.base_model
        else:
            self.critic = self.trainable_copy().base_model
            self.parameter_groups["critic"] += trainable(self.critic)

    def logprobs(self, model: nn.Module, response: Response) -> tuple[Tensor, Tensor]:
        """Returns the log-probs of the response's tokens, [T], and of all tokens, [T, V].

        Only the first are normalized over the tokens that could have been sampled.
        """
        logits = model(input_ids(response), use_cache=False).logits[0, -response.length :]
        distributions = (logits / self.run.data.temperature).log_softmax(-1)
        sampled = range(response.length), response.tokens
        if response.excluded_tokens is None:
            response.excluded_tokens = self.truncate(distributions.detach()).isinf()
            response.excluded_tokens[sampled] = False
        kept = distributions.masked_fill(response.excluded_tokens, -math.inf)
        if response.excluded_tokens.any():
            kept = kept.log_softmax(-1)
        return kept[sampled], distributions

    def truncate(self, distributions: Tensor) -> Tensor:
        data = self.run.data
        if data.top_k:
            distributions = TopKLogitsWarper(data.top_k)(None, distributions)
        if data.top_p < 1:
            distributions = TopPLogitsWarper(data.top_p)(None, distributions)
        return distributions

    def values(self, response: Response) -> Tensor:
        """Returns the critic's value at the position before each token, [T]."""
        hidden = self.critic(input_ids(response), use_cache=False).last_hidden_state
        return self.value_head(hidden[0, -response.length :])[:, 0]

    def gradient_norm(self, response: Response) -> float:
        """Returns GVM's norm of one response, by a backward pass (docs/formulas.md 9.2)."""
        sampler = self.run.sampler
        head = self.policy.lm_head
        head_weight = head.weight
        if sampler.norm_of == "head":
            # A copy is neither frozen nor tied to the input embedding.
            head.weight = nn.Parameter(head_weight.detach().clone())
        modules = {
            "head": head,
            "lm_head": head,
            "embed_tokens": self.policy.get_input_embeddings(),
            "last_layer": self.policy.base_model.layers[-1],
            "full": self.policy,
        }
        logp, _ = self.logprobs(self.policy, response)
        total = logp.sum() if sampler.logprob == "sum" else logp.mean()
        gradients = torch.autograd.grad(total, trainable(modules[sampler.norm_of]))
        head.weight = head_weight
        return math.hypot(*(gradient.double().norm() for gradient in gradients))

    def merged_weight(self, name: str) -> Tensor:
        """Returns a parameter of the policy, with its adapter added."""
        path, _, kind = name.rpartition(".")
        layer = self.policy.get_submodule(path)
        if kind == "weight" and hasattr(layer, "lora_A"):
            return layer.weight + layer.get_delta_weight("default")
        return getattr(layer, kind)
