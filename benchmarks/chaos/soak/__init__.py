"""A soak test that looks for memory growth in a cluster under steady load."""
