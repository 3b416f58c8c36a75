# Searches, exports and verifies the audit log, and has a witness cosign it.
dev
register web
mintmark x509 mint --spiffe-id spiffe://example.org/web --write . >out
replace 'example.org/audit/1-9d58+5f3c+AQ…' "$(log_key)"
replace 5ECB4887A28169D0A5C1 "$(openssl x509 -in svid.pem -noout -serial | cut -d= -f2)"
replace 2027-01-31T18:00:00Z "$(date -u -d '1 second' +%FT%TZ)"
replace 'since 2027-01-01' 'since 1d'
replace 'until 2027-02-01' "until $(date -u -d '2 days' +%F)"

section guides/audit 'Search the log'
step
printed node/dev
step
printed spiffe://example.org/web
step
printed entry.create
step
follow guides/audit 'See what changed'
printed '"fields"'
follow guides/audit 'Verify a proof'
follow guides/audit 'Export evidence'
printed entry.create

follow guides/audit 'Publish the log'
python3 -u -m http.server --bind 127.0.0.1 --directory srv/www 8000 >screen 2>&1 &
eventually 'grep Serving screen'
replace https://audit.example.org http://127.0.0.1:8000
follow guides/audit 'Verify the entire log'
[ -s last-checkpoint ]
follow guides/audit 'Set a retention period for identities'
printed 400d

replace witness.partner.example 127.0.0.1
section guides/audit 'Run a witness for a partner'
start
eventually 'grep -E "witness [^ ]+ partner.example/witness\+" screen'
read -r _ _ key url < <(grep -oE 'witness [^ ]+ partner.example/witness\+.*' screen)
printf 'witness partner %s %s\nquorum partner\n' "$key" "$url" >witnesses.policy
section guides/audit 'Configure witnesses'
step
{ echo "log $KEY" && cat witnesses.policy; } >verifier.policy
eventually 'mintmark audit copy cosigned && mintmark audit verify cosigned --policy verifier.policy'
step
printed strict
