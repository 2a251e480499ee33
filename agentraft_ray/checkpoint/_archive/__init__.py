"""The Parquet files that hold archived runs."""
