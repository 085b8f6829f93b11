#!/usr/bin/env bash
# Packs built programs into a tarball, a Debian package and an RPM:  dist.sh [--no-compress] BIN_DIR OUT_DIR
set -euo pipefail
umask 022

compress=true
if [ "${1:-}" = --no-compress ]; then compress=false && shift; fi
if [ $# -ne 2 ] || [[ $1 == -* || $2 == -* ]]; then
  echo "error: usage: dist.sh [--no-compress] BIN_DIR OUT_DIR" >&2
  exit 2
fi
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
readonly bin=$1 out=$2 tree=$work/tree

build_tarball() {
  local name file
  name=raftmq-$version-linux-$(uname -m)
  if $compress; then file=$name.tar.gz; else file=$name.tar; fi
  tar --create --auto-compress --file "$work/out/$file" --directory "$work" --sort=name --owner=0 --group=0 --numeric-owner \
    --transform "s/^tree/$name/" tree
}

# depends ROOT: prints the packages that provide the system libraries, with the versions that the symbols need
depends() {
  # dpkg-shlibdeps expects the layout of a source package. For glibc it assumes that the programs were linked against this machine's.
  touch "$work/debian/control"
  (cd "$work" && dpkg-shlibdeps -O --warnings=0 "$1"/usr/bin/* -l"$1/usr/lib/raftmq") |
    sed -E "s/^shlibs:Depends=//; s/libc6 \([^)]*\)/libc6 (>= $glibc)/"
}

# install_into ROOT
install_into() {
  local server
  DESTDIR=$1 "$tree/install.sh" /usr >/dev/null
  for server in broker namesrv; do install -D -m 644 "$here/debian/raftmq-$server.default" "$1/etc/default/raftmq-$server"; done
}

build_rpm() {
  # The rpm of CentOS 7 cannot read zstd.
  local payload=w0.gzdio
  if $compress; then payload=w6.gzdio; fi
  install_into "$work/rpm/root"
  rpmbuild -bb --quiet --dbpath "$work/rpm/db" --define "_topdir $work/rpm" --define "_binary_payload $payload" \
    --define "raftmq_root $work/rpm/root" --define "raftmq_version $package_version" --define "raftmq_glibc $glibc" "$here/raftmq.spec"
  mv "$work"/rpm/RPMS/*/*.rpm "$work/out"
}

build_deb() {
  local root=$work/debian/raftmq libraries architecture compression=none
  architecture=$(dpkg --print-architecture)
  mkdir -p "$root/DEBIAN"
  install_into "$root"
  mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
  { cat "$tree/share/doc/raftmq/NOTICE" && echo && cat "$here/debian/copyright"; } >"$root/usr/share/doc/raftmq/copyright"
  printf '/etc/default/raftmq-%s\n' broker namesrv >"$root/DEBIAN/conffiles"
  install -m 755 "$here"/debian/{postinst,prerm,postrm} "$root/DEBIAN"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
  libraries=$(depends "$root")
  sed -e "s/@VERSION@/$package_version/; s/@ARCHITECTURE@/$architecture/; s/@LIBRARIES@/$libraries/" \
    -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f1)/" "$here/debian/control" >"$root/DEBIAN/control"
  if $compress; then compression=gzip; fi
  dpkg-deb --root-owner-group -Z$compression -z6 --build "$root" "$work/out/raftmq_${package_version}_$architecture.deb" >/dev/null
}

bash "$here/stage.sh" "$bin" "$tree"
version=$("$tree/bin/mqbroker" --version | cut -d' ' -f2)
# In both package formats, only a tilde sorts a pre-release before the release.
package_version=${version/-/\~}
glibc=$(find "$tree/bin" "$tree/lib" -type f \( -name 'mq*' -o -name '*.so*' \) -exec objdump -p {} + | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1)
echo "the programs need glibc $glibc or newer" >&2
mkdir -p "$work/out" "$out"
build_tarball
if command -v dpkg-deb >/dev/null; then build_deb; else echo "warning: no dpkg-deb, so no Debian package" >&2; fi
if command -v rpmbuild >/dev/null; then build_rpm; else echo "warning: no rpmbuild, so no RPM" >&2; fi
(cd "$work/out" && sha256sum raftmq* >SHA256SUMS)
for file in "$work"/out/*; do
  mv -f "$file" "$out"
  echo "$out/${file##*/}"
done
