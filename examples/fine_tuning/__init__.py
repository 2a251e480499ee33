"""A recipe that fine-tunes the model of a step. The training guide explains it.

`data` reads requests and right replies from a batch, and `trainer` trains on them with TRL.
"""
