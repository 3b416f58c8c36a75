# shellcheck shell=bash source-path=SCRIPTDIR
# Every TCP connection that Mintmark makes or accepts between hosts. Add each new kind here. run.sh starts this script.
set -euo pipefail
umask 077
# shellcheck source=site.sh
. "$SCRIPTS/site.sh"
trap '[ $? = 0 ] || tail -n 4 ./*.log' EXIT
start_site

ID=spiffe://demo.test
GATEWAY=https://$(address gateway)
METADATA=$OWN_IP:9080
echo secret >token
export MINTMARK_SERVER_SOCKET=$PWD/first/admin.sock MINTMARK_AGENT_SOCKET=$PWD/agent/admin.sock
export SPIFFE_ENDPOINT_SOCKET=unix://$PWD/agent/public/api.sock
export AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=secret AWS_REGION=eu-west-1 AWS_ENDPOINT_URL=$GATEWAY/aws
export AWS_EC2_METADATA_SERVICE_ENDPOINT=http://$METADATA/ec2 GCE_METADATA_HOST=$METADATA
export AZURE_TENANT_ID=tenant AZURE_CLIENT_ID=client AZURE_CLIENT_SECRET=secret AZURE_AUTHORITY_HOST=$GATEWAY/entra

# These write NAME.toml, with further settings from standard input.
configure_server() {
  mkdir "$1"
  cat >"$1.toml" <<END
trust_domain = "${2:-demo.test}"
name = "$1"
data_dir = "$PWD/$1/data"
listen.admin_socket = "$PWD/$1/admin.sock"
$(cat)
END
}
configure_agent() {
  mkdir "$1"
  cat >"$1.toml" <<END
trust_domain = "demo.test"
server_addresses = ["$(address api-1)"]
trust_domain_key = "$PIN"
data_dir = "$PWD/$1/data"
keys_dir = "$PWD/$1/keys"
cache_key_dir = "$PWD/$1/run"
socket_path = "$PWD/$1/public/api.sock"
admin_socket_path = "$PWD/$1/admin.sock"
$(cat)
END
}
write_kubeconfig() {
  cat >kubeconfig.new <<END
current-context: c
contexts: [{name: c, context: {cluster: k, user: u}}]
clusters: [{name: k, cluster: {$1}}]
users: [{name: u, user: {token: secret}}]
END
  mv kubeconfig.new kubeconfig
}
mints() { "$@" jwt mint --spiffe-id $ID/probe --audience probe; }
partner() { mintmark --server-socket "$PWD/partner/admin.sock" "$@"; }

connection "probes and metrics of a server"
write_kubeconfig "server: '$GATEWAY/k8s/c-1'"
configure_server first <<END
listen.advertise_api = "$(address api-1)"
listen.advertise_peer = "$(address peer-1)"
listen.http = "[::]:8080"
listen.audit_tiles = "everything"
settings.jwt_issuer = "https://$(address openid)/issuer"
openid = { listen = "[::]:${PORTS[openid]}", certificate = "$PWD/web.pem", key = "$PWD/web.pem.key" }
federation = { listen = "[::]:${PORTS[bundle]}", url = "https://$(address bundle)/bundle", private_addresses = true }
bundle.config_map = { namespace = "ca", kubeconfig = "$PWD/kubeconfig" }
audit.http = [{ url = "$GATEWAY/webhook?key=1", ca = "$PWD/web.pem" }]
audit.otlp = [{ url = "$GATEWAY/otlp/v1/logs", ca = "$PWD/web.pem" }]
audit.syslog = [{ address = "$(address syslog)", ca = "$PWD/web.pem" }]
audit.archive = { url = "s3://bucket/log", endpoint = "$GATEWAY/s3", interval = "1s" }
END
mintmark server run --config first.toml >first.log 2>&1 &
eventually curl -fsS "http://$OWN_IP:8080/ready"
eventually mints mintmark
PIN=$(mintmark cluster status | awk '/^join pin/ { print $3 }')

