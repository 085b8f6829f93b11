#!/usr/bin/env bash
# Lays out a release in a new directory:  stage.sh BIN_DIR DIR
# The tree is relocatable: libraries from outside the system's directories are copied to lib/raftmq (docs/adr/0011).
set -euo pipefail
umask 022
export LC_ALL=C

fail() { echo "error: $*" >&2; exit 2; }

[ $# -eq 2 ] || fail "usage: stage.sh BIN_DIR DIR"
readonly PROGRAMS=(mqbroker mqnamesrv mqadmin)
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
readonly bin=$1 tree=$2 top=$here/../.. doc=$2/share/doc/raftmq
for program in "${PROGRAMS[@]}"; do
  [ -x "$bin/$program" ] || fail "$bin/$program is missing; run 'make release'"
done
for tool in cargo patchelf python3 strip; do
  command -v $tool >/dev/null || fail "$tool is missing; run 'deploy/setup.sh --dist'"
done

# private_libraries PROGRAM: prints the name and path of each library that it loads from outside the system's directories
private_libraries() {
  local libraries
  libraries=$(ldd "$1")
  [[ $libraries != *"not found"* ]] || fail "$1 cannot load its libraries: $(grep 'not found' <<<"$libraries")"
  awk '$2 == "=>" && $3 !~ "^(/usr)?/lib(64)?/" { print $1, $3 }' <<<"$libraries"
}

# copy_elf SOURCE TARGET RPATH
copy_elf() { strip --strip-debug -o "$2" "$1" && patchelf --set-rpath "$3" "$2"; }

add_programs() {
  local program libraries name path license
  for program in "${PROGRAMS[@]}"; do
    copy_elf "$bin/$program" "$tree/bin/$program" "\$ORIGIN/../lib/raftmq"
    chmod 755 "$tree/bin/$program"
    libraries=$(private_libraries "$bin/$program")
    while read -r name path; do
      if [ -z "$name" ] || [ -e "$tree/lib/raftmq/$name" ]; then continue; fi
      license=$here/licenses/${name%%.so*}.txt
      [ -e "$license" ] || fail "$program needs $path, which cannot be bundled without $license"
      copy_elf "$path" "$tree/lib/raftmq/$name" "\$ORIGIN"
      chmod 644 "$tree/lib/raftmq/$name"
      install -m 644 "$license" "$doc/licenses"
      if [ -e "${path%/*}/../verified.lock" ]; then install -m 644 "${path%/*}/../verified.lock" "$doc/licenses/conda-packages.txt"; fi
    done <<<"$libraries"
  done
}

add_completions() {
  local program
  for program in "${PROGRAMS[@]}"; do
    "$tree/bin/$program" completions bash >"$tree/share/bash-completion/completions/$program"
    "$tree/bin/$program" completions zsh >"$tree/share/zsh/site-functions/_$program"
    "$tree/bin/$program" completions fish >"$tree/share/fish/vendor_completions.d/$program.fish"
  done
}

mkdir "$tree"
mkdir -p "$tree"/{bin,lib/{raftmq,systemd/system},share/{raftmq,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}} "$doc/licenses"
add_programs
add_completions
install -m 755 "$here/install.sh" "$tree"
install -m 755 "$here"/{prepare-host,virtual-ips} "$tree/lib/raftmq"
install -m 644 "$here"/systemd/*.service "$tree/lib/systemd/system"
cp -R --no-preserve=mode "$here/examples" "$top/deploy/monitoring" "$tree/share/raftmq"
cp -R --no-preserve=mode "$top"/{README.md,CHANGELOG.md,LICENSE,NOTICE,docs} "$doc"
python3 -B "$here/crate_licenses.py" "$top/Cargo.toml" >"$doc/licenses/rust-crates.txt"
