# rlzoo evaluate model=DIR 'eval=[math500,aime24]' k=16
defaults:
  - eval: []             # suites of conf/eval, alone or as a paper combines them, or files of questions
  - reward: math         # grades the responses; if unset, the run's reward grades your own data, and rescore= uses the stored reward
  - engine: auto         # generates the responses: auto, transformers, vllm
  - environment: null    # tools that the model can call; null: those of the run that trained it
  - _self_

run_dir: auto            # output folder, whose saved responses are reused; auto: outputs/evaluation/ and the model's name
copies: null             # folder with local copies of the suites, found by name
seed: 0                  # seeds the sampling; the same seed gives the same responses
num_threads: null        # CPU threads of torch; null: torch's default
head_dtype: auto         # type in which logits leave the head, as algo.head_dtype of a run: float32, model; auto: float32 on a GPU
debug: false             # show stack traces
untrusted: false         # for a stranger's run or evaluation: run no code that it names outside rlzoo
stored: {}               # stored.KEY=VALUE repeats a setting of the model's run, such as its judge's address or a secret

eval: {}                 # settings of the chosen suites, by name

# For all suites. eval.NAME.* on the command line has precedence. null: the suite's own value, else the default
k: null                  # responses to each question; default: 32 below 100 questions, else 4
temperature: null        # sampling temperature; default: 0.8; SOBER (arXiv:2504.07086)
top_p: null              # nucleus sampling; default: 0.9; SOBER
top_k: null              # top-k sampling; default: 0, all tokens
max_response_tokens: null  # longest response; default: 32768, at most what the model's context leaves after its question; SOBER
stop: null               # texts that end a response; default: those of the run that trained the model, else of the model
end_of_turn: null        # template: also stop at the chat template's end-of-turn token; eos_token: only at EOS tokens; default: as the run that trained the model, else template
math_verify: null        # true: also report avg@k by math-verify alone, with which many papers grade; default: false
template: null           # prompt template, a name of conf/data/template; null: that of the model, unless a suite has its own

shared_limit: null       # true: no response gets more tokens than the context leaves after the longest question of its suite; null: as the evaluation in run_dir, else false

# Instead of generating
rescore: null            # folder of an evaluation: grade its responses again, with reward= or else as before
compare: null            # [A,B,...], folders of evaluations: a table and paired tests; {NAME: A, ...} names the methods, {NAME: [A0,A1], ...} has seeds
reference: null          # the method of compare that the others are compared with; null: the first
format: markdown         # format of the printed table of compare: markdown, latex, csv

model:                   # model=DIR is short for model.path=DIR
  _target_: rlzoo.models.policy.load_frozen
  _partial_: true        # loaded when the engine starts
  path: null             # model directory, peft adapter, checkpoint, run directory or hub name; required
  base_model: null       # the base model of the adapter at model.path; null: the one that its adapter_config.json names
  ignore_adapter: false  # true: use a model that has an adapter in a subfolder, as verl writes it, without that adapter
  dtype: auto            # dtype of the weights: float32, bfloat16, float16; auto: float32 on a CPU, bfloat16 on a GPU
  attention: auto        # as model.attention of a run
  trust_remote_code: false  # run code that comes with a hub model
  init_from: null        # set automatically if model= is a checkpoint
  images: auto           # whether prompts may have images; auto: if a suite has any

datamodule:              # set automatically from the suites; conf/engine reads it
  max_prompt_tokens: 1   # of the longest question
  max_response_tokens: 1 # of the longest response

trainer:                 # processes, named as in training
  accelerator: auto      # cpu, gpu; auto: GPUs if there are any
  devices: 1             # processes per node
  num_nodes: 1           # number of nodes
  precision: null        # that of the weights
