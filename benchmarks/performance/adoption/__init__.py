"""The cost of a restart with many waiting runs, and the time of a failover between replicas."""
