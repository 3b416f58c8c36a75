# `deploy/packages` supplies the version and the directory that holds the Debian package's files.
Name: mintmark
Version: %{version}
Release: 1
Summary: Short-lived SPIFFE identities for workloads, with an audit log
License: Apache-2.0
# The binaries are already stripped. mintmark is static, and mintmark-pkcs11 needs only glibc.
AutoReqProv: no
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
# Make the build reproducible.
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _binary_payload w1.xzdio

%description
Mintmark gives every workload its own identity. A cluster of servers issues
short-lived SPIFFE identities as X.509 certificates and JWTs. An agent on
each node delivers them over a Unix socket.

%install
cp -a %{content}/. %{buildroot}/

%files
/usr/bin/kubectl-mintmark
/usr/bin/mintmark
/usr/bin/mintmark-pkcs11
/usr/lib/systemd/system/*.service
/usr/share/bash-completion/completions/mintmark
/usr/share/fish/vendor_completions.d/mintmark.fish
/usr/share/zsh/site-functions/_mintmark
%doc /usr/share/doc/mintmark
%doc /usr/share/man/man1/*

# An upgrade takes effect after a restart. This is left to the operator, because servers must be restarted one at a time.
# Cluster state is kept in /var/lib/mintmark, even if the package is removed.
%post
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
# With this marker, an existing server that loses its data refuses to create a second CA.
if [ -e /etc/mintmark/server.toml ] && grep -qs '"cluster_id"' /var/lib/mintmark/data/server.json; then
  touch /etc/mintmark/server.toml.founded || true
fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl stop 'mintmark-export@*.service'
  systemctl disable mintmark-export@.service
  systemctl disable --now mintmark-agent.service mintmark-server.service
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
