# The files that commands write, and the columns of their parquet files. `python docs/generate.py`
# writes docs/reference/files.md from this file, and the tests compare it with what runs write.
# A key may list several names. Words in capitals stand for any text. Links are relative to docs/.

Run directory:
  note: >-
    `rlzoo run` and `rlzoo.train` write into `run_dir`. A run has only the files that apply to it.
  files:
    report.html learning.png: the [report](report.md), and the learning curves
    objective.png: >-
      the weight of a prompt in the gradient against its accuracy; needs correctness labels, advantages and at
      least 200 groups
    metrics.csv: the [metrics](reference/metrics.md), in a row for each rollout step
    metrics.edited-N.csv: >-
      your version of `metrics.csv`, if you edited the file and the run had to rewrite it
    config.edited-N.yaml report.edited-N.html learning.edited-N.png objective.edited-N.png: >-
      a file that you may have edited, if the run had to write its own
    earlier_N/: >-
      the files of [a run that this one does not continue](output.md#start-in-a-used-folder)
    .rlzoo-files: the [record of what rlzoo wrote](output.md#keep-your-own-files-in-the-folder)
    ledger.csv: >-
      the [cost](reference/metrics.md#cost) so far, in a row for each rollout step; not with
      `algo=sft`
    ranks.csv: >-
      with several ranks: the seconds of each phase, in columns `RANK/PHASE`; not with `algo=sft`
    summary.json: >-
      once the run has finished: the total cost, and why it ended. An RL run adds its first, last
      and best validation score, and the fractions of tokens that trained, were filtered, or went to
      pilot rollouts and validation (`token_fate`), and [how many prompts trained, and how
      often](output.md#see-which-prompts-trained) (`prompts`)
    status.json: the [progress and state](output.md#follow-a-running-job) of the run
    config.yaml: all settings, and the number of their format (`rlzoo_schema`); `rlzoo run --config` repeats the run from it
    environment.json: >-
      package versions, rlzoo's commit, devices and command. For a branch of another run, `fork`
      names the checkpoint that it started from. `staleness_obstacle` says why a run cannot have
      `max_staleness`, and `has_verifier` whether its reward includes the math verifier. With `working_directory` and `follow_run_dir`, the stored paths are found
      [after a move](resuming.md#copy-or-move-a-run)
    config.resume-N.yaml environment.resume-N.json: settings and environment of the Nth resume
    policy/: the [trained model](models.md#use-the-trained-model), in the format of transformers
    adapter/: "with LoRA: the [adapter](lora.md#use-the-adapter), in the format of peft"
    checkpoints/: the [checkpoints](resuming.md)
    rollouts/: the [responses](#columns-of-rollout-files), by default of every rollout step
    validation/: >-
      one response to each of the first 64 validation questions, with the columns of `rollouts/`.
      `step_000002.parquet` is the validation after step 2
    budgets/: >-
      how many responses the sampler gave each prompt, and [why](#columns-of-budget-files)
    trial/: the output of the latest trial run, `trial=true`
    inputs/: the data and the model that a program passed to `rlzoo.train` as objects
    forecast.json: >-
      the memory estimate, and the peak memory of the first two steps since the run last started or resumed
    out_of_memory.json: >-
      after the run [ran out of GPU memory](memory.md#recover-from-running-out-of-memory) and stopped: the reduced
      settings that a resume applies
    warnings.jsonl warnings.rankN.jsonl warnings.nodeM.rankN.jsonl: >-
      the warnings of rlzoo and of your code, each once, which a [study](report.md#read-the-warnings)
      shows
    question_keys.npy: >-
      hashes of the training questions, by which an evaluation [finds
      them](evaluation.md#check-for-contamination)
    log.txt log.rankN.txt log.nodeM.rankN.txt: >-
      log messages of rlzoo and its libraries, from rank 0 and from the other ranks
    vllm.log vllm.serverN.log: messages of vLLM, and of each of the run's own servers
    judge/: the replies of a judge, so that a resumed run gets the same ones
    tensorboard/ wandb/ mlflow.db mlruns/ mlartifacts/: files of the [loggers](output.md#loggers)
    wandb.json mlflow.json: the id of the run in that tracker

Columns of rollout files:
  note: >-
    A row is a response. In `rollouts/`, `step_000000.parquet` has the responses of step 1, and
    `pilots_000000.parquet` the pilot rollouts generated before that step. A pilot rollout that is
    trained on appears in both.
    `untrained_NNNNNN.parquet` has the responses of a step that ended the run before its training.
    A file has only the columns that apply to it.
  columns:
    rollout_step: the step, counted from 0; `metrics.csv` counts from 1
    policy_version: the number of optimizer steps made before the step's newest tokens were generated
    prompt_id question answer: the prompt's id, its text and its reference answer
    row: >-
      the prompt's row of the data, as JSON. A training run replaces embedded images and other
      binary data of over 256 bytes by their size
    response: >-
      the text of `response_ids`, with the end token; with tools or an agent, the whole episode.
      Reward functions get it without the end token, and often only its last message
    reward reward/PART: the total reward, and the unweighted score of each reward function
    verdict: >-
      the correctness label: `right`, `wrong` or `unverifiable`. If the reward [gives no
      correctness labels](rewards.md#train-without-correctness-labels), the cell is empty unless the response
      is unverifiable
    answer_read: the answer that the verifier extracted
    advantage: >-
      the mean advantage of the response's tokens, times any weight that the sampler gave the
      response; 0 if the response does not train, and otherwise NaN if the loss uses no advantages
    length: the number of tokens that the policy generated
    truncated: whether the response reached the length limit
    stopped_in_thought: with stop strings, whether one of them ended the response inside a thought
    extra/NAME: text that a reward function passed to `log_extra`
    prompt_ids response_ids: token ids
    sampler_logprobs: the engine's log-prob of each generated token
    logprob_gap: >-
      for each token, the trainer's log-prob minus the engine's, if the trainer computed its own
      before the updates
    teacher_logprobs: >-
      for each token, the log-prob under `algo.teacher`, with `algo.divergence=sampled`
    token_ages: >-
      the staleness of each token: how many optimizer steps before `policy_version` it was sampled; with
      `max_staleness`, partial rollouts or pilot rollouts from an earlier step
    ungraded: >-
      whether a judge or a reward's server failed; the column can be missing if none failed
    source: the prompt's source, in a [dataset mixture](data.md#mix-several-datasets)
    reused: "in pilot files: whether the pilot rollout is kept for training"
    grader: >-
      with [reasoning-gym](tasks.md#reasoning-gym): the name of the class that scores the answers
    prompt_details: >-
      for `rescore=`, as JSON: the messages of a chat, an answer that is an object, an environment's
      observation, and whether the prompt opens a thought. Evaluations add the solution and the
      types of cells
    media_hash: >-
      with [images](vision.md): a hash that distinguishes prompts with equal tokens but other images
    images: path, digest and size of each image, as JSON
    generated: >-
      with [tools or an agent](agents.md), or a prefix: for each token, whether the policy generated it
    added: whether [`extend_rollouts`](extending.md#ask-for-more-responses) added the response
    given_tokens lacks_logprobs: >-
      for each token, whether it came from `from_responses`, and whether it came without a log-prob
    scores/NAME: a value that `extend_rollouts` attached to the response, or to each token
    tool_calls: the number of tool calls
    environment_error: the error message, if the environment failed
    turns: >-
      for each turn of an episode, as JSON: its position in `response_ids` and, if a game or an agent
      sets them, its reward and the state in which it began
    aborted_by: the error or limit that ended an agent or a game

Columns of budget files:
  note: >-
    `budgets/plan_NNNN.parquet` has a row for each prompt of an allocation. The columns below `budget`
    come from the sampler's `estimates`, so they depend on the sampler. If the sampler allocates
    rollouts between the rounds of a step, these columns begin with `after/` and hold its estimates
    after the step.
  columns:
    prompt_id question source: as in the rollout files
    rollout_step: the first step that uses these budgets, counted from 0
    budget: the number of rollouts that the prompt gets
    accept_rate: the estimated fraction of correct responses
    reward_variance: the estimated variance of the reward, if the reward gives no correctness labels
    grad_norm: GVM's estimate of the gradient norm
    length: the estimated length of a response, in tokens
    num_pilots num_earlier: >-
      the number of graded pilot rollouts, or of earlier responses, behind the estimates. Earlier responses
      lose weight by `sampler.discount`
    num_correct: how many of those were correct
    measured_norm measured_length: >-
      GVM's gradient norm and length before `sampler.shrink`; 0 if nothing was measured

Evaluation:
  note: "[`rlzoo evaluate`](evaluation.md) writes into its `run_dir`."
  files:
    figures.json figures.txt: the scores, as JSON and as tables
    warnings.jsonl: the warnings, as in a run directory
    earlier_N/: an evaluation that a newer one in this folder has replaced
    responses/suite=NAME/: >-
      every response, in parquet files with the [columns of a run's
      rollouts](#columns-of-rollout-files). `pandas.read_parquet("responses")` reads all benchmarks

Curation:
  note: "[`rlzoo curate`](curation.md) writes into its `run_dir`."
  files:
    rows.parquet: the remaining rows, with the columns of the input and those that stages added
    report.markdown: >-
      the number of rows before and after each stage, the reasons for removal, and examples of
      removed rows
    stages/: >-
      a table for each stage, with each row's index and the reason for its removal (null if it
      stayed)

Study:
  note: "[`rlzoo study`](report.md) writes these files for its comparison."
  files:
    table.md table.csv: the table as text, and its numbers
    table.tex: >-
      scores, costs and notes. `\input` it into a `table` with the package booktabs, or compile it
      alone
    figure.pdf figure.png: the mean curves of validation, or of `--metric`, with their intervals
    results.csv curves.csv: >-
      a row for each run, and a row for each validation. Accuracies are in [0, 1]
    leaked_questions.csv: >-
      beside the runs: the test questions that are in the training data, if there are any
    warnings.json: the warnings of each run and of its evaluation, if there are any
    study.json: >-
      the study's axes, reference variant and `against`, which `rlzoo report` and `rlzoo.compare`
      read
