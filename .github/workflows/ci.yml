# The targets of .ci/run in parallel jobs, the oldest and newest versions, macOS, and every week the release test.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # PyTorch's CPU builds: the CUDA builds on PyPI are large, and only the job gpu needs them.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
  UV_TORCH_BACKEND: cpu
  TIER: ${{ github.event_name == 'schedule' && 'release' || 'ci' }}

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test, oldesttest, newesttest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make ${{ matrix.target }}

  # Many other tests need Linux, so this job runs only the installations and whole commands.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make setup
      - run: .venv/bin/mypy --platform darwin
      - run: make run
      - run: .venv/bin/pytest -m '' tests/machine/test_without_linux.py tests/journeys/test_wheel.py tests/project/test_sources.py

  # The CUDA build of torch on emulated GPUs.
  gpu:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 120 || 30 }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet # makes room for 5.6 GB
      - run: make gputest "TIER=$TIER" EXAMPLES=100
        env:
          PIP_EXTRA_INDEX_URL: ""

  extra:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 45 }}
    strategy:
      fail-fast: false
      matrix:
        only:
          - needs_cluster or needs_superlink
          - needs_ray and not (needs_cluster or needs_superlink)
          - not (needs_ray or needs_cluster or needs_superlink)
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run the code of the last release
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make extras
      - run: |
          sudo apt-get update -qq
          sudo apt-get install -qq --no-install-recommends iproute2 nginx-light prometheus prometheus-pushgateway
      # Network namespaces need root.
      - run: sudo --preserve-env env "PATH=$PATH" make test "TIER=$TIER" EXAMPLES=100 "ONLY=($ONLY) and not ($LEFT_OUT)"
        env:
          ONLY: ${{ matrix.only }}
          LEFT_OUT: needs_container or needs_package_index or needs_slurm
