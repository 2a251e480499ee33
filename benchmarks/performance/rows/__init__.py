"""The cost of one typed prompt for each row of a table."""
