"""The CPU cost of agents and documents on a cluster, by kind of process."""
