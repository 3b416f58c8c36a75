# The events of lifecycle.sh. Each is a function that fails if its own expectations are not met.

template='spiffe://{{ .TrustDomain }}/ns/{{ .PodMeta.Namespace }}/sa/{{ .PodSpec.ServiceAccountName }}'
# Applies a ClusterSPIFFEID for the namespace `shop`. Arguments: its name, its template and further fields.
apply_identity() {
  kubectl apply -f - <<END
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: $1}
spec: {spiffeIDTemplate: "$2", namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}, ${3-}}
END
}
is_in_use() { kubectl wait "clusterspiffeid/$1" --for=jsonpath='{.status.stats.entriesToSet}'=4 --timeout=60s; }
has_problem() { kubectl get clusterspiffeid "$1" -o jsonpath='{.status.problem}' | grep -i "$2"; }
has_warning() { kubectl get events -A --field-selector "type=Warning,involvedObject.name=$1" | grep -i "$2"; }

invalid_resources() {
  trap 'kubectl delete clusterspiffeid typo edited --ignore-not-found' EXIT
  [[ $(apply_identity typo "${template%\}}" 2>&1) = *" is invalid"* ]]
  apply_identity typo "${template/Namespace/Namespce}"
  answers has_problem typo template
  traffic_flows
  kubectl mintmark explain pod "$(pod_of loop worker)" -n shop -c export | grep typo
  { kubectl mintmark doctor || true; } | grep typo
  kubectl delete clusterspiffeid typo

  apply_identity edited "$template"
  is_in_use edited
  apply_identity edited "$template" 'dnsNameTemplates: ["{{ .PodMeta.Labels.missing }}.shop"]'
  answers has_problem edited dns
  traffic_flows
  apply_identity edited "$template" 'admin: true'
  answers has_problem edited admin
  traffic_flows
}

handover() {
  for _ in 1 2 3; do
    apply_identity same "$template"
    is_in_use same
    kubectl delete clusterspiffeid same
    traffic_flows
  done
}

# Fields of a container that can run `traffic.py once`, and of its pod.
container='image: "localhost/mtls:test",
  env: [{name: SPIFFE_ENDPOINT_SOCKET, value: "unix:///spiffe/api.sock"}, {name: TMPDIR, value: /dev/shm}],
  volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}, {name: requests, mountPath: /requests}]'
volumes="volumes: [{name: spiffe, csi: {driver: csi.spiffe.io, readOnly: true}}, {name: requests, hostPath: {path: $requests}}]"
idle='trap exit TERM; sleep infinity & wait'
# Creates a pod. Arguments: its name, its node and further fields.
create_pod() {
  kubectl create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {nodeSelector: {kubernetes.io/hostname: $2}, $volumes, $3}
END
}
# Waits for the request of `traffic.py once NAME`, and fails unless it succeeded.
succeeds() { answers grep "^[a-z]* $1 " "$requests" && grep "^ok $1 " "$requests"; }
# Runs a Job on the worker, without retries. A new pod's SVID cannot come from a cache.
run_job() {
  kubectl create -f - <<END
apiVersion: batch/v1
kind: Job
metadata: {name: $1}
spec: {backoffLimit: 0, ttlSecondsAfterFinished: 0, template: {spec: {nodeName: worker, restartPolicy: Never, $volumes,
  containers: [{name: job, $container, command: [sh, -c, "${2-} /traffic.py once $1"]}]}}}
END
  succeeds "$1"
}

short_jobs() { for job in job-{1..3}; do run_job "$job"; done; }

init_containers_and_hooks() {
  create_pod hooks worker "
    initContainers: [
      {name: init, $container, command: [/traffic.py, once, init]},
      {name: sidecar, $container, restartPolicy: Always,
        command: [sh, -c, '/traffic.py once sidecar; trap \"/traffic.py once last\" EXIT; $idle']}],
    containers: [{name: app, $container, command: [sh, -c, '$idle'], lifecycle: {
      postStart: {exec: {command: [/traffic.py, once, post-start]}},
      preStop: {exec: {command: [/traffic.py, once, pre-stop]}}}}]"
  kubectl wait pod/hooks --for=condition=Ready --timeout=2m
  succeeds sidecar
  kubectl delete pod hooks
  for name in init post-start pre-stop last; do succeeds "$name"; done
}

# During the second hook, the kubelet still reports the ID of the first container.
container_restart() {
  trap 'kubectl delete pod restart' EXIT
  create_pod restart worker "containers: [{name: app, $container, command: [sh, -c, '$idle'],
    lifecycle: {postStart: {exec: {command: [sh, -c, '[ ! -e /dev/shm/killed ] || /traffic.py once restarted']}}}}]"
  kubectl wait pod/restart --for=condition=Ready --timeout=2m
  # The shell can be killed with its container.
  kubectl exec restart -- sh -c ': >/dev/shm/killed; kill 1' || true
  succeeds restarted
}

