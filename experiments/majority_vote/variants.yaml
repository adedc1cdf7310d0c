title: "GRPO on arithmetic, from the shipped tiny policy"
label: reward
reference: answers
drift: false
common:
  - algo=grpo
  - sampler=uniform
  - engine=transformers
  - lr=1e-4
  - data=file
  - data.val_path=outputs/majority_vote_data/val.jsonl
  - datamodule.responses_per_prompt=16
  - datamodule.responses_per_step=128
  - datamodule.val_responses=4
  - limits.max_responses=2048
  - val_every=0
  - logger=csv
  - report=false
  - callbacks.export=null
  - callbacks.checkpoint=null
variants:
  majority_vote: [reward=majority_vote, data.path=outputs/majority_vote_data/questions.jsonl]
  answers: [reward=math, data.path=outputs/majority_vote_data/answered.jsonl]
