#!/usr/bin/env bash
# Restarts, upgrades and rolls back the packaged agent under systemd, while workloads fetch uncached tokens.
#     unshare -n -m agent-restart.sh FOLDER PACKAGE [BINARY-OF-0.6]
# shellcheck disable=SC2016 # the machine's shell expands these
set -euo pipefail
folder=$1 package=$2 old=${3-}
cd "$(dirname "$0")/../.."
. deploy/test/podman.sh
. deploy/test/machine.sh
on() { podman exec node "$@"; }
trap '[ $? = 0 ] || on journalctl -u mintmark-agent -n 40 --no-pager || true; end_machines' EXIT

mkdir -p "$folder/node"
cp "$package" "$folder/node/mintmark.deb"
if [ -n "$old" ]; then
  cp "$old" "$folder/node/old"
else
  # Like 0.6, this ignores the stored socket, and refuses to start while another process listens on its path.
  install /dev/stdin "$folder/node/old" <<'END'
#!/bin/sh
if [ "$1" = --version ]; then echo mintmark 0.6.0; else exec env -u LISTEN_FDS -u FDSTORE /new "$@"; fi
END
fi
install /dev/stdin "$folder/node/callers" <<'END'
#!/bin/bash
# Runs a command between two calls of each caller, and fails if any call does.
set -eu
cd "$(mktemp -d)"
call() { /new jwt fetch --audience "call-$SRANDOM" >/dev/null && /new x509 fetch >/dev/null; }
for number in 1 2 3; do
  (until [ -e stop ]; do call || touch failed; touch "$number"; sleep 0.05; done; call || touch failed) &
done
until [ -e 1 ] && [ -e 2 ] && [ -e 3 ]; do sleep 0.1; done
sh -ec "$1" || touch failed
touch stop
wait
[ ! -e failed ]
END
start_machine node
socket=/run/mintmark/agent/public/api.sock
as_workload() { on env "SPIFFE_ENDPOINT_SOCKET=unix://$socket" timeout 100 "$@"; }
fetch() { as_workload /new jwt fetch --audience "call-$SRANDOM" >/dev/null; }
is_closed() { [ -z "$(on ss -Hlx src "$socket")" ]; }
# Without `reset-failed`, systemd allows only five starts in ten seconds.
restart='systemctl reset-failed mintmark-agent; systemctl restart mintmark-agent'
check_restarts() {
  answers fetch
  if is_closed; then exit 1; fi
  as_workload /callers "for _ in 1 2 3; do $restart; sleep 0.3; done"
}

on dpkg -i /mintmark.deb
on cp /usr/bin/mintmark /new
on mintmark init --trust-domain example.org --address 127.0.0.1
on sh -ec '$(mintmark token create --spiffe-id spiffe://example.org/node -o json | jq -r .command)'
on mintmark entry create --parent-id spiffe://example.org/node --spiffe-id spiffe://example.org/app --selector unix:uid:0
on sed -i '1i limits.jwt_svids_per_second_per_uid = 100' /etc/mintmark/agent.toml
check_restarts

echo 'An upgrade'
as_workload /callers "dpkg -i /mintmark.deb; $restart"

echo 'A crash that loses the cache'
on sh -ec 'pid=$(systemctl show --value -p MainPID mintmark-agent); kill -KILL "$pid"; rm /run/mintmark-agent/cache-*.key'
fetch

echo 'A socket file that is deleted while the agent runs, and while it does not'
on rm "$socket"
check_restarts
on sh -ec "systemctl kill -s KILL mintmark-agent; rm $socket"
check_restarts

echo 'Another path'
on sed -i -e '1i socket_path = "/srv/spiffe/api.sock"' -e '/^socket_path/d' /etc/mintmark/agent.toml
on sh -ec "$restart"
is_closed
socket=/srv/spiffe/api.sock
check_restarts

echo 'A rollback of only the binary, and a second upgrade'
on sh -ec "install /old /usr/bin/mintmark; $restart"
answers fetch
on sh -ec "install /new /usr/bin/mintmark; $restart"
check_restarts

echo 'A stopped unit refuses callers'
on systemctl stop mintmark-agent
is_closed
on systemctl start mintmark-agent
fetch

echo 'So does one that keeps failing to start, here because the server has its port'
on sed -i '1i probes_address = "127.0.0.1:8081"' /etc/mintmark/agent.toml
on systemctl restart --no-block mintmark-agent
answers is_closed
on sed -i 1d /etc/mintmark/agent.toml
answers fetch

echo 'A rollback of the binary and the unit'
unit=$(on systemctl show --value -p FragmentPath mintmark-agent)
on sed -i -E '/FDSTORE|FileDescriptorStoreMax|NotifyAccess/d' "$unit"
on sh -ec "install /old /usr/bin/mintmark; systemctl daemon-reload; $restart"
answers fetch
