# Every target makes the environment that it needs; `make` alone lists them.
PYTHON ?= python3
VENV ?= .venv
VENV_TRAIN ?= .venv-train
SEEDS ?= 10000
FROM ?= 0
AGENTS ?= 300
SEED ?= 0
ARGS ?=
JOBS ?= 3
# A program that takes an interpreter and the words for `pip install`, and does that faster: .ci/run names .ci/install.
INSTALL_WITH ?=

BIN := $(VENV)/bin
READY := $(VENV)/.ready
READY_TO_RUN := $(VENV)/.ready-to-run
SOURCES := agentraft_ray examples benchmarks

# Images set it; a cluster is a dozen processes, and each would compile the package anew.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help run test drills quick lint format types bench peers-env peers chaos failovers hosts training vllm-env test-vllm test-servers kubernetes-programs test-kubernetes test-agents conformance sim docs constraints clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(firstword $(MAKEFILE_LIST)) | sed -E 's/^([a-z-]+):[^#]*## /\1\t/' | while IFS="$$(printf '\t')" read -r name text; do printf '  make %-12s %s\n' "$$name" "$$text"; done

# Both install into the same environment. `make run` needs a small part of the development tools.
$(READY): EXTRAS := dev
$(READY_TO_RUN): EXTRAS := cluster,grounding
$(READY) $(READY_TO_RUN): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "$(PYTHON) is too old: Python 3.11 or newer is needed; name one with make PYTHON=..." >&2; exit 1; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@echo "installing agentraft-ray[$(EXTRAS)] into $(VENV) (once; up to a few minutes)"
	@$(INSTALL_WITH) $(BIN)/python $(if $(INSTALL_WITH),,-m pip install --quiet --disable-pip-version-check) \
		--constraint constraints.txt --editable '.[$(EXTRAS)]'
	@touch $@ $(READY_TO_RUN)

run: $(READY_TO_RUN) ## run a verified, durable pipeline over real files (ARGS="DIRECTORY --help ...")
	@$(BIN)/python -m examples.audit_documents $(ARGS)

# tests/conftest.py orders the work. Three processes keep two cores busy; with more, tests of live processes miss their deadlines.
# Plugins by name: pytest would compile anew every package that has one, to rewrite its assertions. It warns that xdist's
# processes have imported xdist before it could.
PYTEST := $(BIN)/python -m pytest --disable-plugin-autoload -p asyncio -p hypothesispytest -p rerunfailures -p xdist.plugin \
	-W ignore::pytest.PytestAssertRewriteWarning

test: $(READY) ## run the tests, the simulator's smoke run included, in JOBS=3 processes (ARGS="-k name ...")
	@$(PYTEST) -m "not drill" -n $(JOBS) --dist loadgroup --no-loadscope-reorder $(ARGS)

drills: $(READY) ## run the few tests that start whole clusters of their own: several hosts, the commands, the example (3 minutes)
	@$(PYTEST) -m drill -n 2 --dist loadfile $$(grep -rl --include='test_*.py' 'mark.drill' tests) $(ARGS)

quick: $(READY) ## run the unit tests alone
	@$(BIN)/python -m pytest tests/api tests/protocol tests/runtime tests/values tests/verifier -q $(ARGS)

lint: $(READY) ## check style and formatting
	@$(BIN)/python -m ruff check .
	@$(BIN)/python -m ruff format --check .

format: $(READY) ## repair what lint finds, where that is safe
	@$(BIN)/python -m ruff check --fix .
	@$(BIN)/python -m ruff format .

# mypy has skipped symlinked folders in silence, so the number of files that it saw is compared with the number that there are.
types: $(READY) ## check types strictly, and that no file was skipped
	@found=$$(find -L $(SOURCES) -name '*.py' | wc -l); \
	printed=$$($(BIN)/python -m mypy $(SOURCES)) || { echo "$$printed"; exit 1; }; \
	echo "$$printed"; \
	case "$$printed" in *"no issues found in $$found source files"*) ;; *) echo "mypy did not see all $$found files" >&2; exit 1;; esac

bench: $(READY) ## measure the CPU time of a step under realistic loads (ARGS="--against COMMIT ...")
	@$(BIN)/python -m benchmarks performance $(ARGS)

peers-env: $(READY) ## install LangGraph, DBOS, Restate and Temporal into .venv-peers; needs npm and micromamba
	@$(BIN)/python -m benchmarks.environments peers
	@test -d .venv-peers/node_modules || npm install --silent --no-save --ignore-scripts --prefix .venv-peers @restatedev/restate-server@1.7.12
	@test -d .venv-peers/temporal || micromamba create --yes --quiet --prefix $(abspath .venv-peers/temporal) --channel conda-forge temporalio-cli=1.7.0

peers: peers-env ## compare a step with LangGraph, DBOS, Restate and Temporal; needs Postgres (ARGS="--quick ...")
	@$(BIN)/python -m benchmarks performance --peers --load word document $(ARGS)

