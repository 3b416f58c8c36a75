# Two pods talk by mTLS all the time while the cluster replaces its root authority, and no handshake fails. No pod may have got its
# certificate from the kubelet before: the old authority stays until the last of those has expired.
sed "s|PYTHON|$python|" deploy/test/kubernetes/mtls.yaml | kubectl apply -f -
answers talk north south
before=$(ask bundle show)
timeout 600 kubectl -n mintmark exec ca-server-0 -- mintmark authority rotate --kind x509 --wait
[ "$(ask bundle show)" != "$before" ]
answers talk north south
kubectl -n default delete pod north south
kubectl -n default delete service mtls
