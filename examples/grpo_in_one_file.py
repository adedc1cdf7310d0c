"""GRPO (arXiv:2402.03300) as one plain PyTorch loop over rlzoo's loss, data and verifier.

    python examples/grpo_in_one_file.py

Trains the policy that rlzoo ships (0.9M parameters) on generated arithmetic problems, and prints
the mean reward of each rollout step and the accuracy on validation problems. It takes a few
minutes on a CPU. The gradient is that of `python -m rlzoo.run algo=grpo`, which also offers fast
inference engines, several GPUs, checkpoints and logs.

One rollout step:
1. Generate a group of responses to each prompt.
2. Reward a response with 1 if its final answer is correct, else with 0.
3. Standardize the rewards of each group: these are the advantages.
4. Make several optimizer steps on PPO's clipped surrogate loss.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.learning.advantages import group_advantages
from rlzoo.learning.losses import clipped_surrogate_loss
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer, response_text
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.types import BatchRow, Prompt, collate

ROLLOUT_STEPS = 24
PROMPTS_PER_STEP = 16
GROUP_SIZE = 8  # responses per prompt
# Optimizer steps per rollout step (one batch of generated responses).
UPDATES_PER_STEP = 4
# The number of rollout steps between validations.
VALIDATE_EVERY = 8
MAX_RESPONSE_TOKENS = 96
TEMPERATURE = 1.0
LEARNING_RATE = 1e-4


@torch.no_grad()
def generate(policy: PreTrainedModel, prompts: Sequence[Prompt], group_size: int) -> list[Tensor]:
    """Generates `group_size` responses per prompt; returns their token ids in prompt order.

    A response includes its end-of-sequence token. With `group_size=1`, decoding is greedy.
    """
    width = max(len(prompt.token_ids) for prompt in prompts)
    # [prompts, tokens of the longest prompt], padded on the left
    input_ids = torch.zeros(len(prompts), width, dtype=torch.long)
    attention_mask = torch.zeros_like(input_ids)
    for i, prompt in enumerate(prompts):
        input_ids[i, width - len(prompt.token_ids) :] = torch.tensor(prompt.token_ids)
        attention_mask[i, width - len(prompt.token_ids) :] = 1
    sampling = {"temperature": TEMPERATURE, "top_k": 0, "top_p": 1.0}
    sequences = policy.generate(
        input_ids=input_ids,
        attention_mask=attention_mask,
        max_new_tokens=MAX_RESPONSE_TOKENS,
        num_return_sequences=group_size,
        do_sample=group_size > 1,
        **(sampling if group_size > 1 else {}),
    )
    is_end = sequences[:, width:] == policy.generation_config.eos_token_id
    lengths = [int(row.int().argmax()) + 1 if row.any() else len(row) for row in is_end]
    return [row[:length] for row, length in zip(sequences[:, width:], lengths, strict=True)]


@torch.no_grad()
def score(policy: PreTrainedModel, rows: Sequence[BatchRow]) -> list[Tensor]:
    """Returns the log-probs of each row's response tokens under the current policy."""
    logprobs = response_scores(policy, collate(rows), TEMPERATURE).logprobs  # [N, T]
    return [row[: len(r.response_ids)] for row, r in zip(logprobs, rows, strict=True)]


def training_rows(
    rows: Sequence[BatchRow], old_logprobs: Sequence[Tensor], rewards: Tensor, group_ids: Tensor
) -> list[BatchRow]:
    """Adds advantages and old log-probs to N rows. A row is a prompt with one response.

    Args:
        old_logprobs: N x [L] log-probs under the policy that generated the responses, in nats.
        rewards: [N] the reward of each response.
        group_ids: [N], the same for all responses to one prompt.
    """
    advantages = group_advantages(rewards, group_ids).tolist()
    values = zip(rows, old_logprobs, advantages, strict=True)
    return [row._replace(tokens={"old_logprobs": o, "advantages": a}) for row, o, a in values]


def grpo_loss(policy: PreTrainedModel, rows: Sequence[BatchRow]) -> Tensor:
    """Returns the clipped surrogate loss, averaged over all response tokens in `rows`."""
    batch = collate(rows)
    loss = clipped_surrogate_loss(
        response_scores(policy, batch, TEMPERATURE).logprobs,
        batch.old_logprobs,
        batch.advantages,
        batch.weights,  # 1 on response tokens, 0 on padding
        clip_low=0.2,
        clip_high=0.2,
        dual_clip=3.0,
    )
    return loss.loss_sum / batch.weights.sum()


def main() -> None:
    torch.manual_seed(0)
    policy = load_policy("tiny", attention="sdpa")
    tokenizer = load_tokenizer("tiny")
    policy.generation_config.pad_token_id = tokenizer.pad_token_id
    policy.generation_config.eos_token_id = tokenizer.eos_token_id
    optimizer = torch.optim.AdamW(policy.parameters(), lr=LEARNING_RATE, betas=(0.9, 0.95))

    data = ArithmeticPrompts(num_train=ROLLOUT_STEPS * PROMPTS_PER_STEP, num_val=128)
    train, val = (
        PromptTemplate().encode(data.load(split), tokenizer, max_prompt_tokens=128)
        for split in ("train", "val")
    )
    order = torch.randperm(len(train)).tolist()

    with MathReward() as math_reward:

        def reward(prompts: Sequence[Prompt], responses: Sequence[Tensor]) -> Tensor:
            """Returns one reward per response, [N]: 1 for a correct final answer, otherwise 0."""
            texts = [response_text(tokenizer, response) for response in responses]
            return math_reward(prompts, texts, [False] * len(texts)).rewards

        for step in range(ROLLOUT_STEPS + 1):
            if step % VALIDATE_EVERY == 0:
                accuracy = reward(val, generate(policy, val, group_size=1)).mean()
                print(f"step {step:3}  validation accuracy {accuracy:.3f}", flush=True)
            if step == ROLLOUT_STEPS:
                break

            first = step * PROMPTS_PER_STEP
            prompts = [train[i] for i in order[first : first + PROMPTS_PER_STEP]]
            responses = generate(policy, prompts, GROUP_SIZE)
            group_ids = torch.arange(PROMPTS_PER_STEP).repeat_interleave(GROUP_SIZE)
            repeated = [prompts[i] for i in group_ids]
            rewards = reward(repeated, responses)

            rows = [BatchRow(p.token_ids, r) for p, r in zip(repeated, responses, strict=True)]
            rows = training_rows(rows, score(policy, rows), rewards, group_ids)
            for update in torch.randperm(len(rows)).chunk(UPDATES_PER_STEP):
                grpo_loss(policy, [rows[i] for i in update]).backward()
                torch.nn.utils.clip_grad_norm_(policy.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            print(f"step {step + 1:3}  mean reward {rewards.mean():.3f}", flush=True)


if __name__ == "__main__":
    main()
