# Settings of every suite; conf/data has the questions
_target_: rlzoo.evaluation.suites.Suite
path: null               # a local copy: file or folder; null: the hub
files: []                # possible names of a local copy, without suffix
split: test              # the split of the data
by: []                   # columns to group results by, such as subject and level
math_verify: false       # also report avg@k by math-verify alone
end_of_turn: null        # for rlzoo evaluate; see conf/evaluate.yaml. Validation uses datamodule.end_of_turn
# null: the defaults of conf/evaluate.yaml, or during training those of the run's validation
k: null                  # responses to each question
temperature: null        # sampling temperature
top_p: null              # nucleus sampling
top_k: null              # top-k sampling
max_response_tokens: null  # longest response
stop: null               # texts that end a response
every: null              # rollout steps between two validations during training; null: val_every
