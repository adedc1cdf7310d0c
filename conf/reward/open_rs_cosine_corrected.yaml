# open-rs, experiment 3, as in the paper: a cosine reward for the length in tokens, and format
defaults:
  - open_rs
  - _self_
parts:
  accuracy:
    weight: 0.0            # decides correctness only
  cosine:
    _target_: rlzoo.rewards.parts.cosine
    weight: 2.0            # recipes/grpo.yaml
    max_length: ${datamodule.max_response_tokens}  # length limit, in tokens
    right: [1.0, 0.5]      # correct: reward of an empty response, and at max_length; paper
    wrong: [-1.0, -0.5]    # wrong: the same; short wrong answers get least; paper
