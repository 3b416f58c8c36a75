# Runs a server whose only key is in SoftHSM, for a script that has read images.sh. The first start wraps the key with the programs
# of the Containerfile's image, and the second unwraps it with those of the release's image.
hsm=$folder/hsm
mkdir -p "$hsm/tokens"
echo "directories.tokendir = $hsm/tokens" >"$hsm/softhsm2.conf"
install -m 600 /dev/stdin "$hsm/pin" <<<735190
export SOFTHSM2_CONF=$hsm/softhsm2.conf
softhsm2-util --init-token --free --label mintmark --pin 735190 --so-pin 87654321
eval "$(sed -n 's/--login/& --pin 735190/; /^p11/p' docs/guides/key-services.md)"
cat >"$hsm/server.toml" <<END
trust_domain = "example.org"
name = "ca1"
data_dir = "/var/lib/mintmark/data"
listen.api = "127.0.0.1:8081"
listen.peer = "127.0.0.1:8082"
[kek.services.hsm]
service = "pkcs11"
module = "/usr/lib/softhsm/libsofthsm2.so"
token = "mintmark"
key = "mintmark-kek"
pin_file = "$hsm/pin"
environment.SOFTHSM2_CONF = "$SOFTHSM2_CONF"
END
chown -R 65532:65532 "$hsm"

SOURCE_DATE_EPOCH=1 deploy/container/archive.py "$folder/images.tar" localhost/released:1 /etc/ssl/certs/ca-certificates.crt \
  "$(podman info --format '{{.Host.Arch}}')=$base/mintmark"
podman load -q -i "$folder/images.tar"

is_issuing() { podman exec hsm mintmark cluster status | grep 'voter, issuing'; }
for image in localhost/mintmark localhost/released:1; do
  build_hsm_image "$image"
  podman run -d --name hsm --network none --read-only --cap-drop ALL -v "$hsm:$hsm" -v hsm-data:/var/lib/mintmark \
    localhost/mintmark-hsm server run --config "$hsm/server.toml"
  for _ in $(seq 60); do if is_issuing; then break; fi; sleep 1; done
  is_issuing || { podman logs hsm; exit 1; }
  podman exec hsm sh -c 'cd /var/lib/mintmark/keys && [ ! -e kek ] && [ -e pkcs11-*.login ]'
  podman rm -f hsm
done
