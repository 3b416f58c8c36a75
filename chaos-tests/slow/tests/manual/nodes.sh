# Enrols a node by its TPM, manages join tokens, and connects a Kubernetes cluster on the servers' side.
export MINTMARK_DIR=$PWD
mintmark init --only-write --dir . --trust-domain example.org --address ca.example.org >out
code guides/tpm '1. Enable the method on the servers' >>server.toml
follow configuration 'Change a file'
section configuration/server 'Server configuration'
start
eventually 'mintmark cluster status | grep "voter, issuing"'

mkdir tpm
swtpm socket --tpm2 --tpmstate dir=tpm --flags not-need-init,startup-clear --server type=unixio,path=tpm/socket &
eventually '[ -S tpm/socket ]'
section guides/tpm '2. Enrol the machine'
step --device tpm/socket
replace HASH "$(grep -oEm1 '[0-9a-f]{64}' out)"
step
replace PIN "$(pin)"
section guides/tpm '3. Start the agent'
step --dir . --only-write --attestor-option "device=$PWD/tpm/socket"
section configuration/agent 'Agent configuration'
start
replace user:postgres user:root
follow guides/tpm '4. Register workloads'
eventually 'mintmark x509 fetch | grep spiffe://example.org/postgres'

follow guides/from-spire '3. Migrate a node'
replace ' ID' " $(query '.[0].id' token list)"
follow node-attestation 'List and revoke join tokens'
query '. == []' token list

# These commands run directly instead of in a server's pod. `.ci/kubernetes` tests kubectl and Helm.
replace 'kubectl -n mintmark exec ca-server-0 -- ' ''
replace 'kubectl mintmark' mintmark
follow guides/kubernetes-clusters 'Connect a cluster'
follow guides/kubernetes-clusters 'What a cluster can obtain'
follow guides/kubernetes-clusters 'Servers in Kubernetes'
printed ca.example.org:8081
follow guides/kubernetes 'Which pods get which identity'
follow guides/istio 'Sidecars'
printed x509.issue
