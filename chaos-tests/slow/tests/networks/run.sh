#!/usr/bin/env bash
# Builds a network in new namespaces, and runs connections.sh on it. Requires root, haproxy, curl and jq.
#     run.sh NETWORK DIRECTORY    DIRECTORY contains mintmark and the library's examples
# Every host name has an address of each family. The networks are:
#     ipv6-only        only the IPv6 address is reachable
#     ipv6-addresses   the same, with literal addresses instead of names
#     no-ipv6          IPv6 sockets cannot be created
#     proxy            dual stack, with all TLS behind one port of HAProxy, which routes by server name
set -euo pipefail
export SCRIPTS NETWORK=$1 IPV4=192.0.2.10 IPV6=2001:db8::10
SCRIPTS=$(dirname "$(realpath "$0")")

if [ "${3:-}" != --in-namespace ]; then
  # Socket paths must be short.
  directory=$(mktemp -d /tmp/networks.XXXXXX)
  trap 'rm -rf "$directory"' EXIT
  # No real credential or proxy enters, and all daemons exit with the PID namespace.
  env -i -C "$directory" HOME="$directory" PATH="$(realpath "$2"):/usr/sbin:/usr/bin:/sbin:/bin" \
    timeout --signal=KILL 10m unshare --net --pid --kill-child --mount-proc "$SCRIPTS/run.sh" "$1" "$2" --in-namespace
  exit
fi

ip link set lo up
[[ $NETWORK == ipv6-* ]] || ip address add $IPV4 dev lo
if [ "$NETWORK" = no-ipv6 ]; then
  cc -o without-ipv6 "$SCRIPTS/without_ipv6.c"
  exec ./without-ipv6 bash "$SCRIPTS/connections.sh"
fi
ip address add $IPV6 dev lo nodad
# Our listeners must not depend on this default.
echo 1 >/proc/sys/net/ipv6/bindv6only
exec bash "$SCRIPTS/connections.sh"
