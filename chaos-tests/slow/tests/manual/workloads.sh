# Registers workloads and writes their files. The suites `servers` and `envoy` test the programs that read them.
dev
follow guides/client 'Install'
follow guides/brokers 'Authorize a broker'
follow guides/linkerd 'Give the proxy an identity'
follow guides/certificate-files 'nginx'
register acme/postgres
follow guides/cli 'Lists'
printed spiffe://example.org/acme/postgres
replace '--pid 4711' "--pid $$"
follow workload-attestation 'Workload attestation'
printed 'this node serves'
section guides/browser 'Web console'
start
eventually 'grep http://127.0.0.1 screen'
replace 'ssh -L 8500:127.0.0.1:8500 HOST ' ''
section guides/browser 'Remote access'
start
eventually 'grep http://127.0.0.1:8500 screen'

owner=root
# In a user namespace, / appears to belong to another user, so root refuses to write credentials below it.
if [ ! -O / ]; then
  owner=nobody
  for writer in 'mintmark export' 'mintmark jwt' 'mintmark x509'; do
    replace "$writer" "unshare --map-user=$owner --map-group=$(id -g $owner) $writer"
  done
fi
stub systemctl "echo \"\$*\" >>$PWD/systemctl.log"
section guides/certificate-files 'Certificates for nginx, HAProxy, PostgreSQL and Java'
start
eventually 'grep "reload.* nginx" systemctl.log && [ -s etc/nginx/tls/svid.pem ]'
section guides/audit-siem 'rsyslog'
start
eventually 'grep "restart rsyslog" systemctl.log'

follow guides/envoy 'Configure an mTLS listener'
rm -r tls
follow guides/certificate-files 'Jobs and init containers'
openssl verify -CAfile tls/bundle.pem tls/svid.pem
section guides/certificate-files 'Java'
step
step
start
eventually 'openssl pkcs12 -in tls/keystore.p12 -passin file:tls.password -noout'

mkdir -p run/web
replace '--owner web' "--owner $owner"
section guides/certificate-files 'A token in a file'
start
eventually 'mintmark jwt validate --audience sts.amazonaws.com "$(cat run/web/token)"'
