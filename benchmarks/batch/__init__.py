"""The memory, throughput and repeated calls of a batch, beside plain Ray Data."""
