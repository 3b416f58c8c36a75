# A pod in a namespace that enforces `restricted` gets its certificate from the kubelet, and from a socket too. Until there is an
# entry, it is told what is missing. Other pods get nothing.
needs_pod_certificates
kubectl create namespace strict
kubectl label namespace strict pod-security.kubernetes.io/enforce=restricted
for account in files stranger; do kubectl -n strict create serviceaccount "$account"; done
start_pod() { sed "s/NAME/$1/; s/ACCOUNT/$2/; s/KEY/$3/" deploy/test/kubernetes/pod-files.yaml | kubectl apply -f -; }
is_told() { kubectl -n strict get events --field-selector "involvedObject.name=$1" | grep "$2"; }
request_of() { kubectl -n strict get podcertificaterequests --field-selector "spec.podName=$1" -o "jsonpath={.items[0].$2}"; }

answers start_pod files files ECDSAP256
answers is_told files 'no registration entry matches this pod'
is_explained() { kubectl mintmark explain pod files -n strict | grep 'verdict.*create one with the selectors k8s:ns:strict'; }
answers is_explained
ask entry create --parent-id spiffe://example.org/nodes --spiffe-id spiffe://example.org/files \
  --selector k8s:ns:strict --selector k8s:sa:files
kubectl -n strict wait --for=condition=Ready pod/files --timeout=200s
kubectl -n strict exec files -- cat /spiffe/credentials.pem >"$folder/credentials.pem"
kubectl -n strict exec files -- cat /trust/bundle.pem >"$folder/trust.pem"
openssl x509 -in "$folder/credentials.pem" -noout -ext subjectAltName | grep 'spiffe://example.org/files'
openssl verify -CAfile "$folder/trust.pem" -untrusted "$folder/credentials.pem" "$folder/credentials.pem"
has_socket() { kubectl -n strict exec files -- mintmark x509 fetch | grep 'spiffe://example.org/files'; }
answers has_socket

# Another service account has to wait, because it may still get an entry. A key that can never pass is denied.
start_pod stranger stranger ECDSAP256
start_pod denied files ED25519
answers is_told stranger 'no registration entry matches this pod'
is_denied() { [ "$(request_of denied 'status.conditions[0].reason')" = UnsupportedKeyType ]; }
answers is_denied
conditions=$(request_of stranger status.conditions)
[ -z "$conditions" ]
for pod in stranger denied; do
  chain=$(request_of "$pod" status.certificateChain)
  [ -z "$chain" ]
  [ "$(kubectl -n strict get pod "$pod" -o jsonpath='{.status.phase}')" = Pending ]
done

# Only a kubelet may ask.
kubectl -n strict get podcertificaterequests --field-selector spec.podName=files -o json | python3 -c '
import json, sys
request = json.load(sys.stdin)["items"][0]
request["metadata"] = {"name": "forged", "namespace": "strict"}
del request["status"]
print(json.dumps(request))' >"$folder/forged.json"
if kubectl create -f "$folder/forged.json" 2>"$folder/refusal"; then exit 1; fi
grep 'only the kubelet' "$folder/refusal" || { cat "$folder/refusal"; exit 1; }
kubectl delete namespace strict --timeout=180s
