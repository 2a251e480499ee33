"""The memory, throughput and repeated calls of a batch, compared with plain Ray Data."""
