"""The controller actor, which keeps the pools of a deployment at their wanted sizes."""
