"""Extract fields from real addresses with a small local model. `make run` runs this example."""
