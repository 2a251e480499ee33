"""The archive of finished runs: Parquet files in a directory or on S3. See docs/how-to/archive.md.

`Client`, the command line and the monitor read archived runs through their store. This package is
for querying the files directly.
"""

from agentraft_ray.archive._files import open_dataset

__all__ = ["open_dataset"]
