"""The storage cost of finished runs, and the durability of the archive under crashes."""
