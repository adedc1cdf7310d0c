# @package curate.pass_rate
# Measures the pass rate of a model on each question, and removes questions by it.
_target_: rlzoo.cli.curate.rules.PassRate
model: null              # required: a model directory, checkpoint, run directory or hub name
k: 8                     # responses per question; GVM uses 8 pilots (arXiv:2505.02391)
temperature: 1.0         # sampling temperature, as in training
top_p: 1.0               # probability mass that is sampled from, as in training
max_response_tokens: 4096  # longest response; open-rs (arXiv:2503.16219)
template: qwen_boxed     # prompt template: a file of conf/data/template
at_least: 0.01           # smallest pass rate; 0 keeps questions that are never solved
at_most: 0.99            # largest pass rate; 1 keeps questions that are always solved
column: pass_rate        # name of the new column, which samplers and later stages can read
folder: ${run_dir}/pass_rate  # saved responses; another curation with the same folder reuses them
evaluate: null           # other settings of conf/evaluate.yaml, such as {engine: vllm, trainer: {devices: 8}}
