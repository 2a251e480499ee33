"""The CPU cost of testing a fault with `agentraft eval --detect`, against running the pipeline
again.
"""
