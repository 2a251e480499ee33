"""The types of the columns in a batch's table of results."""
