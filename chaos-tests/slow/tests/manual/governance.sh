# Grants roles, traces access, applies a policy, and produces the evidence for auditors.
dev
KEY=$(log_key)
follow roles 'Roles and scopes'
follow guides/directories 'Operators from LDAP or Active Directory'
section roles 'Grants'
step
step
step
replace 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d "$(query '.[] | select(.role == "security").id' grant list)"
step
follow roles 'Scopes'

register payments/db
echo example | mintmark secret create db-password
mintmark secret allow db-password spiffe://example.org/payments/db
follow guides/access 'Who can obtain an identity or a secret'
printed spiffe://example.org/payments/db

code guides/policies 'Write a policy' >policy.rego
follow guides/policies 'Test and apply a policy'

follow guides/compliance 'Generate a report for auditors'
follow guides/compliance 'List keys and algorithms'
jq -e '.bomFormat == "CycloneDX"' crypto.cdx.json
replace 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d "$(query '.[] | select(.role == "tenant").id' grant list)"
follow guides/compliance 'Review who has access'
follow guides/compliance 'Detect suspicious activity'
code guides/compliance 'Custom rules' | grep -v '^mintmark ' >mass-ban.yaml
follow guides/compliance 'Custom rules'
follow guides/compliance 'Handle an incident'
