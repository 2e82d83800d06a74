# CPU:  podman build -f deploy/docker/Dockerfile -t fedgen .
# CUDA: podman build -f deploy/docker/Dockerfile -t fedgen:cuda --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu130 .
ARG BASE=docker.io/library/python:3.14-slim-bookworm

FROM ${BASE} AS build
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# For training.engine = "native".
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
RUN python3 -m venv /opt/fedgen
WORKDIR /source
COPY constraints.txt pyproject.toml README.md LICENSE ./
# Torch changes rarely and is most of the image: a layer of its own.
RUN torch="$(grep '^torch==' constraints.txt)" \
    && /opt/fedgen/bin/pip install --extra-index-url "${TORCH_INDEX}" "${torch}"
# Other packages, such as boto3 for Ray's cluster launcher on AWS.
ARG EXTRAS=
COPY setup.py ./
COPY fedgen fedgen
COPY clients clients
COPY server server
RUN /opt/fedgen/bin/pip install --extra-index-url "${TORCH_INDEX}" -c constraints.txt . "ray[default]" ${EXTRAS}

FROM ${BASE}
LABEL org.opencontainers.image.title="fedgen" \
      org.opencontainers.image.description="Federated and gossip learning on Ray" \
      org.opencontainers.image.licenses="Apache-2.0"
# KubeRay's health checks call wget; they, Ray jobs and Ray's metrics need ray[default]. Ray's cluster launcher calls rsync and ssh.
# On a GPU, Triton builds the launcher of SPSA's kernel with a C compiler.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev openssh-client rsync wget \
    && rm -rf /var/lib/apt/lists/*
# KubeRay calls `ray start` itself. With this file in its home, a head queries no cloud metadata addresses, and with an
# empty RAY_USAGE_STATS_REPORT_URL, it does not report that usage statistics are off.
RUN useradd --uid 1000 --create-home fedgen \
    && mkdir /data /models /runs \
    && echo '{}' > /tmp/ray_bootstrap_config.yaml \
    && chown fedgen /models /runs /tmp/ray_bootstrap_config.yaml
COPY --from=build /opt/fedgen /opt/fedgen
ENV PATH=/opt/fedgen/bin:$PATH \
    PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 \
    FEDGEN_DATA_DIR=/data \
    HOME=/tmp MPLCONFIGDIR=/tmp/matplotlib \
    RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL="" FLWR_TELEMETRY_ENABLED=0
USER 1000
WORKDIR /
VOLUME /runs
HEALTHCHECK --interval=30s --timeout=20s --start-period=30s CMD ["fedgen", "--version"]
ENTRYPOINT ["fedgen"]
CMD ["--help"]
