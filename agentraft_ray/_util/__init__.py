"""General-purpose helpers that do not depend on runs, verifiers or stores."""
