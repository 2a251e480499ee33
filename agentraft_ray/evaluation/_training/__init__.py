"""Labelling, calibration and training for the ``agentraft verifier`` commands.

Heavy packages are imported on first use.
"""
