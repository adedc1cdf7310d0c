"""What GPT-2 makes of padding on the left if it gets no positions, as in TRL's GRPOTrainer.

Prints the mean log-prob, in nats, that GPT-2 gives the tokens of 16 responses of its own.
"""

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from experiments.sentiment.held_out import GPT2, MAX_TOKENS


@torch.no_grad()
def main() -> None:
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(GPT2)
    model = AutoModelForCausalLM.from_pretrained(GPT2).eval()
    end = tokenizer.eos_token_id
    prompts = tokenizer(["This movie was"] * 16, return_tensors="pt")
    texts = model.generate(
        **prompts, max_new_tokens=MAX_TOKENS, do_sample=True, top_k=0, pad_token_id=end
    )
    for padding in (0, 1, 3):
        ids = torch.cat([torch.full((16, padding), end), texts], 1)
        mask = torch.ones_like(ids)
        mask[:, :padding] = 0
        positions = (mask.cumsum(-1) - 1).clamp(min=0)
        for name, given in (("no positions", None), ("positions", positions)):
            logits = model(ids, attention_mask=mask, position_ids=given).logits[:, :-1]
            logprobs = logits.log_softmax(-1).gather(-1, ids[:, 1:, None])[:, -MAX_TOKENS:]
            print(f"{padding} padding tokens, {name}: {logprobs.mean():.2f}")


if __name__ == "__main__":
    main()