slow_image_pull() {
  # A registry that never responds.
  python3 -c 'import signal, socket; listener = socket.create_server(("127.0.0.1", 5000)); signal.pause()' &
  registry=$!
  trap 'kill "$registry"; kubectl delete pod pull' EXIT
  create_pod pull node "containers: [{name: app, $container, command: [sh, -c, '/traffic.py once pull; $idle']},
    {name: slow, image: '127.0.0.1:5000/slow:1'}]"
  succeeds pull
  [ -z "$(kubectl get pod pull -o jsonpath='{.status.containerStatuses[*].containerID}')" ]
}

ephemeral_container() {
  local pod
  pod=$(pod_of loop worker)
  echo 'volumeMounts: [{name: spiffe, mountPath: /spiffe, readOnly: true}]' >"$folder/debug.yaml"
  kubectl debug "$pod" -c debug --image localhost/mintmark:test --profile restricted --custom "$folder/debug.yaml" \
    -- mintmark --socket unix:///spiffe/api.sock x509 fetch
  kubectl wait "pod/$pod" --for=jsonpath='{.status.ephemeralContainerStatuses[0].state.terminated}' --timeout=2m
  kubectl logs "$pod" -c debug | grep MM-2003
  kubectl exec "$pod" -c export -- mintmark x509 fetch -o name
}

# Upgrades with a wrong value. Only one agent may be replaced, and its log must match the second argument.
rollout_stops() {
  local before after broken
  agents() { kubectl -n mintmark get pods -l app.kubernetes.io/component=agent -o name; }
  reports_cause() { broken=$(agents | grep -vxF "$before") && kubectl -n mintmark logs "$broken" | grep -i "$1"; }
  before=$(agents)
  helm -n mintmark upgrade ca deploy/chart --reuse-values --set "$1" >/dev/null
  answers reports_cause "$2"
  # Four periods of the readiness probe.
  fails_with 'timed out' kubectl -n mintmark wait "$broken" --for=condition=Ready --timeout=20s
  after=$(agents)
  [ "$(grep -cxF "$before" <<<"$after")" = 1 ]
  traffic_flows
  helm -n mintmark rollback ca
  kubectl -n mintmark rollout status daemonset/ca-agent --timeout=3m
}

broken_rollouts() {
  rollout_stops kubeletCaConfigMap= kubelet_ca
  rollout_stops kubeletDir=/var/lib/elsewhere kubelet_dir
  run_job repaired
}

upgrade_on_a_full_node() {
  trap 'kubectl delete pod running pending --ignore-not-found' EXIT
  # The agent must be able to preempt these pods, although their volumes cannot be unmounted while it is missing.
  create_tenant() {
    create_pod "$1" worker "containers: [{name: app, $container, command: [sh, -c, '$idle'], resources: {requests: {memory: $2}}}]"
  }
  allocatable=$(kubectl get node worker -o jsonpath='{.status.allocatable.memory}')
  create_tenant running $(($(numfmt --from=auto "$allocatable") - 64 * 2 ** 20))
  kubectl wait pod/running --for=condition=Ready --timeout=2m
  create_tenant pending 64Mi
  answers has_warning pending 'Insufficient memory'
  # With a larger request, the agent needs preemption even if the pending pod loses the race. The annotation restarts the server.
  helm -n mintmark upgrade ca deploy/chart --reuse-values \
    --set agentResources.requests.memory=65Mi,podAnnotations.revision=second >/dev/null
  for daemon in statefulset/ca-server daemonset/ca-agent; do kubectl -n mintmark rollout status "$daemon" --timeout=3m; done
  run_job upgraded
}

# Checks that the worker's client and a new pod both work within 30 s of the given value of SECONDS.
recovers_since() {
  local sent
  sent=$(count '^ok worker')
  run_job "after-${event//_/-}" 'mintmark export --once --dir /dev/shm/tls;'
  answers has_more '^ok worker' "$sent"
  echo "$event: recovered in $((SECONDS - $1)) s"
  [ $((SECONDS - $1)) -le 30 ]
}

drain() {
  trap 'kubectl uncordon worker' EXIT
  kubectl drain worker --ignore-daemonsets --delete-emptydir-data --timeout=60s
  kubectl uncordon worker
  recovers_since "$SECONDS"
}

reboot() {
  # No CA can save the requests to a backend that loses power, so only the client stays.
  trap 'kubectl scale deployment/serve-worker --replicas=1' EXIT
  kubectl scale deployment/serve-worker --replicas=0
  kubectl wait pod -l mode=serve,node=worker --for=delete --timeout=60s
  power_off_worker
  boot_worker
  recovers_since "$SECONDS"
}

node_deletion() {
  kubectl delete node worker
  (trap 'echo restart >"$folder/worker/control"' EXIT; traffic_flows node)
  local start=$SECONDS
  answers kubectl get node worker
  recovers_since "$start"
}

ca_rotation() {
  kubectl exec "$(pod_of loop node)" -c app -- cat /tls/bundle.pem >"$folder/old-roots.pem"
  timeout 300 kubectl -n mintmark exec ca-server-0 -- mintmark authority rotate --kind x509 --wait
  has_dropped_old_root() {
    local bundle
    bundle=$(kubectl exec "$1" -c app -- cat /tls/bundle.pem) && [[ $bundle != *"$(<"$folder/old-roots.pem")"* ]]
  }
  for mode in serve loop; do
    for host in node worker; do answers has_dropped_old_root "$(pod_of "$mode" "$host")"; done
  done
}
