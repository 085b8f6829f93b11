# dist.sh defines the macros raftmq_version, raftmq_root and raftmq_glibc.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: raftmq
Version: %{raftmq_version}
Release: 1
Summary: RocketMQ-compatible message queue replicated with Raft
License: Apache-2.0
# The bundled libraries must neither satisfy nor create a dependency.
AutoReqProv: no
Requires: glibc >= %{raftmq_glibc}, libgcc, libstdc++
Requires(post): /usr/sbin/useradd

%description
This package contains the broker (mqbroker), the name server (mqnamesrv),
the command-line tool (mqadmin) and systemd units for both servers.

%install
cp -a "%{raftmq_root}/." "%{buildroot}"

%post
# Neither starts nor restarts a service: the members of a group must restart one at a time.
/usr/lib/raftmq/prepare-host

%preun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  systemctl disable --now raftmq-keepalived raftmq-broker raftmq-namesrv || true
fi

%files
%defattr(-,root,root,-)
%config(noreplace) /etc/default/raftmq-*
/usr/bin/*
/usr/lib/raftmq
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/doc/raftmq
/usr/share/fish/vendor_completions.d/*
/usr/share/raftmq
/usr/share/zsh/site-functions/*
