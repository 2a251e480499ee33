"""The HTTP API and the web monitor, as one application for uvicorn or Ray Serve.

This package requires the `serve` extra.
"""
