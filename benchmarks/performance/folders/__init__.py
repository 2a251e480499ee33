"""The cost of steps that edit a folder."""
