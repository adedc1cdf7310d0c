# Supervised batches; rlzoo/loop/supervised/data.py
_target_: rlzoo.loop.supervised.SFTDataModule
corpus: null             # (question, solution) pairs; null: the solutions of data's train split
rollouts: null           # a run's rollouts/: trains on its correct responses instead
assistant_turns: last    # last: trains the solution, a chat's last message; all: also the assistant's earlier turns
end_of_turn: template    # the token that ends a solution: that of the chat template, or the tokenizer's eos_token
loss_keys: [weight, loss, step_loss_mask]  # a message is not trained on if one of these keys is 0 or false in it
batch_size: 128          # examples per update, over all ranks
updates_per_step: 50     # updates between two boundaries (log, checkpoint)
group_by_length: true    # updates have examples of similar length, which saves padding; false: a random sample
max_prompt_tokens: ${sizes.max_prompt_tokens}  # maximum prompt length in tokens; sizes are set by model=
max_response_tokens: ${sizes.max_solution_tokens}  # longest solution, its end-of-sequence token included
on_too_long: ${sizes.on_too_long}  # what to do with an example over the limit: error, or drop (with a count)
on_overlap: auto         # for a prompt of the train split that is also a validation or test question: drop, warn (keep it), error;
                         # auto: drop, but stop if that is most prompts
seed: ${seed}
