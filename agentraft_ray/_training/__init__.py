"""Trains, measures and exports a classifying verifier: ``agentraft verifier``. Heavy packages are
imported on first use.
"""