connection "server to audit sinks and the archive"
received "POST /webhook?key=1"
received "POST /otlp/v1/logs"
eventually grep -F $ID/probe syslog.log
received "GET /s3/bucket"

connection "server to Kubernetes, also by IP address with tls-server-name"
eventually grep -F " /k8s/c-1/api/v1/namespaces/ca/" haproxy.log
write_kubeconfig "server: 'https://$OWN_IP:${GATEWAY##*:}/k8s/c-2', tls-server-name: gateway.site.test"
eventually grep -F " /k8s/c-2/api/v1/namespaces/ca/" haproxy.log

connection "relying party to the OpenID endpoint"
eventually curl -fsS "https://$(address openid)/issuer/keys"

connection "server to a witness"
log_key=$(mintmark cluster witnesses 2>command.log | grep -o 'demo.test/audit/[^ ]*+[A-Za-z0-9+/=]*' | sed -n 1p)
mintmark witness run --listen '[::]:7380' --dir witness --name witness.test --url "$GATEWAY/witness" --vkey "$log_key" \
  -o json >witness.json 2>witness.log &
eventually grep -x '}' witness.json
jq -r .policy witness.json | awk '{ print; print "quorum", $2 }' >witnesses.policy
mintmark cluster witnesses --policy witnesses.policy >command.log 2>&1
received "POST /witness/add-checkpoint"

connection "verifier to the published audit log, which the witness has cosigned"
log_name=${log_key%%+*}
echo "log $log_key" | cat - witnesses.policy >verifier.policy
eventually mintmark audit verify "$GATEWAY/log/audit/${log_name##*/}" --policy verifier.policy

connection "federation partners, with https_spiffe and https_web"
configure_server partner partner.test <<END
listen.api = "0.0.0.0:8281"
listen.advertise_api = "127.0.0.1:8281"
listen.peer = "127.0.0.1:0"
[federation]
listen = "[::]:${PORTS[partner]}"
url = "https://$(address partner)/bundle"
certificate = "$PWD/web.pem"
key = "$PWD/web.pem.key"
private_addresses = true
END
mintmark server run --config partner.toml >partner.log 2>&1 &
eventually curl -fsS "https://$(address partner)/bundle"
mintmark bundle show >bundle.pem
eventually partner federation create demo.test --url "https://$(address bundle)/bundle" --profile https_spiffe \
  --endpoint-id $ID/spire/server --bundle bundle.pem
eventually partner federation refresh demo.test
eventually mintmark federation create partner.test --url "https://$(address partner)/bundle" --profile https_web
eventually mintmark federation refresh partner.test

connection "the default listeners accept IPv4, and an IPv4 listener accepts nothing else"
for port in 8081 8082 8281; do : <>"/dev/tcp/127.0.0.1/$port"; done
if (: <>"/dev/tcp/$IPV6/8281") 2>/dev/null; then exit 1; fi

connection "agent to server, and the agent's probes"
mintmark token create --spiffe-id $ID/node --write agent.token >command.log 2>&1
configure_agent agent <<END
join_token_file = "$PWD/agent.token"
probes_address = "[::]:8090"
END
declare -A GROUP_IDS=([web]=2001 [orders]=2002)
for name in web orders; do
  mintmark entry create --parent-id $ID/node --spiffe-id $ID/$name --selector "unix:gid:${GROUP_IDS[$name]}" --hint $name >command.log 2>&1
done
workload() { setpriv --clear-groups --regid "${GROUP_IDS[$1]}" "${@:2}"; }
mintmark agent run --config agent.toml >agent.log 2>&1 &
eventually curl -fsS "http://$OWN_IP:8090/ready"
eventually workload web mintmark x509 fetch

connection "the library's HTTP, gRPC and plain TLS"
for example in http grpc; do
  workload web $example web "$OWN_IP:${PORTS[$example]}" >$example.log 2>&1 &
  eventually workload orders $example orders "$(address $example)"
done
workload web server "$OWN_IP:${PORTS[stream]}" >stream.log 2>&1 &
eventually workload orders client "$(address stream)"

