# Moves the root and the key-encryption key into SoftHSM, and then the root to an offline CA.
export MINTMARK_DIR=$PWD/etc/mintmark SOFTHSM2_CONF=$PWD/softhsm2.conf
config=$MINTMARK_DIR/server.toml
umask 077
mintmark init --only-write --dir "$MINTMARK_DIR" --trust-domain example.org --address ca1.example.org >out
restart_server

mkdir tokens
echo "directories.tokendir = $PWD/tokens" >softhsm2.conf
softhsm2-util --init-token --free --label mintmark --pin 735190 --so-pin 87654321
echo 735190 >etc/mintmark/hsm-pin
eval "$(code guides/key-services 'PKCS#11' | sed -n 's/--login/& --pin 735190/; /^p11/p')" >out
{
  code guides/root-in-hsm '2. Configure one server' | sed "s#/run/credentials/[^/]*#/etc/mintmark#; s#/etc/#$PWD&#"
  echo "environment = { SOFTHSM2_CONF = \"$SOFTHSM2_CONF\" }"
} >upstream.toml

sed -n 's/^.upstream.key_service.signing_key./[kek.services.primary]/; s/mintmark-root/mintmark-kek/; /^.kek/,$p' upstream.toml >>"$config"
follow guides/auto-unseal '3. Migrate a running cluster'

cp "$config" self-signed.toml
cat upstream.toml >>"$config"
follow guides/root-in-hsm '3. Create the root certificate, once'
restart_server
mintmark authority rotate --kind x509 --wait
follow guides/root-in-hsm '4. Roll it out'
printed OK
follow runbooks/upstream-down 'The upstream CA does not sign'

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=root -days 3650 \
  -addext keyUsage=critical,keyCertSign,cRLSign -keyout root.key -out root.pem
section guides/upstream-ca 'Use an offline root'
step
step
cp root.pem etc/mintmark/roots.pem
code guides/upstream-ca 'Use an offline root' | grep -A1 upstream.offline | sed "s#/etc/#$PWD&#" | cat self-signed.toml - >"$config"
restart_server
step
eventually 'mintmark bundle show | grep -F "$(sed -n 2p root.pem)"'
