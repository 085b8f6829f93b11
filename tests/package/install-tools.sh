#!/usr/bin/env bash
# Installs the validators that containers.sh needs:  install-tools.sh [--check]     --check: never installs
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. deploy/build-env.sh
readonly LOCK=deploy/conda/container-tools.lock CONDA=$RAFTMQ_CONTAINER_TOOLS/conda VENV=$RAFTMQ_CONTAINER_TOOLS/venv
readonly REQUIREMENTS=tests/package/requirements.txt

if cmp -s $LOCK "$CONDA/verified.lock" && cmp -s $REQUIREMENTS "$VENV/requirements.txt"; then exit 0; fi
if [ "${1:-}" = --check ]; then echo "error: the container validators are missing; run make setup" >&2; exit 1; fi
# Status 3: no packages for this platform, so docker-compose and helm must be on the PATH.
bash deploy/conda/install.sh $LOCK "$CONDA" || [ $? -eq 3 ]
if ! cmp -s $REQUIREMENTS "$VENV/requirements.txt"; then
  echo "setup    installing hadolint and kubernetes-validate"
  python3 -m venv "$VENV"
  "$VENV/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: --requirement $REQUIREMENTS
  cp $REQUIREMENTS "$VENV"
fi
