#!/usr/bin/env bash
# On a machine that systemd runs: an agent under its real unit joins with an emulated TPM, and identifies services by their
# units.
#     unshare -n -m tpm-node.sh FOLDER MINTMARK
set -euxo pipefail
folder=$1 binary=$2
cd "$(dirname "$0")/../.."
. deploy/test/podman.sh
. deploy/test/machine.sh
trap 'status=$?; [ $status = 0 ] || on journalctl -n 40 -u mintmark-agent -u "web@*" -u swtpm >&2; end_machines' EXIT

units=$folder/machine/etc/systemd/system
mkdir -p "$units" "$folder/machine/usr/local/bin"
cp "$binary" "$folder/machine/usr/local/bin/mintmark"
# The socket has the owner and mode that udev gives /dev/tpmrm0.
cat >"$units/swtpm.service" <<END
[Service]
User=tss
RuntimeDirectory=swtpm
ExecStart=swtpm socket --tpm2 --tpmstate dir=/run/swtpm --flags not-need-init,startup-clear --server type=unixio,path=/run/swtpm/tpm,mode=0660
END
cat >"$units/web@.service" <<END
[Service]
Type=oneshot
DynamicUser=yes
ExecStart=/usr/local/bin/mintmark x509 fetch
StandardOutput=truncate:/run/web-%i
END
start_machine machine
on() { podman exec machine "$@"; }
logged() { on journalctl -u mintmark-agent | grep "$1"; }
served() { on systemctl start "web@$1" && on grep "spiffe://example.org/$2" "/run/web-$1"; }

on systemctl start swtpm dbus
on mintmark init --trust-domain example.org --address 127.0.0.1:8081 --peer-address 127.0.0.1:8082
on sh -c 'echo "[attestation.tpm]" >>/etc/mintmark/server.toml'
on systemctl restart mintmark-server
on mintmark cluster finish-upgrade
on mintmark tpm create "$(on mintmark tpm ek --device /run/swtpm/tpm)" --name web
node=spiffe://example.org/node/web
on mintmark entry create --parent-id spiffe://example.org/spire/server --spiffe-id $node --selector tpm:name:web
on mintmark entry create --parent-id $node --spiffe-id spiffe://example.org/first --selector systemd:id:web@1.service
on mintmark entry create --parent-id $node --spiffe-id spiffe://example.org/any \
  --selector systemd:fragment_path:/etc/systemd/system/web@.service

# The unit lacks CAP_DAC_OVERRIDE, so the agent needs the device's group, and says so.
pin=$(on mintmark cluster status -o json | sed -n 's/.*"trust_domain_key_pin": "\(.*\)",/\1/p')
on timeout 10 mintmark agent init --server 127.0.0.1:8081 --trust-domain example.org --pin "$pin" \
  --attestor tpm --attestor-option device=/run/swtpm/tpm || true
answers logged SupplementaryGroups=tss
on sh -c 'cd /etc/systemd/system && mkdir -p mintmark-agent.service.d &&
  printf "[Service]\nSupplementaryGroups=tss\n" >mintmark-agent.service.d/tpm.conf &&
  echo "[workload.systemd]" >>/etc/mintmark/agent.toml'
on systemctl daemon-reload
# The agent logs an invalid value at startup, which shows that its unit reads this file.
on sh -c 'umask 077 && echo HTTPS_PROXY=socks5://127.0.0.1:1 >/etc/mintmark/agent.env'
on timeout 60 systemctl restart mintmark-agent
answers logged 'HTTPS_PROXY is not an http'

answers served 1 first
served 1 any
served 2 any
if served 2 first || on systemd-run --wait --unit other mintmark x509 fetch; then exit 1; fi
on mintmark explain --pid "$(on systemctl show -P MainPID swtpm)" | grep systemd:id:swtpm.service

on systemctl daemon-reexec
served 1 first
on systemctl restart dbus
answers served 1 first
on mintmark doctor | grep "system_bus_socket is reachable"
