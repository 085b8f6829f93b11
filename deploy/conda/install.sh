#!/usr/bin/env bash
# Installs exactly the packages of a lock file from conda-forge:  install.sh LOCK PREFIX
# The client checks each download against the channel's checksum; this script checks that checksum against the lock.
# PREFIX/verified.lock, a copy of LOCK, marks a complete installation. Any other content of PREFIX is replaced.
# Exit status: 0 installed, 3 unavailable, anything else an error (such as a checksum mismatch).
set -euo pipefail
lock=${1:?usage: install.sh LOCK PREFIX} prefix=${2:?usage: install.sh LOCK PREFIX}
readonly UNAVAILABLE=3 TIME_LIMIT=300

pins() { grep -v '^#' "$lock"; }

verify() {
  local name version build sha256 records=("$prefix"/conda-meta/*.json)
  while read -r name version build sha256; do
    if ! grep -qsE "\"sha256\": *\"$sha256\"" "$prefix/conda-meta/$name-$version-$build.json"; then
      echo "error: checksum mismatch: $name $version does not have the SHA-256 $sha256 pinned in $lock" >&2
      return 1
    fi
  done < <(pins)
  if [ ${#records[@]} -ne "$(pins | wc -l)" ]; then
    echo "error: not all of these packages are pinned in $lock: ${records[*]##*/}" >&2
    return 1
  fi
}

download() {
  local client specs
  mapfile -t specs < <(pins | awk '{ print $1 "==" $2 "[build=" $3 "]" }')
  for client in micromamba mamba conda; do
    if command -v $client >/dev/null; then
      timeout --foreground $TIME_LIMIT $client create --yes --prefix "$prefix" --override-channels --channel conda-forge "${specs[@]}"
      return
    fi
  done
  python3 -m venv "$work/venv" && "$work/venv/bin/pip" install --quiet --only-binary :all: py-rattler==0.28.0 &&
    timeout --foreground $TIME_LIMIT "$work/venv/bin/python" "$(dirname "$0")/rattler_install.py" "$prefix" "${specs[@]}"
}

if [ "$(uname -sm)" != "Linux x86_64" ]; then
  echo "no prebuilt packages are pinned for $(uname -sm)" >&2
  exit $UNAVAILABLE
fi
mkdir -p "$(dirname "$prefix")"
exec 9>"$prefix.flock"
flock --wait $TIME_LIMIT 9 || { echo "error: another process is still installing $prefix" >&2; exit 1; }
if cmp -s "$lock" "$prefix/verified.lock"; then exit 0; fi

if ! verify 2>/dev/null; then
  echo "setup    downloading $(basename "$prefix") from conda-forge"
  work=$(mktemp -d)
  trap 'rm -rf "$work"; [ -e "$prefix/verified.lock" ] || rm -rf "$prefix"' EXIT
  rm -rf "$prefix"
  if ! download >"$work/log" 2>&1; then
    tail -n 10 "$work/log" >&2
    if grep -qiE "(sha-?256|checksum|hash).*(mismatch|n.t match)|incorrect download" "$work/log"; then
      echo "error: checksum mismatch in a download for $lock" >&2
      exit 1
    fi
    exit $UNAVAILABLE
  fi
  verify
fi
cp "$lock" "$prefix/verified.lock"
