"""The pipeline for the models in the variable `MODEL`, which the cluster and the monitor import."""

import os

from examples.addresses.job import build

pipeline = build(os.environ["MODEL"])
