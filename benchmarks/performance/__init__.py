"""Benchmarks of CPU time, memory, latency and throughput."""
