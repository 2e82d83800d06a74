# A Ray cluster of containers, with Prometheus and Grafana: deploy/docker/README.md
x-fedgen: &fedgen
  image: fedgen
  build: { context: ../.., dockerfile: deploy/docker/Dockerfile }
  user: "1000"
  restart: on-failure # Ray gives up after 30 seconds, which a busy machine may take
  read_only: true
  tmpfs: ["/tmp:exec"]
  shm_size: 2gb # for Ray's store, which otherwise goes to a disk
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    RAY_AUTH_MODE: token
    RAY_AUTH_TOKEN: ${RAY_AUTH_TOKEN:?make one, such as openssl rand -hex 32}
  volumes: ["runs:/runs", "${DATA:-data}:/data:ro", "${EXPERIMENTS:-../../examples}:/experiments:ro"]

services:
  head:
    <<: *fedgen
    entrypoint: [python, -m, fedgen.server.ray_start, --head, --port=6379, --include-dashboard=false, --num-cpus=0, --object-store-memory=2000000000, --block]
    healthcheck: { test: [CMD, ray, health-check, --address=head:6379], interval: 10s, timeout: 20s, retries: 12 }
  worker:
    <<: *fedgen
    # Without a number, each worker would count all CPUs of the machine.
    entrypoint: [ray, start, --address=head:6379, "--num-cpus=${CPUS:-2}", --object-store-memory=2000000000, --block]
    depends_on: { head: { condition: service_healthy } }
    deploy: { replicas: 2 }
  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    volumes: ["./prometheus.yml:/etc/prometheus/prometheus.yml:ro", "../prometheus/rules.yml:/etc/prometheus/rules.yml:ro"]
    ports: ["127.0.0.1:9090:9090"]
  grafana:
    image: docker.io/grafana/grafana:12.1.0
    volumes: ["../grafana/provisioning:/etc/grafana/provisioning:ro", "../grafana/dashboard.json:/dashboards/fedgen.json:ro"]
    ports: ["127.0.0.1:3000:3000"]

volumes:
  runs:
  data:
