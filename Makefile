# Common targets. They need only Python 3.15 or newer (with venv), git and make.

# Prints the real path of a Python that is new enough. Tests run it as other users, who may be unable to follow a link.
IS_SUPPORTED := -c 'import os, sys; sys.version_info >= (3, 15) or sys.exit(1); print(os.path.realpath(sys.executable))'
PYTHON ?= $(shell python3 $(IS_SUPPORTED) 2>/dev/null || python3.15 $(IS_SUPPORTED) 2>/dev/null)
VENV := .venv
FUZZ_VENV := .venv-fuzz
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --quiet --disable-pip-version-check --no-input
# Dependency versions that are known to pass. `make newest` tries newer ones and updates the file.
LOCK := constraints.txt
INSTALL = $(PIP) install --no-build-isolation --constraint $(LOCK)
# Checks of the source and the docs; `make check` runs them.
STATIC_TESTS := tests/test_tidy.py tests/unit/docs
# A run without ARGS and AREA leaves its JUnit report here.
JUNIT ?= build/junit
# All tests of a module go to one worker, so that its cluster starts once.
PYTEST = $(BIN)/python -m pytest -q --dist loadscope --no-loadscope-reorder \
	$(addprefix --ignore=,$(STATIC_TESTS)) $(if $(ARGS)$(AREA),,--junitxml=$(JUNIT)/$@.xml)

.DEFAULT_GOAL := help
.PHONY: help demo test test-long test-full durations programs flaky sim sim-raft chaos swarm deployment container kubernetes tools windows fuzz report check format docs bench performance newest clean
.PHONY: check-workflows test-client release-wheel release-image release-chart release-registry release-github

##@ Daily work

test: $(VENV)/.dev ## run the quick tests, JOBS=4 at a time; skipped tests are listed with the reason
	@$(PYTEST) -n $(or $(JOBS),4) --tier quick $(ARGS)

