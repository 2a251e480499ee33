"""What finished runs cost, and whether the archive keeps them through crashes."""
