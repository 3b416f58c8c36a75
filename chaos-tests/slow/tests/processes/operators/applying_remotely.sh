#!/bin/sh
# Signs in to the development cluster in the current directory, and applies ordinary, denied and critical entries with $CLI.
mintmark() { "$CLI" "$@"; }
admin() { MINTMARK_DIR=$PWD "$CLI" "$@"; }
field() { python3 -c 'import json, sys; print(json.load(sys.stdin)[sys.argv[1]])' "$1"; }

admin governance enable --who oidc:group:admins
admin grant create --role admin --until 1h --who "$(admin key create ci --ttl 1d --write ci.key -o json | field selector)"
eval "$(admin context invite --name ci -o json | field command)"
mintmark login --context ci --api-key-file ci.key
printf 'package mintmark\ndeny contains "no" if endswith(input.entry.spiffe_id, "/denied")\n' >policy.rego
admin policy update policy.rego
admin governance approvals --require 1
for name in a b c denied d e f critical g h i j; do
    echo "- {spiffe_id: 'spiffe://example.org/$name', parent_id: 'spiffe://example.org/n', selectors: ['unix:uid:1'], hint: $name}"
done | sed 's/hint: critical/admin: true/' >entries.yaml
mintmark apply -f entries.yaml --context ci