connection "mintmark run to Vault"
VAULT_ADDR=$GATEWAY/secrets sends "POST /secrets/v1/auth/" workload web mintmark run --secret 'A=vault:kv/a#b' -- true

connection "agent to the kubelet"
mintmark token create --spiffe-id $ID/kubernetes-node --write kubelet.token >command.log 2>&1
configure_agent kubelet <<END
join_token_file = "$PWD/kubelet.token"
workload.k8s = { kubelet = "$(address gateway)", kubelet_ca = "$PWD/web.pem", token_path = "$PWD/token" }
END
sends "GET /pods" mintmark agent run --config kubelet.toml

connection "agent to metadata services"
configure_agent ec2 <<<"[attestation.aws_iid]"
sends "PUT /ec2/latest/api/token" mintmark agent run --config ec2.toml
configure_agent gce <<<"attestation.gcp_iit.metadata_endpoint = 'http://$METADATA/gce'"
sends "GET /gce/computeMetadata/" mintmark agent run --config gce.toml

connection "server to key services and cloud APIs"
uses_key_service() {
  configure_server "$1" <<END
listen.api = "127.0.0.1:0"
listen.peer = "127.0.0.2:0"
upstream.key_service = { certificate = "$PWD/root.pem", signing_key = { service = "$1", $3 } }
END
  sends "$2" mintmark server root-certificate --config "$1.toml"
}
uses_key_service vault "GET /vault/v1/" "address = '$GATEWAY/vault', key = 'root', token_file = '$PWD/token'"
uses_key_service aws_kms "POST /aws" "key = 'alias/root'"
uses_key_service gcp_kms "GET /google/v1/" \
  "endpoint = '$GATEWAY/google', key = 'projects/p/locations/l/keyRings/r/cryptoKeys/k/cryptoKeyVersions/1'"
uses_key_service azure_key_vault "GET /azure/keys/root" "key = '$GATEWAY/azure/keys/root/1'"
received "POST /entra/tenant/"
AZURE_CLIENT_SECRET='' AZURE_POD_IDENTITY_AUTHORITY_HOST=http://$METADATA/imds \
  sends "GET /imds/metadata/" mintmark server root-certificate --config azure_key_vault.toml

connection "CLI to server"
operator() { env -u MINTMARK_SERVER_SOCKET -u SPIFFE_ENDPOINT_SOCKET XDG_CONFIG_HOME="$PWD/operator" mintmark "$@"; }
eventually mintmark governance enable --who oidc:group:admins
key_id=$(mintmark key create tool --ttl 1h --write tool.key -o json 2>command.log | jq -r .id)
eventually mintmark grant create --who "key:id:$key_id" --role auditor
eventually operator context create site --server "$(address api-1)" --trust-domain demo.test --pin "$PIN" --use
eventually operator login --api-key-file tool.key
eventually operator entry list

connection "server to the identity provider, with the client that token issuers also use"
eventually mintmark cluster settings --oidc-issuer "$GATEWAY/sso" --oidc-client-id mintmark
sends "GET /sso/.well-known/openid-configuration" operator login --no-browser

connection "server to server: joining, replication and forwarding"
configure_server second <<END
listen.api = "[::]:${PORTS[api-2]}"
listen.peer = "[::]:${PORTS[peer-2]}"
listen.advertise_api = "$(address api-2)"
listen.advertise_peer = "$(address peer-2)"
join = { address = "$(address api-1)", pin = "$PIN", token = $(mintmark token server -o json 2>command.log | jq .token) }
END
mintmark server run --config second.toml >second.log 2>&1 &
eventually mints mintmark --server-socket "$PWD/second/admin.sock"

connection "CLI to a server that init has configured"
# Behind a proxy, the local port differs from the advertised one, which init cannot express.
if [ "$NETWORK" != proxy ]; then
  host=$(address api-1)
  eventually mintmark init --trust-domain init.test --name init --address "${host%:*}:8381" --dir init
  : <>"/dev/tcp/${OWN_IP//[][]/}/8381"
fi
