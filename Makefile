.DEFAULT_GOAL := help
.PHONY: help setup run style lint test extras gputest oldesttest newesttest releasetest reference docs clean
.DELETE_ON_ERROR:

export FLWR_TELEMETRY_ENABLED := 0
export RAY_USAGE_STATS_ENABLED := 0
# Without cached bytecode, every pytest process would rewrite the assertions of all tests again.
unexport PYTHONDONTWRITEBYTECODE

BIN := .venv/bin
STAMP := .venv/.fedgen-installed
# Ray has no build for Python 3.15.
IS_PYTHON := -c 'import sys; sys.exit(sys.version_info[:2] != (3, 14))' 2>/dev/null
PYTHON ?= $(shell for p in python3.14 python3; do $$p $(IS_PYTHON) && echo $$p && break; done)

# Compiles on all cores, where pip would use one, and skips test suites and Ray's unused libraries.
COMPILE := $(BIN)/python -W ignore::SyntaxWarning -m compileall -qq -j 0 -x 'site-packages/(.*/tests|ray/(data|rllib|serve|train|tune))/'

# Editors cannot follow the import hook of an editable installation, but they read NAME-stubs, which Python ignores.
LINK_FOR_EDITORS := for packages in .venv/lib/python*/site-packages; do \
  [ ! -d "$$packages" ] || ln -sfn "$$PWD/fedgen" "$$packages/fedgen-stubs"; done

# A build of torch for a particular CUDA or ROCm, which the user has installed, stays whatever its version.
OWN_TORCH = $(wildcard $(addprefix .venv/lib/python*/site-packages/torch-*+,cu*.dist-info rocm*.dist-info))
WITHOUT_TORCH := grep -vE '^(torch|triton)==' constraints.txt
CONSTRAINTS = $(if $(OWN_TORCH),$$($(WITHOUT_TORCH) > .venv/constraints.txt; echo .venv/constraints.txt),constraints.txt)

PIP_LOG := .venv/pip.log
EVERY := 10
# Says every few seconds what pip does, until the shell that runs it ends.
ALIVE = while sleep $(EVERY) > /dev/null 2>&1 && kill -0 $$$$ 2> /dev/null; do \
  echo "  $$(du -sm .venv | cut -f 1) MB; $$(grep -E '^ *(Collecting|Downloading|Building|Installing|Compiling) ' \
  $(PIP_LOG) | tail -n 1 | sed 's/^ *//' | cut -c 1-90)"; done & alive=$$!;

help: ## explain the targets (a bare make)
	@echo "fedgen: make TARGET [VARIABLE=value]"
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "  %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo "Variables: PYTHON=path of the Python 3.14 that setup uses, DATA, KUBERAY, TIER, ONLY, EXAMPLES, NEWEST"

setup: $(STAMP) ## create .venv and install fedgen into it, with the tested versions

