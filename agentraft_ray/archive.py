"""The archive of finished runs: Parquet files in a directory or on S3. See docs/how-to/stores.md.

`Client`, the command line and the monitor read archived runs through their store. This module is
for querying the files directly.
"""

from agentraft_ray.checkpoint._archive.files import open_dataset

__all__ = ["open_dataset"]
