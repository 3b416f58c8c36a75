# shellcheck shell=bash
# Host names, HAProxy and assertions for connections.sh.
#
# HAProxy has two roles. On the `proxy` network, it passes TLS through by server name. On all networks, it is the gateway
# of third parties: it terminates TLS and logs each request, which shows that the connection and the path are right.
# Other suites test the protocols against the real services.

declare -A PORTS=(
  [api-1]=8081 [peer-1]=8082 [api-2]=8181 [peer-2]=8182 [bundle]=8443 [partner]=8543 [openid]=8444
  [gateway]=9443 [syslog]=6514 [http]=7001 [grpc]=7002 [stream]=7003
)
if [ "$NETWORK" = no-ipv6 ]; then OWN_IP=$IPV4; else OWN_IP=[$IPV6]; fi

# Prints the HOST:PORT at which clients reach a TLS service.
address() {
  case $NETWORK in
    proxy) echo "$1.site.test:443" ;;
    ipv6-addresses) echo "$OWN_IP:${PORTS[$1]}" ;;
    *) echo "$1.site.test:${PORTS[$1]}" ;;
  esac
}

eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" >attempt.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" && return 1; }
    sleep 0.3
  done
}

# Waits until the gateway has logged a request that starts with this text.
received() { eventually grep -qF "request $1" haproxy.log; }

# Runs a command until the gateway has received its request.
sends() {
  "${@:2}" >sender.log 2>&1 &
  local sender=$!
  received "$1"
  kill -KILL $sender 2>/dev/null || true
  wait $sender 2>/dev/null || true
}

connection() { echo "$NETWORK, ${SECONDS}s: $*"; }

haproxy_config() {
  cat <<END
global
  maxconn 200
  log stdout format raw local0
defaults
  timeout connect 10s
  timeout client 5m
  timeout server 5m
frontend gateway
  mode http
  bind $OWN_IP:${PORTS[gateway]} ssl crt web.pem
  bind $OWN_IP:9080
  log global
  log-format "request %HM %HU"
  use_backend witness if { path_beg /witness/ }
  use_backend audit-log if { path_beg /log/ }
  default_backend third-party
backend third-party
  mode http
  http-request return hdr Metadata-Flavor Google content-type application/json string '{"access_token":"t","expires_in":3600}' if { path_end /token }
  http-request return status 404
backend witness
  mode http
  http-request replace-path /witness(.*) \\1
  server only $OWN_IP:7380
backend audit-log
  mode http
  http-request replace-path /log(.*) \\1
  server only $OWN_IP:8080
END
  [ "$NETWORK" = proxy ] || return 0
  cat <<END
frontend passthrough
  bind [::]:443 v4v6
  tcp-request inspect-delay 30s
  tcp-request content accept if { req.ssl_hello_type 1 }
  use_backend %[req.ssl_sni]
END
  for name in "${!PORTS[@]}"; do printf 'backend %s.site.test\n  server only %s\n' "$name" "$OWN_IP:${PORTS[$name]}"; done
}

start_site() {
  echo '127.0.0.1 localhost' >hosts
  for name in "${!PORTS[@]}"; do printf "%s $name.site.test\n" "$IPV6" "$IPV4"; done >>hosts
  mount -n --bind hosts /etc/hosts
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -keyout web.pem.key -out web.pem \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:*.site.test,IP:$IPV6" 2>openssl.log
  export SSL_CERT_FILE=$PWD/web.pem CURL_CA_BUNDLE=$PWD/web.pem
  sleep infinity | openssl s_server -quiet -accept "$OWN_IP:${PORTS[syslog]}" -cert web.pem -key web.pem.key >syslog.log 2>&1 &
  haproxy_config >haproxy.cfg
  haproxy -db -f haproxy.cfg >haproxy.log 2>&1 &
  eventually curl -sS "https://$(address gateway)/"
  if [ "$NETWORK" = proxy ] && curl -sk "https://$OWN_IP/"; then
    echo "the proxy forwards connections without a server name"
    return 1
  fi
}