check: $(VENV)/.dev check-workflows ## check formatting, lint, types, import contracts, documentation and workflows
	@$(BIN)/ruff format --check --quiet . || { echo 'not formatted; run: make format'; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@$(BIN)/python -m pytest -q $(STATIC_TESTS)

check-workflows:
	@PATH="$(abspath $(VENV))/programs/bin:$$PATH"; if command -v actionlint >/dev/null; then actionlint .github/workflows/*.yml; \
		else echo 'actionlint is not installed: skipping the workflows; run: make programs'; fi

format: $(VENV)/.dev ## format the code and sort the imports
	@$(BIN)/ruff check --quiet --fix --select I,RUF022 .
	@$(BIN)/ruff format --quiet .

# Four workers and their daemons keep two cores busy. More only bring each test closer to its timeouts.
test-long: $(VENV)/.dev ## run the other tests of continuous integration (CI), JOBS=4 at a time
	@$(PYTEST) -n $(or $(JOBS),4) --tier long $(ARGS)

test-full: $(VENV)/.dev ## run the tests that CI leaves out, or only those with a word of AREA='mount s3' in their path or name
	@$(PYTEST) -n $(or $(JOBS),4) --tier full $(if $(AREA),-k '$(subst $() , or ,$(strip $(AREA)))') $(ARGS)

##@ Setup and documentation

# Prints each `##@` heading, and each target that has a `##` description.
help: ## list the targets
	@awk -F ':.*## ' '/^##@ / { printf "%s%s:\n", gap, substr($$0, 5); gap = "\n" } \
		/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' Makefile

demo: $(VENV)/.run ## store real files in a temporary cluster, kill the leader, verify every byte (3 minutes)
	@$(BIN)/python -m bench.demo

programs: $(VENV)/.pip ## install MinIO, mc, s5cmd, Helm, actionlint, geckodriver, promtool, nginx and the AWS SDK for JavaScript for the tests, with micromamba, apt and npm
	@if ! command -v micromamba >/dev/null; then echo 'micromamba is not installed: skipping MinIO, mc, s5cmd, Helm, actionlint and geckodriver'; else \
		micromamba create --quiet --yes --prefix $(abspath $(VENV))/programs --override-channels --channel conda-forge \
			minio-server=2025.01.20.14.49.07 minio-client=2025.08.13.08.35.41 s5cmd=2.3.0 kubernetes-helm=4.2.0 actionlint=1.7.12 \
			geckodriver=0.37.1; fi
	@# Only unpacked, because Debian 12 has promtool in the package of the server, which would start it.
	@command -v promtool >/dev/null || ( mkdir -p $(VENV)/programs && cd $(VENV)/programs && \
		{ apt-get download -qq promtool || apt-get download -qq prometheus; } 2>/dev/null && \
		dpkg-deb --fsys-tarfile prom*.deb | tar -x --strip-components=2 ./usr/bin/promtool && rm prom*.deb ) || \
		echo 'apt-get cannot download promtool: skipping it'
	@# Also only unpacked, because its package would start a server on port 80.
	@command -v nginx >/dev/null || ( mkdir -p $(VENV)/programs/bin && cd $(VENV)/programs/bin && \
		apt-get download -qq nginx 2>/dev/null && \
		dpkg-deb --fsys-tarfile nginx_*.deb | tar -x --strip-components=3 ./usr/sbin/nginx && rm nginx_*.deb ) || \
		echo 'apt-get cannot download nginx: skipping it'
	@if ! command -v npm >/dev/null; then echo 'npm is not installed: skipping the AWS SDK for JavaScript'; else \
		cp tests/support/s3_clients/package*.json $(VENV) && npm ci --engine-strict --loglevel=error --no-audit --no-fund --ignore-scripts --prefix $(VENV); fi

docs: $(VENV)/.dev ## regenerate the command, library and wire protocol references
	@for page in cli library wire_protocol; do $(BIN)/python tests/unit/docs/test_$${page}.py || exit 1; done

newest: ## try the newest dependency versions in .venv-newest, and pin them if all checks and tests pass
	@$(MAKE) --no-print-directory check test test-long test-full VENV=.venv-newest LOCK=/dev/null
	@{ echo '# Versions that all checks and tests are known to pass with; written by `make newest`.'; \
		.venv-newest/bin/python -m pip freeze --disable-pip-version-check --exclude-editable --all --exclude pip; } >$(LOCK)
	@rm -r .venv-newest

clean: ## remove the virtual environment and all caches
	@rm -rf $(VENV) $(FUZZ_VENV) .venv-newest .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Further tests

durations: $(VENV)/.dev ## update tests/durations.txt from the reports of complete runs in JUNIT=build/junit, or by running the modules in ARGS
	@$(if $(ARGS),$(PYTEST) -n $(or $(JOBS),4) --junitxml=$(JUNIT)/$@.xml $(ARGS))
	@$(BIN)/python -m tests.support.durations $(JUNIT)/$(if $(ARGS),$@,*).xml

flaky: $(VENV)/.dev ## run the test modules changed since BASE=main, or ARGS, N=3 times while pausing their daemons; SEED=7
	@$(BIN)/python -m tests.support.flaky --base $(or $(BASE),main) --count $(or $(N),3) --jobs $(or $(JOBS),4) \
		$(if $(SEED),--seed $(SEED)) -- $(ARGS)

test-client: ## install the wheel and run the client's contract tests on this system: Linux, macOS or Windows
	@$(PYTHON) -m tests.support.native_client $(VENV)/client $(ARGS)

windows: $(VENV)/.dev ## install Wine, a Windows Python and the wheel, and run the client's contract tests with them
	@$(BIN)/python -m tests.support.windows $(VENV)/windows $(ARGS)

deployment: $(VENV)/.run ## as root, deploy on machines made of namespaces, change the masters under load and follow the recovery guide
	@$(BIN)/python -m tests.support.deployment.run $(ARGS)

container: $(VENV)/.dev $(VENV)/compose ## as root, build the container image with buildah and test it with podman, without a registry
	@$(BIN)/python -m tests.support.container.run $(ARGS)

kubernetes: $(VENV)/.dev ## as root, test the Helm chart and the CSI driver on a one-node Kubernetes in namespaces; ARGS=--keep leaves it running
	@$(BIN)/python -m tests.support.kubernetes.run $(ARGS)

tools: $(VENV)/.run ## as root, run the manual's recipes for exports, restic, rclone and LUKS, or only ARGS=samba
	@$(BIN)/python -m tests.support.tools.run $(ARGS)

##@ Fault injection

sim: $(VENV)/.run ## simulate a cluster under faults: N=200 histories from seed FIRST=0, or SEED=17 to replay and trace one
	@$(BIN)/python -m tests.support.sim.cluster $(if $(SEED),--seed $(SEED),--first $(or $(FIRST),0) --count $(or $(N),200)) $(ARGS)

sim-raft: $(VENV)/.run ## simulate the Raft log under faults: N=1000 seeds, or SEED=17 to replay and trace one
	@$(BIN)/python -m tests.support.sim.raft $(if $(SEED),--seed $(SEED),--count $(or $(N),200)) $(ARGS)

chaos: $(VENV)/.run ## inject faults into real clusters for MINUTES=4, starting at SEED=1, and check the results
	@$(BIN)/python -m tests.support.chaos.run --seed $(or $(SEED),1) --minutes $(or $(MINUTES),4) $(ARGS)

swarm: $(VENV)/.dev ## test random combinations of interfaces, features and faults for MINUTES=10; SEED=7 starts at that seed
	@$(BIN)/python -m tests.support.swarm $(if $(SEED),--seed $(SEED)) --minutes $(or $(MINUTES),10) $(ARGS)

# atheris has no build for Python 3.15, so this runs a copy of the source without the features that 3.14 lacks.
fuzz: ## with python3.14, run coverage-guided fuzzing on every parser for SECONDS=60 each, or only TARGET=frames
	@python3.14 -m venv --clear $(FUZZ_VENV)
	@$(FUZZ_VENV)/bin/pip install --quiet --constraint $(LOCK) --ignore-requires-python . atheris
	@mkdir $(FUZZ_VENV)/source && cp -rL dfs tests $(FUZZ_VENV)/source
	@find $(FUZZ_VENV)/source -name '*.py' -exec sed -i 's/^lazy //; s/frozendict()/dict()/; s/version_info < (3, 15)/version_info < (3, 14)/' {} +
	@PYTHONPATH=$(FUZZ_VENV)/source $(FUZZ_VENV)/bin/python -P -m tests.support.fuzz.run $(or $(TARGET),all) $(or $(SECONDS),60)

report: $(VENV)/.run ## regenerate docs/reference/reliability.md: chaos for MINUTES=10, N=1000 Raft seeds, HISTORIES=3000
	@mkdir -p build && rm -f build/verdicts.jsonl
	@$(BIN)/python -m tests.support.chaos.run --seed $(or $(SEED),1) --minutes $(or $(MINUTES),10) --json build/verdicts.jsonl || true
	@$(BIN)/python -m tests.support.sim.raft --count $(or $(N),1000) | tee build/simulated.txt || true
	@$(BIN)/python -m tests.support.sim.cluster --first $(or $(FIRST),0) --count $(or $(HISTORIES),3000) | tee build/histories.txt || true
	@$(BIN)/python -m tests.support.chaos.report build/verdicts.jsonl --simulated build/simulated.txt --histories build/histories.txt \
		--commit "$$(git rev-parse --short HEAD) of $$(git log -1 --format=%cs)" > docs/reference/reliability.md
	@echo 'wrote docs/reference/reliability.md'

##@ Benchmarks

bench: $(VENV)/.run ## benchmark dfs against cp, the disk and the network: QUICK=1, ONLY=tree,calls, AGAINST=/mnt/peer, PAIR=../other
	@$(BIN)/python -m bench $(if $(QUICK),--preset quick) $(if $(ONLY),--only $(ONLY)) \
		$(if $(AGAINST),--against $(AGAINST)) $(if $(PAIR),--pair $(PAIR)) $(ARGS)

performance: $(VENV)/.run ## regenerate the library sections of docs/reference/performance.md on an idle machine, as root
	@$(INSTALL) -e '.[bench]'
	@$(BIN)/python -m bench $(if $(QUICK),--preset quick) --page $(or $(PAGE),docs/reference/performance.md) $(ARGS)

##@ Releases

# .ci/release describes the variables of these targets.
release-wheel: $(VENV)/.run ## build the sdist and the wheel of TAG=v1.2.3 in dist/python, and test them outside the checkout
	@$(INSTALL) twine
	@.ci/release wheel

release-image: $(VENV)/.dev $(VENV)/compose ## as root, build the image of TAG in dist and test it; NO_REGISTRY=1 takes the base from debootstrap
	@.ci/release image $(ARGS)

release-chart: ## package the chart of TAG in dist, with the image of REGISTRY=HOST/OWNER, and test it
	@.ci/release chart

release-registry: ## publish the images and the chart in dist to REGISTRY
	@.ci/release registry

release-github: ## publish dist/python as the GitHub release of TAG
	@.ci/release github

$(VENV)/.pip: .python-version
	@'$(PYTHON)' $(IS_SUPPORTED) >/dev/null 2>&1 || \
		{ echo 'Python 3.15 or newer is required; install it as README.md describes, or run: make PYTHON=/path/to/python3.15'; exit 1; }
	@{ $(BIN)/python $(IS_SUPPORTED) && $(BIN)/python -m pip --version; } >/dev/null 2>&1 \
		|| { echo 'creating $(VENV)'; '$(PYTHON)' -m venv --clear $(VENV); } \
		|| { echo 'cannot create a virtual environment; on Debian: apt install python3.15-venv'; exit 1; }
	@touch $@

$(VENV)/.run: pyproject.toml $(wildcard $(LOCK)) $(VENV)/.pip
	@echo 'installing dfs and its dependencies into $(VENV)'
	@$(PIP) install --constraint $(LOCK) hatchling editables setuptools wheel
	@$(INSTALL) -e '.[fast]' || { echo 'installation failed; retrying without the optional uvloop'; $(INSTALL) -e .; }
	@touch $@

$(VENV)/.dev: $(VENV)/.run
	@echo 'installing the test and lint tools into $(VENV)'
	@$(INSTALL) -e '.[dev]'
	@touch $@

# Debian 12 has only version 1 of Docker Compose, which refuses current files.
$(VENV)/compose: | $(VENV)/.pip
	@micromamba create --quiet --yes --prefix $(abspath $@) --override-channels --channel conda-forge docker-compose=5.5.1
