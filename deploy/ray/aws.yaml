# Ray's cluster launcher on AWS: ray up deploy/ray/aws.yaml
# One small head and up to eight workers, which cost money until `ray down deploy/ray/aws.yaml`.
cluster_name: fedgen
provider:
  type: aws
  region: eu-central-1
  cache_stopped_nodes: false # terminate the machines: the disks of stopped ones are still billed
auth:
  ssh_user: ubuntu
max_workers: 8
idle_timeout_minutes: 5
docker:
  image: registry.example.org/fedgen:0.13.0 # built with --build-arg EXTRAS=boto3
  container_name: fedgen
  run_options: [--entrypoint=/usr/bin/env, --volume=/mnt/runs:/runs] # Ray starts the container with the command bash
# /runs is an EFS file system, which outlasts the cluster. Its mount targets must admit the nodes on port 2049.
initialization_commands:
  - command -v mount.nfs4 || (sudo apt-get update && sudo apt-get install --yes nfs-common)
  - sudo mkdir -p /mnt/runs
  - mountpoint -q /mnt/runs || sudo mount -t nfs4 -o nfsvers=4.1,hard,noresvport fs-FILL-IN.efs.eu-central-1.amazonaws.com:/ /mnt/runs
  - sudo chown 1000 /mnt/runs # the user of the image
available_node_types:
  head:
    node_config: { InstanceType: m7i.large }
    resources: {}
    min_workers: 0
    max_workers: 0
  worker:
    node_config: { InstanceType: c7i.4xlarge, InstanceMarketOptions: { MarketType: spot } }
    resources: {}
    min_workers: 2
    max_workers: 8
head_node_type: head
file_mounts: { ~/.ray/auth_token: ~/.ray/auth_token } # the token of this machine, to all others
# The image has everything. Without these two keys, Ray would install its nightly build and other packages.
setup_commands: []
head_setup_commands: []
# Ray runs commands in a login shell, which forgets the PATH of the image.
head_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  - RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start --head --port=6379 --include-dashboard=false --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  - RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start --address=$RAY_HEAD_IP:6379