$(STAMP): pyproject.toml constraints.txt setup.py $(wildcard fedgen/machine/native/*.[ch])
	@$(or $(PYTHON),false) $(IS_PYTHON) || { \
	  echo "fedgen needs Python 3.14, and did not find it as $(or $(PYTHON),python3)." \
	    "Install it (uv python install 3.14), or name it: make $(MAKECMDGOALS) PYTHON=/path/to/python" >&2; \
	  exit 1; }
	$(PYTHON) -m venv .venv
	@echo "Installing fedgen and what it needs into .venv: a few minutes the first time."
	@$(ALIVE) if $(BIN)/pip install --progress-bar off --no-compile --disable-pip-version-check \
	    -c $(CONSTRAINTS) -e '.[dev]' > $(PIP_LOG) 2>&1; then \
	  echo "Compiling what is installed" >> $(PIP_LOG); \
	  $(COMPILE) .venv/lib benchmarks clients fedgen server tests/helpers || true; kill $$alive; \
	else kill $$alive; tail -n 20 $(PIP_LOG) >&2; exit 1; fi
	@$(LINK_FOR_EDITORS)
	@touch $@

run: setup ## train 100 clients on digits (examples/quickstart.toml) and write a report
	$(BIN)/fedgen run examples/quickstart.toml

style: setup ## check style and format
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

lint: style ## check style, format and types
	$(BIN)/mypy

FOLDERS = $(if $(DATA),FEDGEN_DATA_DIR="$$(cd '$(DATA)' && pwd)" && export FEDGEN_DATA_DIR &&) \
  $(if $(KUBERAY),FEDGEN_KUBERAY_DIR="$$(cd '$(KUBERAY)' && pwd)" && export FEDGEN_KUBERAY_DIR &&)
# A test that hangs fails with its stack. A crash ends the run: xdist can wait forever after it has replaced a worker.
PARALLEL = --dist loadgroup --no-loadscope-reorder --max-worker-restart 0 --timeout $(TIMEOUT_S) --durations 30
PYTEST = -m pytest -n auto --maxprocesses 4 $(PARALLEL)

# What each TIER runs (tests/README.md). The tier ci includes the quick tests, so that CI collects the tests only once.
TIER := quick
EXAMPLES := 20
CASES_quick = -m 'not ci and not release'
CASES_ci = -m 'not release' -rfEs
CASES_release = -m 'release or hypothesis' -rfEs --examples $(EXAMPLES) --passed-log=.venv/passed-$(STATE_OF_CODE).txt
CASES = $(or $(CASES_$(TIER)),$(error TIER is quick, ci or release, but not $(TIER)))
TIMEOUT_S = $(if $(filter release,$(TIER)),3600,900)
IS_LATER_TIER = $(filter-out quick,$(TIER))
AND_ONLY = $(if $(ONLY), and ($(ONLY)))

# The log of passed cases is named by the commit and the uncommitted changes, so any edit starts the release test anew.
UNTRACKED_CODE := git ls-files --others --exclude-standard '*.py' | git hash-object --stdin-paths
STATE_OF_CODE = $$({ git rev-parse HEAD; git diff HEAD; $(UNTRACKED_CODE); } | git hash-object --stdin | cut -c 1-12)

WITH_EXTRAS = FEDGEN_JOBS_PYTHON="$$PWD/$(JOBS)/bin/python" $(EXTRAS)/bin/python

test: style $(if $(IS_LATER_TIER),extras) ## check the style, then run the quick tests; TIER=ci adds the rest of CI, with the extras
	$(FOLDERS) $(if $(IS_LATER_TIER),$(WITH_EXTRAS),$(BIN)/python) $(PYTEST) $(CASES) -k 'not needs_gpu$(AND_ONLY)'

# The extras get an environment of their own that sees .venv, so that the quick tests need not wait for them.
EXTRAS := .venv/extras
define SEE_PACKAGES_OF
	$(1)/python -c 'import site; print(f"import site; site.addsitedir({site.getsitepackages()[0]!r})")' \
	  > "$$($(@D)/bin/python -c 'import site; print(site.getsitepackages()[0])')/shared.pth"
endef
define LAYERED
	$(BIN)/python -m venv $(@D)
	$(call SEE_PACKAGES_OF,$(BIN))
endef

$(EXTRAS)/.installed: $(STAMP)
	$(LAYERED)
	$(EXTRAS)/bin/pip install -qq --no-compile --disable-pip-version-check -c $(CONSTRAINTS) \
	  -e '.[docs,hub,notebook,quantisation,track]' hydra-core optuna pandas 'ray[tune]' seaborn triton
	$(EXTRAS)/bin/pip install -qq --disable-pip-version-check --no-deps byzfl==0.0.11 # which asks for torchvision
	$(COMPILE) $(EXTRAS)/lib || true
	@cd $(EXTRAS)/bin && for program in ../../bin/*; do [ -e $${program##*/} ] || ln -s $$program; done # ray and others
	@touch $@

