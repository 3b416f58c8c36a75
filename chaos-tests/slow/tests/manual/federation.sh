# Federates by invitation and by endpoint, and removes a federation.
section guides/federation 'Try it locally'
start
await_dev
start
await_dev
for _ in 1 2 3 4; do step; done
printed partner.test

dev partner.example
mintmark bundle show --format spiffe >partner.json
replace https://ca.partner.example:8443 "$(mintmark federation invite | grep -oE 'https://[0-9.:]+' | sed -n 1p)"
dev
section guides/federation 'Invite and accept'
step
MINTMARK_DIR=partner.example step
step
eventually 'query ".[0].fetched_at" federation list'
follow guides/federation 'Select the workloads'
follow guides/federation 'Monitor or remove a federation'
query '. == []' federation list
