# Prompts from files or the Hugging Face hub: data.path=FILE or data.path=OWNER/NAME.
defaults:
  - template: auto
  - _self_
_target_: rlzoo.data.prompts.FilePrompts
path: null              # required: training prompts; a file, folder, pattern, OWNER/NAME on the hub, or a list of these
subset: null            # subset (configuration) of a hub dataset; null: the only one
split: null             # split of path to train on; null: train, or the only one; files have no splits
revision: null          # branch, tag or commit on the hub; null: the latest
val_path: null          # validation prompts; null: path
val_split: null         # split of val_path; if both are null, validation prompts are held out of path
test_path: null         # test prompts; null: path
test_split: null        # split of test_path; if both are null, test prompts are held out of path
val_fraction: 0.05      # fraction of path held out for validation, in [0, 1)
min_val_prompts: 8      # minimum number of prompts held out for validation, up to a fifth of path
test_fraction: 0.0      # fraction of path held out for testing, in [0, 1)
file_format: auto       # auto | jsonl | parquet | csv | arrow | text (a prompt on each line)
question_column: auto   # question or chat; dots select nested fields; several columns are joined: [Body, Question]
answer_column: auto     # reference answer, see answer_format; null: none; optional: detected if there is one
solution_column: auto   # worked solution; null: none
id_column: null         # unique ids; null: a hash of the question
tolerance_column: null  # largest error of a correct number, in its unit; null: none; auto: column tolerance or error
options_column: auto    # multiple choice: a column with a list, or one column per option [A, B, C, D]; null: none
system_column: auto     # system prompt of each row; null: none; auto: column system, system_prompt or system_message
tools_column: auto      # schemas of tools for the chat template; null: none; auto: column tools, beside chats
template_arguments_column: auto  # arguments of the chat template for each row; null: none; auto: column chat_template_kwargs
image_column: auto      # one column with images, or several: [left, right]; null: none; auto: column image, images, image_path or file_name, and for a model with a vision tower `any`: else found by its cells
image_folder: null      # where relative paths of images begin; null: the folder of the data file
fetch_images: false     # true: download the images that are web addresses
source_column: auto     # names the source of each row; null: none; auto: column data_source
weights: null           # fraction of training prompts from each source, such as {gsm8k: 0.7, math: 0.3}; null: by size
answer_format: auto     # how the reference answer is read from its cell: plain | boxed | hashes | sentence | any_of | first | all | letter | index | index_from_1 | option | any
skip_totals: true       # leave out the last row of a CSV file if it has a label and the sums of the rows above
on_bad_row: auto        # auto | error | skip: for rows that are unreadable, lack a question or answer, or have conflicting answers; auto: skip training rows if they are under 1%
val_prompts: ${num_validated:512}  # maximum number of validation prompts, sampled with the seed: 512, fewer if limits.* make the run short; null: all
environment: ${oc.select:environment.target,null}  # if there is one, rows with the same question may differ in another column
max_prompts: null       # maximum number of prompts per split, sampled with the seed; null: all
seed: 0                 # seeds splits and samples
