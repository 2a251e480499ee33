"""The share of a self-hosted model's slots that a batch keeps busy."""
