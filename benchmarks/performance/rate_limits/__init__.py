"""A check that a rate limit holds across the workers of a cluster and is fully used."""
