# Like `mtls`, with pods whose files the kubelet writes, too. `east` keeps its certificate of the old root. It talks to `north`,
# whose agent changes to the new root, and to `west`, which starts with the new root. The old root would leave the bundle only after
# an hour, so the case ends before that.
needs_pod_certificates
start_talking() { sed "s|NAME|$1|; s|OTHER|$2|; s|PYTHON|$python|" deploy/test/kubernetes/mtls-files.yaml | kubectl apply -f -; }
read_chain() { kubectl -n default exec "$1" -- cat "$2" >"$folder/chain.pem"; }
# Whether the chain that was read last is below one of the roots in a file.
is_below() { openssl verify -CAfile "$folder/$1" -untrusted "$folder/chain.pem" "$folder/chain.pem" >/dev/null 2>&1; }
has_new_root() { read_chain "$@" && ask bundle show >"$folder/all-roots.pem" && is_below all-roots.pem && ! is_below old-roots.pem; }

sed "s|PYTHON|$python|" deploy/test/kubernetes/mtls.yaml | kubectl apply -f -
start_talking east north
answers talk north south east
ask bundle show >"$folder/old-roots.pem"
ask authority rotate --kind x509
# The new authority waits three minutes, for kubelets to write it into their pods.
deadline=$((SECONDS + 420))
until has_new_root north /files/svid/svid.0.pem; do
  [ "$SECONDS" -lt "$deadline" ] || { ask authority rotate --status; exit 1; }
  sleep 5
done
start_talking west east
answers talk west
has_new_root west /spiffe/credentials.pem
read_chain east /spiffe/credentials.pem
is_below old-roots.pem
answers talk north south east west
ask authority rotate --abort
kubectl -n default delete pod north south east west
kubectl -n default delete service mtls
