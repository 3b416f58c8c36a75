# Sets up servers and an agent, then backs up, rotates, revokes and bans. Each machine is a directory.
export MINTMARK_DIR=$PWD/first
section guides/first-cluster '1. Initialize the first server'
step --dir first
mapfile -t tokens < <(grep -E '^ +[0-9a-f-]{36}$' out | tr -d ' ')
replace PIN "$(pin)"
section guides/first-cluster '2. Add two more servers'
step --dir second --address 127.0.0.1:9003 <<<"${tokens[0]}"
section guides/first-cluster '2. Add two more servers'
step --dir third --address 127.0.0.1:9005 <<<"${tokens[1]}"
section guides/first-cluster '3. Install an agent on each node'
step --dir agent <<<"${tokens[2]}"
step

replace web-1 agent-1
replace user:www-data user:root
replace 'sudo -u www-data' MINTMARK_DIR=agent
section guides/first-cluster '4. Issue the first identity'
step
eventually 'MINTMARK_DIR=agent mintmark x509 fetch'
step
printed spiffe://example.org/web
eventually '[ "$(mintmark cluster status | grep -c "(voter, issuing")" = 3 ]'
follow guides/first-cluster '5. Check the cluster'
follow upgrading 'Rolling back'

follow guides/backup 'Generate a backup key'
replace age1… "$(grep -om1 'age1[a-z0-9]*' out)"
follow guides/backup 'Back up'
follow guides/backup 'Verify a backup'
printed 'matches its seal'

old=$(active_authority)
follow guides/replacing-an-authority 'Rotating authorities'
[ "$(active_authority)" != "$old" ]

old=$(active_authority)
replace ' ID' " $old"
section runbooks/revoke 'Revoke an authority immediately'
step
step
eventually "query '.[] | select(.id == \"$old\").state == \"old\"' authority list"
step
replace ' ID' ' node/agent-1'
follow runbooks/revoke 'Ban a compromised node'
printed banned

follow guides/first-cluster 'Run without root'
printed 'only one server'
