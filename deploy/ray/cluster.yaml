# Ray's cluster launcher on machines that you reach by ssh: ray up deploy/ray/cluster.yaml
# Fill in the addresses, the user and the path of the environment with fedgen.
cluster_name: fedgen
provider:
  type: local
  head_ip: 10.0.0.5
  worker_ips: [10.0.0.6, 10.0.0.7]
auth:
  ssh_user: fedgen
min_workers: 2
max_workers: 2
file_mounts: { ~/.ray/auth_token: ~/.ray/auth_token } # the token of this machine, to all others
# RDMA pins memory, so each node raises that limit as far as it may (deploy/README.md).
head_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  # Version 2 of the autoscaler starts no workers of this provider.
  - ulimit -S -l "$(ulimit -H -l)"; RAY_AUTH_MODE=token RAY_enable_autoscaler_v2=0 /opt/fedgen/bin/python -m fedgen.server.ray_start --head --port=6379 --include-dashboard=false --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  - ulimit -S -l "$(ulimit -H -l)"; RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start --address=$RAY_HEAD_IP:6379
