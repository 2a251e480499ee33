"""The cost of each feature through each interface, at two sizes."""
