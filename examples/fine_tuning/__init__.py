"""A recipe that fine-tunes the model of a step.

`data` reads requests and right replies from a batch, and `trainer` trains on them with TRL.

Copy the folder `examples/fine_tuning` from the repository into your project, and install the extras
`lora` and `vllm`. The recipe uses a GPU if there is one, and otherwise the CPU.

Supply right answers in an `answer_column`, an audit or a review. If a weak model pauses the batch,
raise its `max_failure_rate`. Prompts with files are not supported. Serve the result as
`vllm:FOLDER`, and run an experiment on rows that were not in the training.

- Do not train on corrections alone. They are the model's hardest rows, and can make it much worse.
  Add labels of random rows, and train the base model on both.
- A label describes the last step. To train an earlier step, correct that step in a review. After
  other steps, pass `trusts_earlier_steps=True` only if those steps were right in the labelled rows.
- Write labels as the model should reply. If the line says `(9,819)`, the label `-9819.0` teaches
  another job.
- Keep the prompt. The model has learned your requests as they were logged. After an edit, run the
  rows as a new batch, and train again.
- Keep a merged model. `vllm:` serves whole models. If you train in another way, check on a few
  training rows that the server's replies have changed.
"""
