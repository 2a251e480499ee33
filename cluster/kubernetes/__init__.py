"""The Kubernetes operator, and the manifests that it renders. See docs/how-to/deploy.md.

This package has no Python API. Use the Helm chart or `agentraft kubernetes`.
"""

__all__: list[str] = []
