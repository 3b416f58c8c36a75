# Runs sections of docs/runbooks/kubernetes.md as written.

# Prints the commands below a heading, including those of the sections that its steps link to.
runbook_commands() {
  local line link='^[0-9]\. \[([^]]+)\]\(#'
  sed -n "/^## $1\$/,/^## /p" docs/runbooks/kubernetes.md | while IFS= read -r line; do
    if [[ $line =~ $link ]]; then
      runbook_commands "${BASH_REMATCH[1]}"
    elif [[ $line = '    '* ]]; then
      echo "$line"
    fi
  done
}

# Runs a section in $folder, and checks that three servers then serve the CA whose pin is $pin. The optional second argument
# is a sed command that edits it.
follow() {
  echo "-- $1"
  runbook_commands "$1" | sed -E "s|(NEW_)?CHART|$PWD/deploy/chart|; s|NEW_IMAGE|localhost/mintmark:test|; s|PIN|$pin|
    s|busybox:[^ ]*|localhost/mintmark-setup:test|; ${2-}" >"$folder/commands"
  [ -s "$folder/commands" ]
  (cd "$folder" && timeout 600 bash -euo pipefail -x commands)
  answers has_three_members
  ask cluster status | grep "$pin"
  [ "$(recorded_pin)" = "$pin" ]
  # A new identity cannot come from the agent's cache.
  ask entry create --entry-id probe --parent-id spiffe://example.org/nodes \
    --spiffe-id "spiffe://example.org/after/${1// /-}" --selector k8s:ns:default
  answers has_identity "/after/${1// /-}"
  ask entry delete probe
  has_identity /web
}

recorded_pin() { kubectl -n mintmark get configmap ca-cluster -o jsonpath='{.data.trust-domain-key}'; }
has_three_members() { vote 3 && [ "$(ask cluster status | grep -c 'ca-server-. at ')" = 3 ]; }
has_identity() { fetch | grep "spiffe://example.org$1"; }
