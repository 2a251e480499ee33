"""The Ray actors of a cluster.

The actors host library code and contain no protocol logic. Import this package only as
`agentraft_ray.actors`, so that each class is defined once.
"""

if not __name__.startswith("agentraft_ray."):
    raise ImportError(
        "Import agentraft_ray.actors instead of actors. Importing the package under both names "
        "would define each of its classes twice."
    )
