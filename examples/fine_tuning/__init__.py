"""A recipe that fine-tunes the model of a step. See "Fine-tune a step's model" in the training guide.

`data` reads requests and right replies from a batch, and `trainer` trains on them with TRL.
"""
