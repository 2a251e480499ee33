"""The CPU cost of testing a fault with `agentraft eval --detect`, compared with a rerun."""
