"""The throughput of a batch with the default, adaptive concurrency."""
