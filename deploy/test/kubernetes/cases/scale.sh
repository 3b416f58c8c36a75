# Servers leave and join again, with the volumes that were left behind, and without a token.
for count in 1 3 2 3; do
  helm -n mintmark upgrade ca deploy/chart --reuse-values --set servers.count="$count" >/dev/null
  answers vote "$count"
  kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
  fetch | grep 'spiffe://example.org/web'
done
# A server that has lost its volume joins as a new one.
lose_data 1
kubectl -n mintmark rollout status statefulset/ca-server --timeout=300s
answers vote 3
is_alone() { [ "$(ask cluster status | grep -c 'ca-server-1 at ')" = 1 ]; }
answers is_alone
