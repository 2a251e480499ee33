# Machines of a cloud without Kubernetes: `ray up cluster/deploy/ray-up.yaml`, then `ray job submit`. Here for AWS; other providers
# differ in `provider` and `node_config` alone. The log's server is not among them: give the cluster a Valkey or Redis of its own with
# appendonly yes, appendfsync always and maxmemory-policy noeviction. Jobs find its URL and the encryption key in a file, since what is given
# to `ray job submit` appears in lists of processes and in Ray's logs. Make it once, with `chmod 600`:
#   ~/agentraft.toml:  store = "rediss://agentraft:PASSWORD@log.internal:6379/0"
#                      encryption_key = "..."
cluster_name: agentraft
max_workers: 14
upscaling_speed: 1.0
idle_timeout_minutes: 5

provider:
  type: aws
  region: eu-central-1
  use_internal_ips: true # reach the head through your VPN or a bastion; Ray's ports are for nobody else

auth:
  ssh_user: ubuntu

docker:
  image: REGISTRY/agentraft:0.1.0
  container_name: agentraft
  pull_before_run: true

# The token that every Ray process must show. Make it once: python -c 'import secrets; print(secrets.token_hex(32))' > ~/.ray/auth_token
file_mounts:
  /home/ray/.ray/auth_token: ~/.ray/auth_token
  /home/ray/agentraft.toml: ~/agentraft.toml

available_node_types:
  head:
    resources: {CPU: 0} # nothing but control actors and drivers
    node_config:
      InstanceType: m7i.large
  steps:
    min_workers: 1
    max_workers: 10
    resources: {CPU: 8}
    node_config:
      InstanceType: m7i.2xlarge
  gpu: # engines of VLLMVerifier, and steps that ask for num_gpus=1
    min_workers: 1 # an engine of VLLMVerifier takes a GPU that is there when it starts; 0 is enough for steps with num_gpus=
    max_workers: 4
    resources: {CPU: 4, GPU: 1}
    node_config:
      InstanceType: g6.xlarge
    docker:
      worker_image: REGISTRY/agentraft:0.1.0-gpu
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
