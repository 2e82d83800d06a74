# Ray's cluster launcher on AWS, with GPUs: ray up deploy/ray/aws-gpu.yaml
# A head without a GPU and 2 to 4 workers with 4 GPUs each, sized for 7 billion parameters (docs/reference/clusters.md).
# They cost money until `ray down deploy/ray/aws-gpu.yaml`.
cluster_name: fedgen-gpu
provider:
  type: aws
  region: eu-central-1
  cache_stopped_nodes: false # terminate the machines: the disks of stopped ones are still billed
auth:
  ssh_user: ubuntu
max_workers: 4
idle_timeout_minutes: 5
docker:
  image: registry.example.org/fedgen:0.13.0-cuda # built for CUDA, with boto3 in EXTRAS
  container_name: fedgen
  run_options: [--entrypoint=/usr/bin/env, --volume=/mnt/runs:/runs, --shm-size=60g] # Ray starts the container with the command bash
  worker_run_options: [--gpus=all, --ulimit=memlock=-1:-1] # NCCL pins memory
# /runs is an EFS file system, which outlasts the cluster. Its mount targets must admit the nodes on port 2049.
initialization_commands:
  - command -v mount.nfs4 || (sudo apt-get update && sudo apt-get install --yes nfs-common)
  - sudo mkdir -p /mnt/runs
  - mountpoint -q /mnt/runs || sudo mount -t nfs4 -o nfsvers=4.1,hard,noresvport fs-FILL-IN.efs.eu-central-1.amazonaws.com:/ /mnt/runs
  - sudo chown 1000 /mnt/runs # the user of the image
available_node_types:
  head:
    node_config:
      InstanceType: r7i.8xlarge # 256 GiB
      ImageId: &image ami-FILL-IN # Ubuntu with Docker, NVIDIA's container toolkit and a driver for the image's CUDA
      BlockDeviceMappings: &disk [{ DeviceName: /dev/sda1, Ebs: { VolumeSize: 300, VolumeType: gp3 } }]
    resources: { CPU: 0 }
    min_workers: 0
    max_workers: 0
  worker:
    node_config:
      InstanceType: g6e.12xlarge # 4 L40S with 48 GB each, 384 GiB
      ImageId: *image
      BlockDeviceMappings: *disk
    resources: { CPU: 48, GPU: 4 }
    min_workers: 2
    max_workers: 4
head_node_type: head
file_mounts: { ~/.ray/auth_token: ~/.ray/auth_token } # the token of this machine, to all others
# The image has everything. Without these two keys, Ray would install its nightly build and other packages.
setup_commands: []
head_setup_commands: []
# Ray runs commands in a login shell, which forgets the PATH of the image.
head_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  - RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start --head --port=6379 --include-dashboard=false --num-cpus=0 --num-gpus=0 --object-store-memory=60000000000 --autoscaling-config=~/ray_bootstrap_config.yaml
worker_start_ray_commands:
  - /opt/fedgen/bin/ray stop
  - RAY_AUTH_MODE=token /opt/fedgen/bin/python -m fedgen.server.ray_start --address=$RAY_HEAD_IP:6379 --object-store-memory=60000000000
