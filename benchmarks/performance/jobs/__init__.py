"""The memory of a driver whose rows wait for providers' jobs."""
