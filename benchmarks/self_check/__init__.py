"""A check of training and serving on your own GPU cluster, which runs as one Ray job."""
