# Signs users in at the guide's identity provider, which is installed in $1. They delegate, request a role and declare an emergency.
ln -s "$1/node_modules" .
stub xdg-open "exec python3 '$here/../clients/browser.py' \"\$1\" \"\$PERSON\""

# as PERSON COMMAND…: runs a command on that user's own machine.
as() {
  local server=$MINTMARK_DIR
  unset MINTMARK_DIR
  PERSON=$1 HOME=$PWD/$1 "${@:2}"
  export MINTMARK_DIR=$server
}

section guides/operators '1. A cluster with an admin'
start
await_dev
step
step
code guides/operators '2. An identity provider' | sed '/^npm /,$d' >provider.mjs
section guides/operators '2. An identity provider'
start
eventually ': </dev/tcp/127.0.0.1/9000'
step
section guides/operators '3. A user with access to one teams entries'
for _ in 1 2 3; do step; done
invitation=$(grep -o 'mintmark context .*' out)
for person in ada grace; do as $person sh -c "$invitation"; done
for _ in 1 2 3; do as ada step; done
printed spiffe://try.example/acme/db
as ada step

register acme/assistant try.example
replace spiffe://example.org/acme spiffe://try.example/acme
replace spiffe://example.org/mintmark/operator/5b0e6f7a8b9c4d51a8f2660e9d4b1c0d "$(as ada query .caller whoami)"
section guides/delegation 'Create a delegation'
as ada step
as ada step
follow guides/delegation 'Get a token'
section guides/delegation 'End a delegation'
as ada step
printed acme/assistant
as ada step

section guides/operators 'Authenticate automation'
step
replace key:id:ID "key:id:$(query '.[0].id' key list)"
step
follow guides/operators 'Require a second factor'

for person in ada grace; do as $person mintmark login; done
mintmark governance approvals --require 1
section guides/approvals 'Request a temporary role'
as ada start
waiting=$!
eventually 'query ".[0].id" request list'
request=$(query '.[0].id' request list)
as grace mintmark request approve "$request" --yes
wait $waiting
replace REQUEST_ID "$request"
replace 'vkey KEY' "vkey $(log_key)"
follow guides/approvals 'Prove who approved an action'
replace AUTHORITY_ID "$(active_authority)"
section guides/approvals 'In an emergency'
as grace step
follow guides/approvals 'Use a delay if you are the only operator'
