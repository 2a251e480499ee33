"""The reading of a batch's input from files, tables and iterables."""