# Ray jobs need ray[default], with which every other test's Ray would start more processes.
JOBS := .venv/jobs
$(JOBS)/.installed: $(STAMP)
	$(LAYERED)
	$(JOBS)/bin/pip install -qq --no-compile --disable-pip-version-check -c $(CONSTRAINTS) 'ray[default]'
	$(COMPILE) $(JOBS)/lib || true
	@touch $@

extras: $(EXTRAS)/.installed $(JOBS)/.installed

# Only the GPU tests have torchvision, so that all others show it to be optional.
GPU := .venv/gpu
$(GPU)/.installed: $(EXTRAS)/.installed
	$(LAYERED)
	$(call SEE_PACKAGES_OF,$(EXTRAS)/bin)
	$(GPU)/bin/pip install -qq --disable-pip-version-check --no-deps torchvision==0.29.2
	@touch $@

HAS_GPU := python -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'

GPU_FILES = tests/gpu $$(grep -rlE --include 'test_*.py' --exclude-dir gpu --exclude-dir project 'on_both|needs\("gpu"' tests)

gputest: TIER := ci
gputest: $(GPU)/.installed ## run the GPU tests of CI, on emulated GPUs if there are none; needs a CUDA build of torch
	$(FOLDERS) export PATH="$$PWD/$(GPU)/bin:$$PATH" && \
	  $$($(HAS_GPU) || echo tests/gpu/emulator/with-gpus 2) python -m pytest -n 2 $(PARALLEL) \
	  $(CASES) -k 'needs_gpu$(AND_ONLY)' $(GPU_FILES)

releasetest: ## run what .ci/run leaves out, which takes hours; continues where it stopped
	$(MAKE) -k test gputest TIER=release

# The ends of what pyproject.toml allows, each in an environment of its own. uv downloads a Python that it does not find.
# It compiles the packages, as the tests would take the SyntaxWarning of a first import for an error.
NEWEST := 3.14
define TEST_WITH
	$(BIN)/uv venv -q --clear --seed --python '$(1)' .venv/$@
	$(BIN)/uv pip install -q --compile-bytecode --python .venv/$@ $(2) -e '.[dev]'
	$(FOLDERS) PATH="$$PWD/.venv/$@/bin:$$PATH" .venv/$@/bin/python $(PYTEST) $(3)
	$(BIN)/uv pip install -q --compile-bytecode --python .venv/$@ $(2) -e '.[dev,hub,notebook,quantisation,timm,track]'
	$(FOLDERS) PATH="$$PWD/.venv/$@/bin:$$PATH" .venv/$@/bin/python $(PYTEST) $(3) \
	  -m 'not release' -k '(needs_hub or needs_notebook or needs_track) and not (needs_cluster or needs_gpu)'
endef

# Pins each lower bound, so that the installation fails where a resolver would choose a later version.
.venv/oldest.txt: pyproject.toml | $(STAMP)
	grep -oE '"[A-Za-z0-9._-]+>=[^",]+' $< | sed 's/"//; s/>=/==/' | sort -u > $@

# Older versions of Ray neither wait for the processes that they end nor close their files.
oldesttest: setup .venv/oldest.txt ## run the quick tests and those of the extras with the lowest versions that pyproject.toml allows
	$(call TEST_WITH,3.14,-c .venv/oldest.txt,-W ignore::ResourceWarning)

newesttest: setup ## run the quick tests and those of the extras with the newest versions, and the Python that NEWEST names
	$(call TEST_WITH,$(NEWEST))

reference: setup ## regenerate the tables of docs/reference and the texts of `fedgen init` and `fedgen list`
	PYTHONPATH=tests/helpers $(BIN)/python tests/docs/test_docs.py

docs: setup ## install Sphinx and build the documentation site: build/site/index.html
	$(BIN)/pip install -qq --disable-pip-version-check -c $(CONSTRAINTS) -e '.[docs]'
	$(BIN)/sphinx-build -qW --keep-going -c docs . build/site

clean: ## remove .venv, caches and build artefacts; runs/ stays
	rm -rf .venv build dist *.egg-info fedgen/machine/native/*.so .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find clients fedgen server tests -name __pycache__ -exec rm -rf {} +