chaos: $(READY) ## kill, stop and stall a live local cluster (ARGS="--quick" for 3 minutes, an hour without)
	@$(BIN)/python -m benchmarks chaos $(ARGS)

failovers: $(READY) ## check that 20 planned Sentinel failovers under load lose no run (10 minutes; ARGS="--replicas 1 ...")
	@$(BIN)/python -m tests.checkpoint.failovers $(ARGS)

hosts: $(READY) ## cut off, stop and lose hosts of a cluster over several network namespaces; needs root (10 minutes)
	@$(BIN)/python -m tests.hosts.campaign $(ARGS)

$(VENV_TRAIN)/.ready: pyproject.toml
	@test -x $(VENV_TRAIN)/bin/python || $(PYTHON) -m venv $(VENV_TRAIN)
	@echo "installing torch and transformers into $(VENV_TRAIN) (once; some minutes)"
	@$(VENV_TRAIN)/bin/python -m pip install --quiet --disable-pip-version-check torch==2.13.0
	@$(VENV_TRAIN)/bin/python -m pip install --quiet --disable-pip-version-check --editable '.[judge,train,dev]'
	@touch $@

training: $(VENV_TRAIN)/.ready ## test the judges that learn, in an environment with torch
	@$(VENV_TRAIN)/bin/python -m pytest -q tests/training/with_torch $(ARGS)

vllm-env: ## install vLLM for machines without a GPU into .venv-vllm, for `make test-vllm`
	@$(PYTHON) -m benchmarks.environments vllm

test-vllm: vllm-env ## test verifiers on a real vLLM engine, and the judges that learn, in an environment of their own (ARGS="-k name ...")
	@.venv-vllm/bin/python -m pytest tests/vllm tests/training/with_torch $(ARGS)

# One prefix for each program: their packages ship incompatible builds of libggml.
SERVERS := build/model-servers
$(SERVERS)/ollama:
	@micromamba create --yes --quiet --prefix $(abspath $@) --channel conda-forge 'ollama=0.24.0=cpu*'
$(SERVERS)/llama.cpp:
	@micromamba create --yes --quiet --prefix $(abspath $@) --channel conda-forge 'llama.cpp=9222=cpu*'

test-servers: $(READY) $(SERVERS)/ollama $(SERVERS)/llama.cpp ## test LLMVerifier on real Ollama and llama.cpp with a tiny model; needs micromamba
	@MODEL_SERVERS=$(abspath $(SERVERS)) $(BIN)/python -m pytest tests/model_servers $(ARGS)

KUBERNETES := build/kubernetes
$(KUBERNETES)/bin/kube-apiserver:
	@micromamba create --yes --quiet --prefix $(abspath $(KUBERNETES)) --channel conda-forge \
		etcd=3.4 kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4

kubernetes-programs: $(KUBERNETES)/bin/kube-apiserver

test-kubernetes: $(READY) kubernetes-programs ## test the operator on a real Kubernetes control plane and Ray; needs micromamba and openssl
	@KUBERNETES_PROGRAMS=$(abspath $(KUBERNETES))/bin $(PYTEST) tests/kubernetes/live $(ARGS)

test-agents: $(READY) ## test the adapters whose frameworks ask for older packages than ours, in .venv-agents (ARGS="-k name ...")
	@$(BIN)/python -m benchmarks.environments agents
	@.venv-agents/bin/python -m pytest tests/agents/apart $(ARGS)

conformance: $(READY) ## compare AGENTS=300 generated agents per framework, bare and as interrupted steps (SEED=0, ARGS="langgraph ...")
	@$(BIN)/python -m tests.agents.campaign --agents $(AGENTS) --seed $(SEED) $(ARGS)

sim: $(READY) ## run SEEDS=10000 seeds of the cluster and replay simulations, starting at FROM=0
	@$(BIN)/python -m tests.simulator --seeds $(SEEDS) --from $(FROM) $(ARGS)

docs: $(READY) ## build the documentation into build/site; any warning fails
	@$(BIN)/python -m zensical build --strict --clean

constraints: ## write the pinned versions anew from a clean environment, and those of the images
	@rm -rf build/constraints && $(PYTHON) -m venv build/constraints
	@build/constraints/bin/python -m pip install --quiet --disable-pip-version-check '.[dev,ray-serve]'
	@{ sed -n '/^#/p' constraints.txt; build/constraints/bin/python -m pip freeze --all --exclude pip --exclude agentraft-ray; } > build/constraints.txt
	@mv build/constraints.txt constraints.txt
	@build/constraints/bin/python -m pip install --quiet --disable-pip-version-check uv
	@build/constraints/bin/python .ci/lock_images.py && rm -rf build/constraints

clean: ## remove what the other targets made, the environment included
	@rm -rf $(VENV) $(VENV_TRAIN) .venv-agents .venv-peers .venv-vllm build dist *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
