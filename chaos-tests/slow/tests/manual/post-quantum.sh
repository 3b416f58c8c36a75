# Migrates an entry to ML-DSA and back. The suite `post_quantum` tests the clients.
dev
ENTRY=$(query '.[] | select(.spiffe_id | contains("/user/")).id' entry list)
replace ENTRY_ID "$ENTRY"
reports() { eventually "mintmark report crypto | grep -E '^$1 +$2\b'"; }
# holds FILE ML-DSA CLASSICAL: waits for a workload's file to have that many keys. OpenSSL 3.0 prints only the OID of ML-DSA-65.
holds() { eventually "[ \"\$(count_keys $1)\" = '$2 $3' ]"; }
count_keys() {
  mintmark x509 fetch --write tls >out
  openssl crl2pkcs7 -nocrl -certfile "tls/$1.0.pem" | openssl pkcs7 -print_certs -text |
    awk '/Public Key Algorithm/ { if (/ML-DSA-65|3\.4\.3\.18/) new++; else old++ } END { print new + 0, old + 0 }'
}

for row in servers agents entries; do reports $row no; done
follow guides/post-quantum '1. Add the ML-DSA root'
for row in servers agents; do reports $row yes; done
holds bundle 1 1
holds svid 0 1
follow guides/post-quantum '2. Change the key type'
holds svid 1 0
reports entries no
follow guides/post-quantum '3. Require post-quantum peers'
holds bundle 1 0
reports 'accepted SVIDs' no
follow guides/post-quantum '4. Refuse classical callers'
reports 'accepted SVIDs' yes
follow guides/post-quantum 'Track the migration'
printed "^entries  *yes .*$ENTRY"
follow guides/post-quantum 'Roll back'
holds bundle 0 1
holds svid 0 1
for row in servers agents entries; do reports $row no; done
