"""The rules that change one row, and the limits by which rows pause their batch."""
