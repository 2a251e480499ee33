# The images of a cluster: `--target cpu` for head, workers and verifiers, `--target gpu` for nodes that run the vLLM verifier.
# Build from the root of the repository, so that every node has the same Python, Ray and package:
#   docker build -f cluster/deploy/Dockerfile --target cpu -t REGISTRY/agentraft:0.1.0 .
#   docker build -f cluster/deploy/Dockerfile --target gpu -t REGISTRY/agentraft:0.1.0-gpu .
# README.md beside this file says how to pin BASE by its digest.
ARG BASE=python:3.11-slim-bookworm
FROM ${BASE} AS packages
SHELL ["/bin/bash", "-o", "pipefail", "-c"]
# KubeRay's probes call wget in bash. Versions of Debian's packages move with the base image, which is what is pinned.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends tini wget \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 1000 --create-home ray
COPY cluster/deploy/requirements-cpu.txt /tmp/
RUN pip install --no-cache-dir --no-deps --require-hashes --requirement /tmp/requirements-cpu.txt
ENV PYTHONUNBUFFERED=1 \
    RAY_ENABLE_UV_RUN_RUNTIME_ENV=0 \
    RAY_USAGE_STATS_ENABLED=0 \
    RAY_worker_niceness=0
WORKDIR /home/ray
ENTRYPOINT ["tini", "--"]
CMD ["python"]

FROM packages AS wheel
COPY . /source
RUN pip wheel --no-cache-dir --no-deps --no-build-isolation --wheel-dir /wheels /source

FROM packages AS cpu
COPY --from=wheel /wheels /wheels
RUN pip install --no-cache-dir --no-deps --no-index /wheels/*.whl && pip check
USER 1000

# vLLM brings CUDA with it; the driver comes from the node. Its kernels are compiled on the spot, hence the compiler.
FROM packages AS gpu
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
COPY cluster/deploy/requirements-gpu.txt /tmp/
RUN pip install --no-cache-dir --no-deps --require-hashes --requirement /tmp/requirements-gpu.txt
COPY --from=wheel /wheels /wheels
RUN pip install --no-cache-dir --no-deps --no-index /wheels/*.whl && pip check
USER 1000
