"""The user's table of results, in memory and in files."""
