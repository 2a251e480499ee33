"""The part of the model fleet that runs in verifier actors.

The controller is in `cluster/_fleet_controller.py`.
"""
