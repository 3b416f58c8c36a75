#!/usr/bin/env bash
# Installs a Debian package on a machine that systemd runs, starts the server, and removes the package.
#     unshare -n -m systemd.sh FOLDER PACKAGE
set -euo pipefail
folder=$1 package=$2
cd "$(dirname "$0")/../.."
. deploy/test/podman.sh
. deploy/test/machine.sh
trap end_machines EXIT

mkdir -p "$folder/machine/etc/mintmark"
cp "$package" "$folder/machine/mintmark.deb"
cat >"$folder/machine/etc/mintmark/server.toml" <<END
trust_domain = "example.org"
data_dir = "/var/lib/mintmark/data"
listen.api = "127.0.0.1:8081"
listen.peer = "127.0.0.1:8082"
END
# The server logs an invalid value at startup. Only root can read this file, and the server runs as another user.
install -m 600 /dev/stdin "$folder/machine/etc/mintmark/server.env" <<<'HTTPS_PROXY=socks5://127.0.0.1:1'
start_machine machine
on() { podman exec machine "$@"; }

on dpkg -i /mintmark.deb
on man -w mintmark mintmark-entry-create
on bash -c '. /usr/share/bash-completion/completions/mintmark && complete -p mintmark'
on systemctl start --no-block mintmark-server
answers on mintmark cluster status || { on journalctl -u mintmark-server; exit 1; }
on journalctl --sync
on journalctl -u mintmark-server | grep 'HTTPS_PROXY is not an http'
# The server's keys belong to a user that exists only while it runs.
[ "$(on stat -c %U /var/lib/mintmark/keys)" != root ]

# The unit can write to an archive directory that is set up as the guide describes.
on sh -c 'echo "$0" >>/etc/mintmark/server.toml' 'audit.archive.url = "file:///var/lib/mintmark-archive"'
on timeout 120 sh -ec "$(sed -n '/^### Directories/,/^## /s/^    //p' docs/guides/audit-archive.md)"
answers on sh -c 'mintmark doctor | grep -E "ok +audit-archive"'
[ "$(on stat -c %u:%a /var/lib/mintmark-archive/cluster)" = 880:600 ]

on dpkg -r mintmark
if on systemctl is-active mintmark-server; then exit 1; fi
on test -d /var/lib/mintmark/data
