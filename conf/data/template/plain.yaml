# The question alone, in the model's chat template.
_target_: rlzoo.data.templates.PromptTemplate
system: null       # system prompt; null: none
user_prefix: ""    # text before the question
user_suffix: ""    # text after the question
apply_chat_template: true # false: plain text; a chat is an error
only_with_answer: false  # true: no system, user_prefix and user_suffix for a question without a reference answer
chats_alone: false # true: a question that is not a chat is an error
arguments: null    # arguments of the chat template, such as {enable_thinking: false}
date: null         # YYYY-MM-DD, for chat templates that add the date; null: 2024-07-26
max_image_pixels: null  # a larger image is scaled down, for trainer and engines; null: as the model's processor does
