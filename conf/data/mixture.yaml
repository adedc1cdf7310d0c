# Several datasets: 'data=[gsm8k,mine.jsonl]', or data.sources.NAME.data=gsm8k
defaults:
  - template: auto       # what is set here counts for all sources without their own template
  - _self_
_target_: rlzoo.data.mixture.Mixture
sources: {}              # by name: data, weight, reward, template, and settings of that data and reward
weights: null            # fractions of the training prompts, in order or by name; null: each source's own weight, else by size
shared:                  # for each source that has the setting and does not set it; own: as its data says
  question_column: own   # question or chat; this and the following keys are as in data=file
  answer_column: own     # reference answer
  solution_column: own   # worked solution
  id_column: own         # unique ids
  options_column: own    # multiple choice
  system_column: own     # system prompt of each row
  tools_column: own      # schemas of tools for the chat template
  template_arguments_column: own  # arguments of the chat template for each row
  answer_format: own     # how reference answers are read from their cells
  on_bad_row: own        # what to do with an unusable row: auto | error | skip
  val_path: own          # validation prompts: a list, with a path or null for each source
  test_path: own         # test prompts: a list, with a path or null for each source
  val_fraction: own      # fraction held out for validation
  test_fraction: own     # fraction held out for testing
  min_val_prompts: own   # minimum number of prompts held out for validation
  val_prompts: own       # maximum number of validation prompts of each source
  max_prompts: own       # maximum number of prompts of each split and source
  num_train: own         # generated training prompts of each source
  num_val: own           # generated validation prompts
  num_test: own          # generated test prompts
