"""Erasure of runs, rows, batches and evaluations. See decision 0099."""
