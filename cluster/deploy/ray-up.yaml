# A cluster of cloud machines without Kubernetes. Run `ray up cluster/deploy/ray-up.yaml`, then
# `ray job submit`. This file is for AWS; for other providers, change `provider` and `node_config`.
#
# The log store is not included. Provide a Valkey or Redis server with `appendonly yes`,
# `appendfsync always` and `maxmemory-policy noeviction`. Jobs read its URL and the encryption key
# from a file, because arguments of `ray job submit` appear in process lists and in Ray's logs.
# Create the file with mode 600:
#   ~/agentraft.toml:  store = "rediss://agentraft:PASSWORD@log.internal:6379/0"
#                      encryption_key = "..."
cluster_name: agentraft
max_workers: 14
upscaling_speed: 1.0
idle_timeout_minutes: 5

provider:
  type: aws
  region: eu-central-1
  use_internal_ips: true # connect through a VPN or a bastion host; never expose Ray's ports

auth:
  ssh_user: ubuntu

docker:
  image: REGISTRY/agentraft:0.2.0
  container_name: agentraft
  pull_before_run: true

# Ray's authentication token. Create it once:
#   python -c 'import secrets; print(secrets.token_hex(32))' > ~/.ray/auth_token
file_mounts:
  /home/ray/.ray/auth_token: ~/.ray/auth_token
  /home/ray/agentraft.toml: ~/agentraft.toml

available_node_types:
  head:
    resources: {CPU: 0} # runs only control actors and drivers
    node_config:
      InstanceType: m7i.large
  steps:
    min_workers: 1
    max_workers: 10
    resources: {CPU: 8}
    node_config:
      InstanceType: m7i.2xlarge
  gpu: # for vLLM verifiers and for steps with num_gpus=
    min_workers: 1 # a vLLM verifier needs a GPU at startup; steps alone work with 0
    max_workers: 4
    resources: {CPU: 4, GPU: 1}
    node_config:
      InstanceType: g6.xlarge
    docker:
      worker_image: REGISTRY/agentraft:0.2.0-gpu
head_node_type: head

head_start_ray_commands:
  - ray stop
  - >-
    RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH=/home/ray/.ray/auth_token RAY_ENABLE_UV_RUN_RUNTIME_ENV=0
    AGENTRAFT_CONFIG=/home/ray/agentraft.toml
    ray start --head --port=6379 --dashboard-host=127.0.0.1 --metrics-export-port=8080
    --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - ray stop
  - >-
    RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH=/home/ray/.ray/auth_token RAY_ENABLE_UV_RUN_RUNTIME_ENV=0
    ray start --address=$RAY_HEAD_IP:6379 --metrics-export-port=8080
