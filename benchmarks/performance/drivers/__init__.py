"""The CPU time of a batch row with one and with several drivers."""
