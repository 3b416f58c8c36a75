//! Every error code, with its exit status, meaning and advice.
//!
//! A number is never reused, and its meaning never changes. If a row has several exit statuses, the first is the
//! default, and the meaning explains them. Run `just fix` after an edit, to regenerate `docs/errors.md`.

use super::{Code, Definition};

macro_rules! codes {
    ($section:ident: $($name:ident = $number:literal $(, exit $($exit:literal)or+)?: $meaning:literal, $advice:literal;)*) => {
        $(#[doc = $meaning] pub const $name: Code = Code($number);)*
        /// One program's section of the table, in ascending order.
        pub static $section: &[Definition] = &[$(Definition {
            code: $name,
            exit_statuses: &[$($($exit),+)?],
            meaning: $meaning,
            advice: $advice,
        }),*];
    };
}

codes! {
    SERVER_CODES:
    CONFIG_INVALID = 1001, exit 64:
        "The configuration is invalid.",
        "Correct the keys that the message lists, and start the server again. `mintmark help configuration` explains \
         every key.";
    DIRECTORY = 1002, exit 73:
        "A directory cannot be created or written.",
        "Give the server's user write access to it. If the server has run before, do not configure a different \
         directory: the server would start without its data.";
    DATA_DIR_LOCKED = 1003, exit 75:
        "Another process is using the data directory.",
        "If this server is already running, no action is needed. If a command requires the server to be stopped, stop \
         it first. Two servers on one machine each need their own `data_dir` and `keys_dir`.";
    DATA_DIR_FOREIGN = 1004, exit 78:
        "The data directory does not match the configuration or the keys directory: it belongs to a different server, \
         cluster or trust domain.",
        "Configure a `data_dir` and a `keys_dir` that belong to the same server. Nothing was changed.";
    CANNOT_LISTEN = 1005, exit 69:
        "The server cannot listen on an address or a socket.",
        "Stop the process that is using it, choose another address, or give the server's user write access to the \
         socket's directory.";
    WRONG_KEK = 1006, exit 77:
        "The key-encryption key does not match the key that sealed the server's vault.",
        "Provide the correct key, or restore the previous `kek` section if a migration is pending, and start the \
         server again. If no key is provided, the server starts sealed, which means that it replicates data but does \
         not issue SVIDs. If the key is lost, run `mintmark cluster remove NODE_ID` on another server, then rejoin \
         this server (see `mintmark help runbooks/lost-disk`). If this is the only server, restore a backup (see \
         `mintmark help runbooks/restore`).";
    VAULT_UNUSABLE = 1007, exit 78:
        "One of the server's files is missing, corrupt, unreadable or readable by other users, or the key-encryption \
         key is missing or of the wrong type.",
        "The message names the file. Secret files must have mode 0600 and be owned by the server's user. If the \
         message reports a newer format, install the newer version: the data is intact. Restore a missing or corrupt \
         key from a backup of the keys directory. Without such a backup, follow `mintmark help runbooks/lost-disk`, or \
         `mintmark help runbooks/restore` if this is the only server. If the join token is missing, generate one with \
         `mintmark token server`. If a key service is unavailable at a server's first start, the exit code is 69, so \
         that the service manager retries.";
    STORE = 1008, exit 74:
        "The replicated store cannot be opened, or is missing data that this server had acknowledged to other servers.",
        "Check the reported cause. If it is `Permission denied`, give the server's user read and write access to the \
         files. If it mentions a newer version, install that version. In both cases the data is intact. Do not try to \
         repair a corrupt store. Instead, keep a copy of it and follow `mintmark help runbooks/lost-disk`, or \
         `mintmark help runbooks/restore` if this is the only server.";
    INIT_FAILED = 1009, exit 70:
        "The cluster could not be created.",
        "Check the reported cause, then start the server again.";
    JOIN_FAILED = 1010, exit 69:
        "The server could not join the cluster.",
        "Check the reported cause, the address, the pin, the token, and the clocks of both machines. A token is \
         single-use and expires at the time printed with it. If the server has lost its data, follow \
         `mintmark help runbooks/lost-disk`. In Kubernetes, the pod retries automatically. If most or all volumes are \
         lost, follow `mintmark help runbooks/kubernetes`. Only to create a new CA, clear the ConfigMap \
         `RELEASE-cluster`.";
    TASK_FAILED = 1011, exit 70:
        "An essential component of the server has stopped.",
        "This is a bug: report it with the log.";
    DIVERGED = 1012, exit 65:
        "This server's replicated state differs from another member's at the same log entry.",
        "Keep a copy of this server's data; the message names the member, the entry and both states. If another \
         server's disk was reverted, this server may have the only good copy: follow \
         `mintmark help runbooks/reverted-disk`. Otherwise, restart this server, which replays the log. If it stops \
         again, follow `mintmark help runbooks/lost-disk`. If a majority of the servers stop again, follow \
         `mintmark help runbooks/lost-majority` instead.";
    STORE_FAILED = 1013, exit 74 or 73 or 78:
        "The server can no longer read or write its data, because the disk is full or has failed (74). If the disk is \
         already full at startup, the exit code can also be 73 or 78.",
        "`df` shows which disk is full. Free up space, but do not delete anything in the server's data directory. Then \
         start the server again: it resumes from the data on disk and catches up from the other servers. If the audit \
         log filled the disk, follow `mintmark help runbooks/full-disk`. If the disk has failed, follow \
         `mintmark help runbooks/lost-disk`, or `mintmark help runbooks/restore` if this is the only server.";
    REMOVED = 1014, exit 78:
        "An operator removed this server from the cluster, or the cluster was restored or recovered without it.",
        "If an operator removed the server, no action is needed. The other servers keep running and no longer accept \
         its data. If the cluster was restored or recovered without it, keep a copy of the data, because it may \
         contain changes that no other server has. To reuse the machine, empty the data and keys directories and join \
         with a new token from `mintmark token server`. In Kubernetes, a removed server does this automatically.";
    ALREADY_FOUNDED = 1015, exit 78:
        "The server has no data, but its cluster already exists, so it refuses to create a second CA.",
        "If the data disk is not mounted, mount it. If the data is lost, rejoin the other servers \
         (`mintmark help runbooks/lost-disk`), or restore a backup if there are none \
         (`mintmark help runbooks/restore`). Only to abandon the cluster and create a CA that no agent trusts, delete \
         the files or lines that the message names.";
    UNAUTHENTICATED = 1101:
        "The method requires authentication, but the caller presented no identity.",
        "Connect with an X.509-SVID, or use the server's admin socket.";
    DENIED = 1102:
        "The caller is not authorized to perform this action.",
        "The message states who is authorized. Some commands work only on a server's admin socket.";
    AGENT_BANNED = 1103:
        "The agent is banned.",
        "To readmit the node, create a new join token for its agent with `mintmark token create --spiffe-id NAME`, \
         where `NAME` is the parent ID of the node's registration entries. If the agent attests without a token, run \
         `mintmark agent delete ID` for each banned agent of the machine or of an earlier Kubernetes node with its \
         name, then restart the agent.";
    AGENT_EXPIRED = 1104:
        "The agent's SVID has expired.",
        "The agent recovers automatically using its last key. If it does not, attest the node again.";
    AGENT_NOT_ATTESTED = 1105:
        "The agent has not attested, was evicted, or was offline for so long that its record expired.",
        "An agent that attests without a token recovers automatically. Other agents need a new token: \
         `mintmark token create --spiffe-id NAME`. `NAME` is the parent of the node's registration entries.";
    AGENT_NOT_ACTIVE = 1106:
        "A newer SVID for the same agent is in use.",
        "The agent recovers automatically using its last key. If it does not, either two agents share the same \
         identity or an old copy of the agent was restored. In that case, re-attest the node.";
    RATE_LIMITED = 1107:
        "The caller has exceeded a rate limit.",
        "Retry after the delay in the message. The server's log names the limit (`mintmark help configuration/server`) \
         and its setting. Each agent is also limited to 16 update streams.";
    AGENT_MUST_REATTEST = 1108:
        "This agent must re-attest to renew its SVID.",
        "No action is needed: the agent re-attests automatically.";
    CLASSICAL_CALLER = 1109:
        "The caller has a classical key, but the cluster or its admin entry [requires \
         post-quantum](guides/post-quantum.md#if-a-caller-is-locked-out). An agent keeps serving its cached SVIDs.",
        "As an operator, run `mintmark login`, or use an SVID with key type ml-dsa-65. Upgrade an agent and enrol it \
         again. To lift the cluster's requirement, run `mintmark cluster settings --require-post-quantum=false` on a \
         server.";
    INVALID_ARGUMENT = 1201:
        "A request field is missing or malformed.",
        "Correct the field named in the message, then retry.";
    TOO_LARGE = 1202:
        "The request is too large.",
        "Split the request; the message names the limit.";
    NOT_FOUND = 1203:
        "The requested resource does not exist.",
        "List the existing resources with `mintmark entry list`, `mintmark agent list`, `mintmark token list`, \
         `mintmark authority list`, `mintmark federation list` or `mintmark cluster status`.";
    ALREADY_EXISTS = 1204:
        "The resource already exists.",
        "The message names the resource. Use or update the existing one, or choose another name.";
    NOT_OFFERED = 1205:
        "This server does not support the method.",
        "The message names the alternative.";
    CONFLICT = 1206:
        "The change conflicts with the current state or with a concurrent change.",
        "The message gives the reason. Check the current state, and retry the change if it is still needed.";
    CSR_REFUSED = 1207:
        "The certificate signing request was rejected.",
        "Check its signature, size and key type. P-256, P-384 and RSA keys of 2048 to 4096 bits are accepted.";
    TOKEN_USED = 1208:
        "The join token was already used with a different key.",
        "Tokens are single-use. If the same machine used the token and has since lost its data, generate a new token \
         with `mintmark token create --spiffe-id NAME` for an agent, or `mintmark token server` for a server. \
         Otherwise, another machine has joined with the token, and you should evict its agent first. If it was a \
         server token, that machine now has all of the cluster's keys, so follow `mintmark help runbooks/compromise`.";
    TOKEN_UNKNOWN = 1209:
        "The join token does not exist, has expired, or is of the wrong type (server or agent).",
        "Generate a new token for the same name with `mintmark token create --spiffe-id NAME` for an agent, or \
         `mintmark token server` for a server.";
    NONCE_REFUSED = 1210:
        "The nonce is unknown, already used or expired.",
        "Agents request a new nonce automatically. If you were signing in, sign in again. Other clients should request \
         a new nonce on the same connection.";
    RESUME_REFUSED = 1211:
        "The agent cannot resume: its proof failed verification, it used an old key, or it was offline for too long.",
        "An agent that attests without a token recovers automatically. Other agents need a new token: \
         `mintmark token create --spiffe-id NAME`. `NAME` is the parent of the node's registration entries.";
    NOT_AUTHORIZED = 1212:
        "The caller is not authorized to obtain an entry's identity or secret, to join the cluster, or to approve a \
         request with this signature.",
        "The message gives the reason. If an agent was denied an entry, run \
         `mintmark explain --spiffe-id spiffe://example.org/web` to see which agents may serve that entry.";
    LIMIT = 1213:
        "The cluster has reached one of its limits.",
        "The message names the limit. Delete resources that you no longer need, or split the request.";
    AUTHORITY_STATE = 1214:
        "The authority cannot be tainted or revoked in its current state: it is no longer in use, or is already \
         tainted.",
        "Check its state with `mintmark authority list`. If it is retired or revoked, it has been removed from the \
         bundle and no action is needed.";
    AUTHORITY_NOT_TAINTED = 1215:
        "An authority must be tainted before it can be revoked, so that the SVIDs it signed are replaced.",
        "Run `mintmark authority taint AUTHORITY_ID` first.";
    AUTHORITY_IN_USE = 1216:
        "The authority is still active, and revoking it would make all verification fail.",
        "Another authority of the same kind becomes active within seconds. Wait until `mintmark authority list` shows \
         this authority as `old`, then revoke it.";
    REPLACEMENT_RUNS = 1217:
        "A rotation with different authorities or options is already in progress.",
        "Check its progress with `mintmark authority rotate --status`. Wait for it to finish, or abort it with \
         `mintmark authority rotate --abort`.";
    NO_REPLACEMENT = 1218:
        "No authority rotation is in progress.",
        "Start one with `mintmark authority rotate`, or check the result of the last one with \
         `mintmark authority rotate --status`.";
    FORMAT = 1219:
        "The request needs a feature that is available only after the cluster's upgrade is finished.",
        "Once every server runs the new release, run `mintmark cluster finish-upgrade`, then retry the request. After \
         that, you cannot roll back to the older release.";
    EVIDENCE_REFUSED = 1220:
        "The server rejected a node's attestation evidence: its token or certificate has expired, is for another \
         audience or cluster, or belongs to a subject that is not allowed.",
        "The message names the cause and what to change. The agent retries automatically. See \
         `mintmark help node-attestation`.";
    NO_LEADER = 1301:
        "The cluster has no leader.",
        "Retry. If the error persists, a majority of the servers are down, cannot reach each other, or have incorrect \
         clocks: run `mintmark cluster status` as root on a server.";
    OUTCOME_UNKNOWN = 1302:
        "The request timed out, and its outcome is unknown.",
        "Check the outcome before you retry: the audit log records every change.";
    SEALED = 1303:
        "The server is sealed.",
        "Restore its key-encryption key to the location configured in `kek`. The server detects a key file within \
         seconds. If the key comes from systemd or the environment, or if you edit `kek`, restart the server. If you use \
         key services, the server retries automatically and logs which service is failing. Other servers continue to \
         issue SVIDs in the meantime.";
    STALE = 1304:
        "The server cannot reach a quorum, so it refuses to sign or to return potentially stale responses.",
        "Use another server, or wait until connectivity is restored. If every server returns this error, a majority of \
         the servers are stopped, slow or unreachable. To find out which, run `mintmark cluster status` as root on a \
         server. Start any stopped servers, and check the network and disks of the others.";
    NO_AUTHORITY = 1305:
        "No authority is available for signing. Either none has been created yet, or the active authority is tainted \
         or expired and its successor is not ready.",
        "If the cluster is starting for the first time, wait. Otherwise, check the state of the authorities with \
         `mintmark authority list`.";
    DENIED_MEANWHILE = 1306:
        "While the request was being processed, the subject was denied, its entry changed, or the authority was \
         tainted.",
        "Nothing was signed. Retry if the SVID is still needed.";
    TOO_LATE = 1307:
        "The request timed out before the SVID could be signed.",
        "Nothing was signed. Retry the request.";
    SELF_CHECK = 1308:
        "A signed SVID failed the server's own verification and was not released.",
        "This is a bug: report it with the log.";
    BEHIND = 1309:
        "The server's state is older than the state that the caller has already seen.",
        "Use another server, or wait.";
    SHUTTING_DOWN = 1310:
        "The server is shutting down.",
        "Use another server.";
    OVERLOADED = 1311:
        "The server shed the request, because it is overloaded or its disk is full. It issued nothing and recorded no \
         denial.",
        "Retry after the delay in the message, which is also in `google.rpc.RetryInfo`. Agents do so automatically. If \
         the overload persists, add a server or CPU: see limits and overload (`mintmark help configuration/server`).";
    NOT_READY = 1312:
        "The server is not ready yet.",
        "Wait, then retry. The message shows what is missing.";
    REFUSED = 1313:
        "The operation is not allowed in the cluster's current state. For example, an authority is already being \
         prepared, or agents have not acknowledged it yet.",
        "The message describes the rule that applies, and `mintmark authority list` shows the state of the \
         authorities. Wait, then retry the request.";
    CLOCK_SKEW = 1314:
        "The server's clock differs from the median of the voting servers by more than 5 s, or has not been checked \
         against them yet. The server will not act as leader or sign SVIDs.",
        "Correct the server's clock (check NTP). The server resumes 3 s later. Other servers continue to issue SVIDs \
         in the meantime. `mintmark cluster status` shows the offset.";
    CLUSTER_TIME_AHEAD = 1315:
        "The cluster's time is ahead of the servers' clocks, so nothing is issued. Either the clocks are behind, or \
         the servers ran with a clock that was ahead.",
        "Correct the clocks. If the remaining offset is too long to wait for, run `mintmark doctor` on the leader, \
         which prints the command that resets the cluster's time. See `mintmark help runbooks/wrong-clock`.";
    NO_QUORUM = 1320:
        "A majority of the servers are unreachable, so no server can be removed. Nothing was changed, and the removal \
         will not take effect later.",
        "If the servers named in the message are stopped, start them; otherwise check network connectivity to them. If \
         they are permanently lost, follow `mintmark help runbooks/lost-majority`.";
    QUORUM_AT_RISK = 1321:
        "The server was not removed, because too few of the other servers are reachable and the cluster would lose its \
         quorum.",
        "Start the servers listed in the message, then rerun the command. If one of them is permanently lost, remove \
         that server first. With `--force`, the server stops issuing SVIDs immediately, and leaves the cluster as soon \
         as a majority of the other servers are reachable.";
    ROLE_UNCONFIRMED = 1322:
        "The server is running but cannot reach a quorum, so it cannot confirm that you still have your role.",
        "Retry, in case of an election. If the error persists, start the servers that it cannot reach, or restore the \
         network between them. For a full diagnosis, run `mintmark doctor` as root on a server.";
    HELD = 1325:
        "Agents hold SVIDs that the servers have no record of, so issuance is suspended. Either the servers' data was \
         replaced with an older copy, or another party is signing with an authority's key.",
        "If you restored the older copy on purpose, run `mintmark cluster confirm-restore --audit FILE` to replay bans \
         and deletions from a copy of the audit log. If you have no copy of the log, run \
         `mintmark cluster confirm-restore --accept-lost-denials`. If you restored the older copy by mistake, restore \
         the newer data (see `mintmark help runbooks/restore`). If the data was not replaced, follow \
         `mintmark help runbooks/compromise`.";
    BACKUP = 1326:
        "The backup cannot be created.",
        "Check the reported cause. Another server may be able to create one.";
    EVIDENCE_UNCONFIRMED = 1327:
        "The server cannot verify a node's identity: the Kubernetes API of the node's cluster is unavailable or denies \
         the server access, the server cannot read its `ca_bundle_paths`, or verification timed out.",
        "The agent retries, and tries the other servers. If the error persists, check the server's log for the cause; \
         `mintmark help node-attestation` lists the roles that the server needs.";
    UNWITNESSED = 1330:
        "The cluster is in strict witness mode, and the audit log has gone too long without enough witness \
         cosignatures. Requests for new identities are already being rejected, and renewals will eventually be \
         rejected too.",
        "Run `mintmark cluster witnesses` to see which witness is unavailable and why. If it does not recover, replace \
         it with `mintmark cluster witnesses --policy FILE`, or continue without it by running \
         `mintmark cluster witnesses --mode observe`.";
    OUT_OF_ROLE = 1340:
        "The caller has no role that allows this action, or the user or tool that is signing in has no grant.",
        "The message names the required role. An admin can grant it with \
         `mintmark grant create --who SELECTOR --role ROLE`; see `mintmark help roles`. If the message states that the \
         action is available only on a server, run the command there.";
    SUSPENDED = 1341:
        "The operator was suspended by an admin, or temporarily by a detection rule.",
        "An admin can lift the suspension: `mintmark operator resume OPERATOR_ID`. Then sign in again.";
    SIGNED_OUT = 1342:
        "The operator must sign in again: the session has ended, or the last sign-in is not recent enough.",
        "Sign in again: `mintmark login`.";
    NOT_GOVERNED = 1343:
        "Roles cannot be granted yet.",
        "Create the first admin on a server: `mintmark governance enable --who SELECTOR`.";
    LAST_ADMIN = 1344:
        "The change would leave no operator who can grant roles.",
        "First create another grant with the `admin` role, or rerun the command on a server.";
    LOCAL_ONLY = 1350:
        "The command can only be run locally on a server, because it grants control over the whole cluster.",
        "Run the same command on a server with `--context local`, as root or as the server's user. See \
         `mintmark help guides/operators`. If approvals are enabled, admins can request backups, server tokens and \
         some other actions remotely (see `mintmark help guides/approvals`).";
    SIGN_IN_REFUSED = 1351:
        "The server rejected the identity provider's token: it is too old, was altered, or was issued for another \
         client, key or user.",
        "The message names the cause. Sign in again: `mintmark login`. If that does not help, check that the provider \
         and the servers agree on the issuer, the client ID and the time.";
    PROVIDER_SILENT = 1352:
        "The servers cannot reach the identity provider, or its response is invalid.",
        "Retry in a few seconds. Until the provider recovers, sign in with an API key, or use a server's admin socket. \
         The message gives the cause.";
    NO_PROVIDER = 1353:
        "No identity provider is configured for the cluster.",
        "Configure one on a server: `mintmark cluster settings --oidc-issuer URL --oidc-client-id ID`. Or sign in with \
         an API key.";
    KEY_REFUSED = 1354:
        "The API key does not exist, has expired or was revoked.",
        "List the keys with `mintmark key list`, and create a new one: `mintmark key rotate ID --ttl 30d` or \
         `mintmark key create LABEL --ttl 30d`.";
    FOREIGN_AUTHORITY = 1355:
        "The caller's SVID was signed by an authority that the cluster does not trust: the authority was revoked, or \
         is another CA under the same upstream root.",
        "Get a new SVID from this cluster: `mintmark login`, or `mintmark x509 fetch --write DIR` for the directory \
         passed to `--identity`.";
    ENTRY_CHANGED = 1360:
        "The entry was modified after your file was written.",
        "View the current entry with `mintmark entry show ID`, then update your file with the changes to keep and the \
         new `revision`.";
    NAMESAKE = 1361:
        "A node joined with the same permanent name as another node whose agent is still active. Both nodes receive \
         the identities of all entries that have this name as their parent.",
        "If the new node replaces the old one, run `mintmark agent delete ID` for the old agent. Otherwise, evict the \
         new agent, generate a token with a different name (`mintmark token create --spiffe-id ID`), and run the \
         printed command on the new node.";
    APPROVAL_NEEDED = 1370:
        "This action requires approval from another operator.",
        "`mintmark` waits for the approval and then continues automatically. Ask an admin or an operator with the \
         `security` role to run `mintmark request approve ID`, using the ID from the message. Other clients must \
         repeat the call with the metadata specified in the message. See `mintmark help guides/approvals`.";
    SIGN_IN_TOO_OLD = 1371:
        "Approvals and emergency actions require a sign-in within the last ten minutes.",
        "Run `mintmark login`, then rerun the command.";
    REQUEST_ENDED = 1372:
        "A request for a critical action was closed without the action being performed.",
        "Run `mintmark request show ID` to see who denied it. A request also becomes void if its effect has changed, \
         or if the requester or an approver no longer has the required role. If the action is still needed, rerun the \
         command to create a new request.";
    AUTHENTICATOR_NEEDED = 1373:
        "This cluster accepts approvals only from authenticators: security keys, phones or computers that verify the \
         user by PIN or biometrics.",
        "`mintmark request approve ID` opens the page where you approve with your authenticator. If you have none, run \
         `mintmark authenticator create --name NAME`.";
    POLICY_DENIED = 1374:
        "The cluster's policy denies the action, for the reason given in the message.",
        "View the policy with `mintmark policy show`. An admin can change it with `mintmark policy update FILE`. The \
         policy is not enforced on a server's admin socket.";
    POLICY_FAILED = 1375:
        "The cluster's policy fails or times out during evaluation, so all actions that it governs are denied. \
         Revoking access still works.",
        "An admin can correct the policy with `mintmark policy update FILE`, or remove it with \
         `mintmark policy delete`. In the meantime, you can use a server's admin socket, where the policy is not \
         enforced.";
    TOKEN_REFUSED = 1380:
        "A token presented for exchange was rejected: it is from an unknown issuer, is for another audience, is too \
         old, or matches no entry.",
        "The message gives the reason. `mintmark issuer list` shows the issuers and the audience that their tokens \
         must have. If an entry is missing, create one with the issuer as its parent, using selectors shown in the \
         message. See `mintmark help guides/ci-jobs`.";
    TOKEN_SPENT = 1381:
        "The token was already exchanged. Each token is single-use.",
        "Rerun the job to get a new token. The steps of a job can share the files from one exchange: \
         `mintmark exchange --write DIR`.";
    UNBOUND_ENTRY = 1382:
        "An entry for an issuer's tokens does not restrict the token owner, so anyone with a token from that issuer \
         could obtain the identity.",
        "Add one of the selectors listed in the message, such as `github:repository_id:ID`.";
    ISSUER_SILENT = 1383:
        "The servers cannot read a token issuer's keys.",
        "The message gives the reason. If the servers cannot reach the issuer at all, or the supplied keys are \
         corrupt, provide the keys with `mintmark issuer create NAME --keys FILE --replace`. Include all the flags \
         that you used when adding the issuer, such as `--url` and `--audience`, because omitted flags are reset.";
    BUNDLE_NOT_REFRESHED = 1390:
        "Another trust domain's bundle cannot be fetched, or is older than the stored bundle. Workloads keep using the \
         last known bundle.",
        "Check the cause in the message. `ApplicationVerificationFailure` means that the remote server's SPIFFE ID \
         does not match `--endpoint-id`. The servers retry automatically, and `mintmark federation list` shows when a \
         fetch succeeds. If the cause is `UnknownIssuer`, or the other trust domain has moved or was reinitialized, \
         run `mintmark federation invite` in that trust domain, and pass the output to \
         `mintmark federation create DOMAIN --invitation FILE` in this one.";
    NO_BUNDLE_ENDPOINT = 1391:
        "The server has no bundle endpoint, so other trust domains cannot fetch the trust bundle from it.",
        "Set `federation.listen` in a server's configuration and restart it, then run `mintmark federation invite` \
         there. See `mintmark help guides/federation`.";
    PARTNER_UNTRUSTED = 1392:
        "No trusted authority signed a bundle endpoint's certificate, or the endpoint serves an older bundle.",
        "Run `mintmark federation invite` in the other trust domain, and pass the output to \
         `mintmark federation create DOMAIN --invitation FILE` in this one. For an `https_web` endpoint, add its CA \
         as the message describes.";
    PARTNER_FETCH_FAILED = 1393:
        "Another trust domain's bundle cannot be fetched or stored, for a reason that a new bundle or CA would not fix.",
        "Check the cause in the message. The servers retry automatically.";
    INTERNAL = 1399:
        "Internal server error.",
        "This is a bug: report it with the request ID from the log.";
    AUDIT_RANGE = 1401:
        "The requested index does not exist in the audit log.",
        "`mintmark audit tail` shows the latest events and their indexes. Indexes start at 0.";
    NO_CHECKPOINT = 1402:
        "No checkpoint has been signed yet.",
        "Wait a second. If there is still no checkpoint, a majority of the servers are down or sealed.";
    LEAVES_MISSING = 1403:
        "This server does not have these audit events yet.",
        "Use another server, or wait until this one has fetched them.";
    AUDIT_DROPPED = 1404:
        "These audit events were dropped, because `--audit-drop-unarchived` was set.",
        "Start at the index in the message. For earlier events, use a sink or a copy of the log.";
    AUDIT_ARCHIVE = 1405:
        "These audit events are stored only in the archive, and the server cannot read them from there.",
        "Run `mintmark doctor`, which reports the archive's error or the damaged object. Recent events remain \
         available.";
    EVIDENCE_USED = 1410:
        "A replayable cloud identity document was presented for a VM that has already joined.",
        "Run the command shown in the message. This is `mintmark agent readmit INSTANCE` if the VM's agent lost its \
         data or was evicted. If a Mintmark agent already has the ID, run `mintmark agent delete ID` first. Then \
         restart the agent. If the agent did not lose its data, someone else may have used the document (see \
         `mintmark help node-attestation`).";
    TPM_NOT_ENROLLED = 1411:
        "The node's TPM is not enrolled.",
        "Check that `mintmark tpm ek` prints the same hash on the machine, then run `mintmark tpm create HASH`. The \
         agent retries automatically.";
    KEY_SERVICE_UNAVAILABLE = 1460:
        "A key service is unreachable, sealed or overloaded, or a PKCS#11 token is not present.",
        "Restore the service or the route to it; running servers retry automatically.";
    KEY_SERVICE_CREDENTIALS = 1461:
        "The credentials or PIN for a key service are missing, expired or incorrect. A rejected PIN is never retried \
         (see `mintmark help guides/key-services`).",
        "Replace the credentials; files are read again without a restart, except for systemd credentials.";
    KEY_SERVICE_DENIED = 1462:
        "A key service denied the operation.",
        "Grant the permissions listed in `mintmark help guides/key-services`, and check the key's name.";
    KEY_NOT_FOUND = 1463:
        "A key service has no key with the configured name.",
        "Correct the name in the configuration, or restore the key; Mintmark never creates keys.";
    KEY_DISABLED = 1464:
        "A key or its version is disabled, retired or scheduled for deletion.",
        "Enable the key or its version again, unless it was disabled because of a compromise.";
    KEY_CHANGED = 1465:
        "A key name now refers to a different key, because an alias was changed or the key was replaced or rotated.",
        "Point the name back at the original key, or configure that key and its version explicitly.";
    WRONG_KEY_TYPE = 1466:
        "The key type does not support the required operation.",
        "Configure a key of a type listed in `mintmark help guides/key-services`.";
    CIPHERTEXT_INVALID = 1467:
        "A key service cannot decrypt a wrapped key.",
        "Check that the file belongs to this server, and that the key was not replaced by another of the same name.";
    KEY_SERVICE_MISCONFIGURED = 1468:
        "A key service setting is invalid, or refers to a file or program that cannot be used.",
        "Correct the setting or file that the message names.";
    KEY_SERVICE_RESPONSE = 1469:
        "A key service returned an unexpected response.",
        "Check that the configured address and names belong to this kind of service.";
    LOGIN_PAUSED = 1470:
        "Vault or OpenBao rejected an AppRole secret ID. The server pauses its logins with that secret ID, because a \
         few rejected logins lock the role.",
        "Replace the secret ID, or wait until the time in the message.";
    UPSTREAM_FAILED = 1490:
        "The upstream CA did not sign the next X.509 authority, or the cluster uses an upstream CA but this server has \
         none configured.",
        "Fix the problem described in the message. The cluster retries automatically. See \
         `mintmark help runbooks/upstream-down`.";
    IMPORT_NEEDED = 1491:
        "The cluster cannot prepare a new X.509 authority on its own, because its authorities are signed by an offline \
         CA.",
        "Run `mintmark authority csr`, have the CSR signed, and run `mintmark authority import FILE`.";
    IMPORT_REJECTED = 1492:
        "The certificate cannot be imported: it is not for the pending CSR, is not a CA certificate, or does not chain \
         to a root in `upstream.offline.roots`. Nothing was changed.",
        "Fix the problem in the message. `mintmark authority csr` prints the pending CSR again.";
}

codes! {
    AGENT_CODES:
    HEADER_MISSING = 2001:
        "The request lacks the metadata `workload.spiffe.io: true`, or has it twice. Brokers send \
         `broker.spiffe.io: true`.",
        "Use a SPIFFE client, or add the metadata. It protects identities against server-side request forgery (SSRF).";
    REQUEST_MALFORMED = 2002:
        "A required request field is empty or malformed.",
        "Correct the field named in the message; retrying the same request does not help.";
    NO_IDENTITY_ISSUED = 2003:
        "No registration entry matches the caller or the requested identity, or the caller tried to act on behalf of a \
         person who has not granted it a delegation.",
        "Run `mintmark explain --pid PID` to see the caller's selectors and which entries match or nearly match. \
         Requests succeed as soon as a matching entry exists.";
    CALLER_NOT_ATTESTED = 2004:
        "The agent cannot attest the caller. The process has exited, changed its user, is not visible to the agent, or \
         used another pod's socket, or an entry depends on selectors that cannot be checked at the moment.",
        "The message gives the reason. If it names a dependency, restore that and retry. Make sure that the process \
         that opened the connection keeps running, and run the agent in the host's PID namespace with the host's \
         `/proc`. In Kubernetes, give each pod its own volume.";
    NOT_SYNCED = 2005:
        "The agent has not received an update from a server yet.",
        "Retry. If the error persists, the agent's log shows which servers it has tried.";
    TOO_MANY_STREAMS = 2006:
        "The caller's pod or user has too many open streams on this agent.",
        "Use one stream per process, or raise `limits.streams_per_uid` (`limits.streams_per_broker` for brokers).";
    NOT_SUPPORTED = 2007:
        "The agent does not support this profile or method.",
        "Do not retry. The agent supports X.509-SVIDs and JWT-SVIDs.";
    TOKEN_INVALID = 2008:
        "The token is not a valid JWT-SVID for this caller and audience.",
        "Reject the token. The message gives the reason.";
    SVID_NOT_ISSUED = 2009:
        "The caller is entitled to an identity, but no server has issued it yet.",
        "Retry. `mintmark explain --pid PID` shows the reason.";
    SECRET_UNKNOWN = 2010:
        "The requested secret name does not exist or is not available to the caller.",
        "Use `default`, `ROOTCA`, `ALL`, one of the caller's SPIFFE IDs, or a trust domain that the caller federates \
         with. To use a secret stored on the servers, refer to it as `secret:NAME` in Envoy, and grant one of the \
         caller's entries access to it.";
    LOCAL_AGENT_BANNED = 2011, exit 77:
        "This agent is banned from the trust domain.",
        "If the agent attests without a join token, lift the ban with `mintmark agent delete ID` for each banned agent \
         of this machine or of an earlier Kubernetes node with its name, then restart the agent. Otherwise, create a \
         new token with `mintmark token create --spiffe-id NAME`, even if the ban has been lifted.";
    LOCAL_AGENT_EVICTED = 2012, exit 77:
        "This agent was evicted from the trust domain, or its record expired after more than 30 days offline.",
        "Attest again with a new join token: `mintmark token create --spiffe-id NAME`. `NAME` is the parent of this \
         node's registration entries.";
    AGENT_NOT_RESUMED = 2013:
        "No server accepts this agent's keys. The agent keeps running, serves its cached SVIDs, and retries.",
        "Usually no action is needed. Agents recover automatically once the servers' data is restored. If the error \
         persists, run the command from the agent's log on a server: `mintmark token create --spiffe-id NAME`, where \
         `NAME` is the parent of your registration entries. Then run the printed command on the agent's node. Without \
         `--spiffe-id`, the node gets no identities from these entries.";
    AGENT_SHUTTING_DOWN = 2014:
        "The agent is shutting down.",
        "Retry; SPIFFE clients do so automatically.";
    TOO_MANY_TOKENS = 2015:
        "The caller's pod or user has exceeded the rate limit for new JWT-SVIDs or secrets, each of which is \
         permanently recorded in the audit log.",
        "Reuse each token until it expires, and use one audience per service rather than per request. If a workload \
         really does call that many services, raise `limits.jwt_svids_per_second_per_uid`.";
    BROKER_NOT_ALLOWED = 2016:
        "The caller is not a broker, or is not authorized for this request.",
        "The message shows what is missing: the caller's SPIFFE ID or the reference type in `broker.clients`, or a \
         registration entry for the broker's own process. `mintmark doctor` shows the command that creates the entry. \
         See `mintmark help guides/brokers`.";
    WORKLOAD_NOT_FOUND = 2017:
        "The workload that a broker referenced is not running on this node, or has exited.",
        "Stop using its identities. If it is running, reference it by another process ID, or by its pod's UID.";
    TOO_MANY_BROKER_REQUESTS = 2018:
        "A broker has exceeded its request rate limit.",
        "Keep streams open instead of polling, or raise `limits.requests_per_second_per_broker`.";
    AGENT_CONFIG_INVALID = 2020, exit 64:
        "The configuration is invalid.",
        "Correct the keys that the message lists, and start the agent again. `mintmark help configuration` explains \
         every key.";
    JOIN_TOKEN_REFUSED = 2021, exit 77:
        "The server rejected the join token.",
        "Generate a new token for the same name with `mintmark token create --spiffe-id NAME`. Tokens are single-use \
         and expire at the time shown when they are created.";
    NO_TRUST_ANCHOR = 2022, exit 78:
        "The agent has no trust anchor with which to authenticate its servers, or cannot use the configured one.",
        "Configure `trust_bundle_path` or `trust_domain_key`; `mintmark bundle show` prints the bundle. If all \
         authorities in the file have expired, replace it with the current bundle, and restart the agent.";
    STATEMENT_REFUSED = 2023:
        "A statement signed by the trust-domain key failed verification.",
        "If the statement is only older than one the agent has already seen, the server is lagging and the agent will \
         retry. Otherwise, compare the agent's pin with your trust domain's pin. If they match, someone is \
         impersonating the server. If the key was rotated while the agent was offline, set `trust_domain_key` to the \
         `join pin` from `mintmark cluster status`, and restart the agent.";
    NO_SERVER = 2024:
        "No server is reachable.",
        "Check the addresses and the network. The agent serves its cached SVIDs in the meantime.";
    AGENT_CANNOT_LISTEN = 2025, exit 69:
        "The agent cannot listen on a socket or an address.",
        "Stop the process that is using it, choose another path, or give the agent's user write access to the \
         directory.";
    AGENT_DATA_DIR_FOREIGN = 2026, exit 75:
        "The data directory belongs to another trust domain, or another agent is using it.",
        "If another agent is running, stop it. Otherwise, configure the `data_dir` that belongs to this trust domain. \
         Nothing was changed.";
    DISK = 2027, exit 73:
        "The agent cannot read or write one of its files.",
        "Check the reported path and cause. A running agent keeps serving and renewing SVIDs, and rewrites its files \
         once the path is writable, so do not restart it before then. If the agent does not start because its identity \
         is corrupt, it needs a new token, as with `MM-2012`.";
    CACHE_DISCARDED = 2028:
        "The sealed cache was corrupt or encrypted with a different key, so the agent discarded it.",
        "No action is needed; workloads get new SVIDs. If it happens again, check the disk.";
    NOTHING_TO_ATTEST_WITH = 2029, exit 78:
        "The agent has no identity and no credentials to attest with.",
        "Configure `join_token`, `join_token_file` or `attestation`. If the message names a missing file, mount the \
         token there: see `mintmark help node-attestation`. With a cloud attestor, the message names the metadata \
         service or the credentials that are missing.";
    SERVER_MISBEHAVED = 2030:
        "The agent discarded a server response that was inconsistent or contained claims that the server is not \
         allowed to make.",
        "This indicates a bug or an attack. Keep the logs of both the agent and the server.";
    SVID_NOT_LOGGED = 2031:
        "A server issued this agent an SVID that is not in the audit log. An attacker may be signing with an \
         authority's key outside the cluster.",
        "Keep the agent's log and the servers' data. Then follow `mintmark help runbooks/compromise`.";
    MIXED_KEY_TYPES = 2032:
        "A workload's entries mix `ml-dsa-65` with other key types. A client without ML-DSA support rejects the whole \
         response. If an entry requires post-quantum, the classical X.509-SVIDs are withheld.",
        "List the entries with `mintmark explain --pid PID`. Give them the same key type, or narrow their selectors.";
    RESPONSE_TOO_LARGE = 2098:
        "A workload's X.509-SVIDs and bundles exceed 4 MiB, the largest message that most gRPC clients accept by \
         default. The Workload API repeats the bundle for each SVID.",
        "Narrow the selectors so that the workload matches fewer entries, or raise the client's receive limit.";
    WRONG_CLOCK = 2099:
        "The node's clock differs from the servers', so new SVIDs and the servers' certificates appear expired or not \
         valid yet.",
        "Correct the node's clock, for example with `timedatectl set-ntp true`. The agent then recovers without a \
         restart.";
}

codes! {
    CLI_CODES:
    SETUP_FAILED = 3000, exit 1:
        "The command cannot start, generate a key or set up TLS.",
        "Check the reported cause, which is usually a limit on threads or open files.";
    OUTPUT_FAILED = 3001, exit 1:
        "The output cannot be written.",
        "Check whether the disk is full. A closed pipe (`\\| head`) is not an error: the command exits silently with \
         code 0.";
    ENCODING_FAILED = 3002, exit 1:
        "The result cannot be written in the chosen format.",
        "This is a bug: report it with the command.";
    FILE_UNREADABLE = 3003, exit 2:
        "A file cannot be read, or does not have the expected content.",
        "Check its path and permissions.";
    USAGE = 3004, exit 2:
        "The command line contains an unknown command, flag or value, or is missing a required argument.",
        "Check the message for details, and add `--help` to the command to see its usage.";
    CLIENT_ONLY_BUILD = 3005, exit 2:
        "The command requires the server or agent, but this is a client-only build.",
        "Run the command on a Linux machine with the full version, which is the default for both downloads and source \
         builds.";
    RPC_NOT_FOUND = 3010, exit 3:
        "The server or agent reports that the resource does not exist.",
        "Look up the daemon's own error code, which is included in the message.";
    RPC_DENIED = 3011, exit 4:
        "A daemon denied the request.",
        "The message includes the daemon's own error code, which identifies what is missing. If there is no such code, \
         run the command on a server, as root or as the server's user.";
    RPC_UNAVAILABLE = 3012, exit 5:
        "A daemon is temporarily unavailable, or the cluster has no quorum.",
        "Run `mintmark cluster status` on the other servers, and retry.";
    RPC_CONFLICT = 3013, exit 6:
        "The resource already exists, was modified concurrently, or is in the wrong state for this operation.",
        "Read the resource again, then retry. The daemon's own error code follows in the message.";
    RPC_TIMEOUT = 3014, exit 7:
        "The request timed out.",
        "If the command is read-only, run it again. Otherwise, first check whether it took effect: the audit log \
         records every change.";
    RPC_INVALID = 3015, exit 2:
        "A daemon rejected the request as invalid.",
        "Correct the invalid field. Its name appears in the message after the daemon's own error code.";
    DAEMON_FAILED = 3016, exit 1:
        "A daemon failed.",
        "Check the daemon's log. The message includes the daemon's own error code.";
    CANNOT_INSPECT_PROCESS = 3017, exit 3:
        "The agent cannot inspect this process.",
        "Specify the ID of a running process. For a process in a container, use its ID on the host.";
    NO_DEV_CLUSTER = 3020, exit 5:
        "MINTMARK_DIR does not point to a running development cluster.",
        "If `mintmark dev` is running, paste the `export` line that it printed into this terminal. If not, start it.";
    SOCKET_UNREACHABLE = 3021, exit 5:
        "A daemon's admin socket is unreachable.",
        "Run `mintmark doctor` on the daemon's machine: it reports whether the daemon is running, and if not, how to \
         start it. If it is running, check that you have permission to open its socket, or specify another socket with \
         a flag.";
    KUBECTL_FAILED = 3022, exit 5:
        "`kubectl` cannot query the Kubernetes cluster.",
        "The message includes its error output. Check that `kubectl get pods` works.";
    POD_NOT_FOUND = 3023, exit 3:
        "The Kubernetes cluster has no Mintmark server or has several installations, or the pod has no such container.",
        "The message lists the choices. If there is no server, install the chart: see \
         `mintmark help guides/kubernetes`.";
    DEV_DIR_UNUSABLE = 3100, exit 1:
        "The directory of a development cluster cannot be used, or is in use.",
        "Check its permissions, or choose another with `--dir`.";
    DEV_PATH_TOO_LONG = 3101, exit 2:
        "The directory's path is too long for a Unix socket.",
        "Choose a shorter one with `--dir`.";
    DEV_PLAN_INVALID = 3102, exit 2:
        "The cluster description in this directory cannot be read.",
        "If a newer version of Mintmark created it, use that version. Otherwise choose another directory with `--dir`.";
    DEV_WRITE_FAILED = 3103, exit 1:
        "A file of the development cluster cannot be written.",
        "Check the permissions and the free space.";
    CONFIG_NOT_WRITTEN = 3104, exit 1:
        "A configuration cannot be written.",
        "This is a bug: report it with the command.";
    DEV_DOMAIN_DIFFERS = 3105, exit 6:
        "The directory contains a cluster for a different trust domain.",
        "Omit `--trust-domain`, or choose another directory.";
    DEV_TTLS_INVALID = 3106, exit 2:
        "The TTLs are incompatible.",
        "Change `--x509-svid-ttl` or `--ca-ttl`; the message shows the calculation.";
    DEV_FLAGS_DIFFER = 3107, exit 6:
        "The directory contains a cluster that was created with different flags.",
        "Omit the flags named in the message, or create a new cluster with a different `--dir`. Nothing was changed.";
    SPAWN_FAILED = 3110, exit 1:
        "A daemon cannot be started.",
        "Check the reported cause.";
    NO_FREE_PORT = 3111, exit 1:
        "There are no free ports on 127.0.0.1.",
        "Check the reported cause; nearly all ports are in use.";
    STDIN_NOT_PIPE = 3112, exit 2:
        "A daemon is set to exit with its parent process, but its standard input is not a pipe.",
        "Do not use `--exit-with-parent` directly; it is intended for `mintmark dev`.";
    DEV_TIMEOUT = 3120, exit 7:
        "The development cluster did not serve an SVID in time.",
        "Check the logs named in the message.";
    DEV_START_FAILED = 3121, exit 1:
        "A daemon exited while the cluster was starting.",
        "Check its log; the message shows the last lines.";
    DEV_AGENT_EXITED = 3122, exit 1:
        "The agent of a development cluster exited for a reason other than a ban or eviction.",
        "Check the agent's log. Its path is printed just before the error.";
    DEV_SERVERS_EXITED = 3123, exit 1:
        "All servers of the development cluster have exited.",
        "Check the server logs. Their paths are printed just before the error.";
    NO_COMMAND = 3130, exit 2:
        "`--exec` has no command.",
        "Specify the command after `--exec --`.";
    EXEC_FAILED = 3131, exit 127 or 126:
        "The command passed to `--exec`, `mintmark run` or `mintmark exchange` is not found (127) or cannot be \
         executed (126).",
        "Check that it is on the PATH and is executable.";
    ENTRY_FILE_INVALID = 3201, exit 2:
        "A file contains no readable entries.",
        "An entry needs `spiffe_id`, `parent_id` and `selectors`. `mintmark help quickstart` has an example.";
    SELECTOR_INVALID = 3202, exit 2:
        "A selector is malformed, or cannot match any process.",
        "Use the format `kind:value`, such as `unix:uid:1000`. `mintmark explain --pid PID` lists a process's \
         selectors.";
    SPIFFE_ID_INVALID = 3203, exit 2:
        "A SPIFFE ID is malformed, or no agent has this name.",
        "Use the format `spiffe://<trust domain>/<path>`, with the trust domain in lower case. `mintmark agent list` \
         shows the agents' names.";
    TTL_TOO_LONG = 3204, exit 2:
        "A TTL is too long for the protocol.",
        "Use a shorter one.";
    ENTRY_INCOMPLETE = 3205, exit 2:
        "A new entry lacks a required field.",
        "Specify `--parent-id`, `--spiffe-id` and `--selector`, or a file.";
    EXPIRY_INVALID = 3206, exit 2:
        "An entry's expiry is in the past, or is so large that it appears to be in milliseconds.",
        "Specify a date, such as `2027-01-31`, or a Unix time in seconds.";
    DUPLICATE_ENTRY = 3207, exit 2:
        "The files define the same entry twice.",
        "Keep one definition; the message shows where both are.";
    PRUNE_INPUT_EMPTY = 3208, exit 2:
        "`--prune` was used with an empty or skipped file or directory, or with files that declare no objects.",
        "Check the path. To delete entries, use `mintmark entry delete ID`.";
    ENTRIES_DIFFER = 3209, exit 8:
        "The cluster's entries differ from the files.",
        "Run `mintmark entry apply -f FILE` with the same flags to reconcile them.";
    AMBIGUOUS_ID = 3210, exit 2:
        "An ID suffix, a name or a SPIFFE ID matches several items.",
        "Specify the full ID, which the message lists. For a delegation, add `--audience`.";
    ALIAS_NOT_DELETED = 3211, exit 2:
        "Node alias entries were selected for deletion along with other entries. They were not deleted, because the \
         node's child entries depend on them.",
        "If no entries depend on the node, delete its alias entry separately.";
    ENTRY_FIELDS_DROPPED = 3212, exit 1:
        "An older server stored an entry without its `key_type`, `require_post_quantum`, `jwt_claims` or `subject`. \
         Its workloads receive default SVIDs and classical roots.",
        "Upgrade the servers, then set the fields with `mintmark entry update ID`.";
    JWT_CLAIM_INVALID = 3213, exit 2:
        "A `--jwt-claim` is malformed, reserved, repeated or too large.",
        "Correct the claim that the message names. See the [limits](guides/claims.md#limits).";
    BUNDLE_UNREADABLE = 3301, exit 1:
        "The server's bundle cannot be read.",
        "Check for a large version difference between the CLI and the server. If there is none, report this as a bug.";
    ENDPOINT_INVALID = 3401, exit 2:
        "The Workload API address is malformed, or points to another machine, so private keys would be sent in \
         plaintext.",
        "Set SPIFFE_ENDPOINT_SOCKET to `unix:///path`, with the path of a local socket.";
    JWT_INVALID = 3402, exit 8:
        "The token is invalid.",
        "Reject the token; the message gives the reason.";
    NO_JWT_RETURNED = 3403, exit 1:
        "The server's response contains no token.",
        "This is a bug: report it.";
    NO_AGENT = 3410, exit 5:
        "No agent is reachable at the Workload API address.",
        "Run `mintmark doctor` on this machine: it reports whether the agent is running, and if not, why. Or specify \
         the agent's socket with `--socket`.";
    NO_WORKLOAD_IDENTITY = 3411, exit 4:
        "The agent has no identity for this process.",
        "Run `mintmark explain --uid $(id -u)` as root or as the agent's user to see which identities your processes \
         get, and why.";
    AGENT_UNAVAILABLE = 3412, exit 5:
        "The agent is temporarily unavailable.",
        "Retry in a moment: the agent is starting or overloaded.";
    AGENT_TIMEOUT = 3413, exit 7:
        "The agent did not respond in time.",
        "Try again in a moment.";
    AGENT_REQUEST_INVALID = 3414, exit 2:
        "The agent rejected the request as invalid.",
        "Correct the problem named in the message.";
    AGENT_FAILED = 3415, exit 1:
        "The agent failed, or its response is malformed.",
        "Check the agent's log.";
    WRITE_FAILED = 3416, exit 1:
        "The command cannot write a file.",
        "Check the directory's permissions and free space.";
    NO_DELEGATION = 3417, exit 4:
        "This workload tried to act on behalf of a person who has not granted it a delegation.",
        "That person must run `mintmark delegation create spiffe://example.org/PROGRAM --audience AUDIENCE`, with the \
         SPIFFE ID from the message and the same audience.";
    NO_CERTIFICATE = 3420, exit 2:
        "A file contains no certificate.",
        "Provide certificates or a PKCS#7 chain, in PEM or DER.";
    SVID_INVALID = 3421, exit 8:
        "The SVID failed verification.",
        "Reject the SVID. The message gives the reason; `mintmark x509 inspect FILE` shows the details.";
    SVID_NOT_POST_QUANTUM = 3422, exit 8:
        "The SVID is valid, but has no post-quantum signature.",
        "Run `mintmark authority list -o wide` to see which authorities are hybrid.";
    ROOTS_UNUSABLE = 3423, exit 8:
        "The bundle contains a certificate that is not a CA certificate, or only roots of unsupported algorithms.",
        "Provide the bundle, not the SVID.";
    RESPONSE_INCONSISTENT = 3424, exit 8:
        "The agent's response is inconsistent.",
        "Do not use the SVID; report the problem.";
    CSR_FAILED = 3425, exit 2:
        "The certificate signing request cannot be created.",
        "Check the SPIFFE ID and the DNS names.";
    NO_SVID_RETURNED = 3426, exit 1:
        "The server's response contains no SVID.",
        "This is a bug: report it.";
    NOT_AN_SVID = 3427, exit 8:
        "The certificate is not an X.509-SVID.",
        "Provide a certificate with a SPIFFE ID.";
    CERTIFICATE_UNREADABLE = 3428, exit 8:
        "A certificate cannot be read.",
        "It is corrupt or not DER-encoded: fetch it again.";
    NOT_ENTITLED = 3430, exit 3:
        "The agent does not issue the requested identity to this process.",
        "Choose one of the identities listed in the message, or list the entries with `mintmark entry list`.";
    PKCS12_FAILED = 3431, exit 2:
        "A PKCS#12 store cannot be written.",
        "Check the reported cause.";
    RELOAD_FAILED = 3432, exit 1:
        "The post-renewal command failed.",
        "Run the command manually to find the cause. The export will retry it shortly.";
    SIGNAL_FAILED = 3433, exit 1:
        "The process that should reload its certificate cannot be signalled.",
        "Check that the process is running and writes its PID to this file. If the export runs as root and another \
         user owns the file, the PID must belong to one of that user's processes. A stale file, which is older than \
         its process, is refused.";
    EXPORT_TIMEOUT = 3434, exit 7:
        "`mintmark export --once` timed out waiting for an identity.",
        "To find the cause, run `mintmark explain --uid $(id -u)` as root or as the agent's user.";
    EXPORT_CONFIG_INVALID = 3435, exit 2:
        "The export's configuration, or `--owner` or `--mode` of `mintmark jwt fetch`, is invalid.",
        "The message names the problem; see `mintmark export --help`.";
    UNSAFE_DIRECTORY = 3436, exit 2:
        "`mintmark export` or `mintmark x509 fetch --write DIR` is running as root, and other users can modify the \
         directory or one of its parents. Those users could trick the command into overwriting other files.",
        "If root owns the directory, run the `chmod` command shown in the message. Otherwise, use a directory owned by \
         root. With `--owner`, an export can make another user the owner of the files it writes.";
    EXPORT_OUTDATED = 3437, exit 5:
        "An exported SVID has expired or its authority was revoked, and the agent has not replaced it yet.",
        "If this persists, run `mintmark doctor` on this node. The files are replaced when the new SVID arrives.";
    PLACEHOLDER_FAILED = 3438, exit 1:
        "The placeholder for a withdrawn certificate file cannot be generated.",
        "The export retries. Stop the application if the withdrawal is urgent.";
    LOG_INVALID = 3501, exit 8:
        "The audit log failed verification.",
        "Keep a copy of the server's data, and compare its log with those of other servers.";
    EVENT_UNREADABLE = 3502, exit 8:
        "An audit event cannot be read.",
        "Keep a copy of the server's data, and compare its log with those of other servers.";
    LOG_KEY_UNREADABLE = 3503, exit 2:
        "The log's key cannot be read.",
        "Specify it exactly as `mintmark audit verify` printed it.";
    LOG_MISSING = 3504, exit 3:
        "There is no log at the given location, or part of the log is missing.",
        "Check the path or URL: it must point to the directory that contains the `checkpoint` file. If the audit \
         events are missing, copy the log with `--leaves`. `audit prove` also reports this if the SVID may be in [a \
         gap](guides/audit-archive.md#incomplete-answers).";
    LOG_URL_INVALID = 3505, exit 2:
        "A URL is not a valid log URL, or its server cannot be verified with a certificate.",
        "Use a URL such as `https://audit.example.org/1`.";
    LOG_UNAVAILABLE = 3506, exit 5:
        "The web server or archive that has the log is not responding correctly.",
        "Check the reported cause. Retry later, or use a copy of the log.";
    LOG_REWRITTEN = 3507, exit 8:
        "The log is inconsistent with a previously seen checkpoint. It has been rewritten.",
        "Keep both checkpoints, and ask the log's operator which one is correct.";
    NO_SVID_TO_PROVE = 3508, exit 2:
        "A file contains no SVID, or there is nothing to compare it with.",
        "Provide a PEM or DER certificate, or a token.";
    NOT_IN_LOG = 3509, exit 3:
        "An SVID is not in the log.",
        "If the SVID was just issued, retry in a minute. Otherwise, check that it belongs to this trust domain and was \
         issued during the period covered by this log. If so, it was signed without being logged, either by a server \
         or with a stolen key. In that case, follow `mintmark help runbooks/compromise`.";
    ROOT_REQUIRED = 3510, exit 4:
        "Only root can set up a daemon on this machine.",
        "Run the command with `sudo`, or use `--dir` to keep all files in a directory that you own.";
    DAEMON_EXITED = 3511, exit 1:
        "A daemon exited during setup.",
        "The message shows the last lines of its log. Fix the problem, then rerun the command: it resumes where it \
         stopped.";
    DAEMON_NOT_READY = 3512, exit 7:
        "A daemon was set up but is not ready yet. It keeps retrying.",
        "Check its log, which is named in the message, or run `mintmark doctor`.";
    SYSTEMD_FAILED = 3513, exit 1:
        "systemd cannot run the daemon.",
        "The message gives the reason. With `--foreground` or `--dir`, you do not need systemd.";
    ALREADY_CONFIGURED = 3514, exit 6:
        "A server or agent already exists, and its configuration differs from the requested one. Nothing was changed.",
        "Omit the flag named in the message. To start over, move the named file elsewhere. If an agent missed a \
         rotation of the trust-domain key, stop it first; the command then updates the pin.";
    JOIN_UNREACHABLE = 3515, exit 5:
        "This machine cannot reach the cluster that it is joining.",
        "Check the address and the network, or specify this machine's own address with `--address`.";
    SETTING_INVALID = 3516, exit 2:
        "A required setting for a new server or agent is missing or malformed.",
        "The message names the flag.";
    DOCTOR_FINDINGS = 3520, exit 8:
        "`mintmark doctor` reported a finding at or above the `--fail-on` severity.",
        "Run the commands shown with the findings.";
    CONFIG_KIND_UNKNOWN = 3521, exit 2:
        "It is not clear whether a configuration file is for a server or an agent.",
        "Specify the type with `--kind`.";
    LOG_COPY_FOREIGN = 3530, exit 6:
        "The directory contains a copy of a different log.",
        "Copy to another directory. After a restore, a cluster writes a new log.";
    PROOF_INVALID = 3531, exit 8:
        "The file is not a proof or an evidence export, or has been altered.",
        "Request the file again, and compare its SHA-256 hash with the sender's.";
    TIME_RANGE_INVALID = 3532, exit 2:
        "The time range cannot be searched or exported, because its end is before its start or it contains too many \
         audit events for one file.",
        "Specify a different time range, or copy the whole log with `mintmark audit copy DIR --leaves`.";
    EVENTS_DROPPED = 3533, exit 3:
        "The command needs audit events that the cluster has dropped. This does not indicate tampering.",
        "Look for an older proof, copy or export of the log.";
    EVENTS_TOO_NEW = 3534, exit 1:
        "The command needs audit events that only a newer release can decode. This does not indicate tampering.",
        "Upgrade Mintmark on this machine, then repeat the command.";
    PROGRESS_UNAVAILABLE = 3540, exit 5:
        "No server is reporting the rotation's progress any more.",
        "The cluster continues the rotation once a majority of its servers are running. Run \
         `mintmark authority rotate --status`.";
    ROTATION_ABORTED = 3541, exit 6:
        "The rotation that the command was waiting for was aborted or superseded by another rotation.",
        "Check the latest rotation with `mintmark authority rotate --status`. The audit log shows who ran each \
         command.";
    NO_ROTATION = 3542, exit 3:
        "No manual rotation has been started yet, so there is no progress to show.",
        "Start a rotation with `mintmark authority rotate`. Routine rotations are automatic: see \
         `mintmark authority list`.";
    BACKUP_KEY_EXISTS = 3550, exit 6:
        "The file for a new backup key already exists.",
        "Choose another name.";
    BACKUP_KEY_INVALID = 3551, exit 2:
        "The file contains no key that can decrypt a backup.",
        "Specify the file that `mintmark backup keygen FILE` or `age-keygen` wrote.";
    BACKUP_INVALID = 3552, exit 8:
        "The file cannot be used as a backup: it is corrupt, encrypted for a different key, or sealed by a key with a \
         different pin.",
        "The message gives the reason. Use another copy, or the correct key.";
    LOG_COPY_UNUSABLE = 3553, exit 2:
        "The copy or archive of the audit log does not cover the changes made after the backup, or cannot be verified.",
        "The message gives the reason. Use a copy that extends past the backup and includes the subject of each event, \
         decide about a drill's log with `--exclude-log` or `--include-log`, exclude a kind of change with `--skip`, \
         or accept the loss with `--accept-lost-denials`.";
    SERVER_STILL_RUNNING = 3554, exit 6:
        "A server of the cluster that you want to restore is still running.",
        "If the cluster has lost its quorum, stop every remaining server, including non-voters, and repeat the \
         command. Otherwise, join a new server to it: `mintmark token server`.";
    RESTORE_FAILED = 3555, exit 1:
        "The cluster was not restored.",
        "Check the reported cause. Anything that was working before is unaffected. To restore a backup, the server's \
         data and keys directories must be empty.";
    RECIPIENT_INVALID = 3556, exit 2:
        "A backup cannot be encrypted for this key.",
        "Specify the public key that `mintmark backup keygen FILE` or `age-keygen` printed. Do not mix post-quantum \
         and classical keys. An [older server](upgrading.md) may need a classical key.";
    LOG_KEY_INVALID = 3560, exit 2:
        "The value is not the public key of a log.",
        "Copy the whole line that `mintmark cluster witnesses` prints on a server as `key of the log`, in quotes.";
    WITNESS_DIR_LOCKED = 3561, exit 6:
        "Another witness process is using the directory.",
        "Stop that process first. Each witness needs its own directory.";
    WITNESS_DATA_DAMAGED = 3562, exit 8:
        "A file in the witness's directory is corrupt or missing, so the witness has no record of what it cosigned.",
        "Do not restore an older copy. Start with an empty directory, and send the new policy line to the operators of \
         the logs.";
    WITNESS_CANNOT_LISTEN = 3563, exit 2:
        "The witness cannot listen on this address.",
        "Specify a free local port with `--listen HOST:PORT`.";
    WITNESS_NAME_INVALID = 3564, exit 2:
        "The witness name cannot be used: the witness already has a different name, or the name contains spaces or a \
         plus sign.",
        "Omit `--name`, or choose another.";
    LOG_POLICY_INVALID = 3565, exit 2:
        "The file is not a valid C2SP tlog-policy.",
        "Correct the line named in the message. `mintmark help guides/audit` has an example.";
    TOO_FEW_WITNESSES = 3566, exit 8:
        "Too few witnesses have cosigned the checkpoint. The message names the missing ones.",
        "Retry in a minute. If that does not help, contact the log's operator. Without these witnesses, you may be \
         seeing a different log than other readers.";
    LOG_NOT_IN_POLICY = 3567, exit 8:
        "The policy does not accept this log.",
        "Compare the log's name with the `log` line of the policy. After a restore, a cluster writes a new log with a \
         new key.";
    LOG_OUTDATED = 3568, exit 5:
        "This location is serving an outdated version of the log. The usual cause is a cache, or a copy that is not \
         being updated.",
        "Retry in an hour, or check the log on a server. If the location remains out of date, contact its operator, \
         because a stale copy hides more recent events.";
    GRANT_INVALID = 3600, exit 2:
        "The flags or file section do not describe a valid grant.",
        "The message gives the reason. `mintmark help roles` describes the fields of a grant.";
    GRANT_FILE_INVALID = 3601, exit 2:
        "A file contains no readable grants.",
        "Each grant is a `[[grant]]` table with `who`, `role` and, for a tenant or developer, `scope`.";
    GRANT_NOT_FOUND = 3602, exit 3:
        "There is no grant with this ID.",
        "List the grants with `mintmark grant list`.";
    LOG_OUT_OF_SCOPE = 3603, exit 4:
        "Your role can read only the audit events in your scope, so you cannot verify the log as a whole.",
        "Ask an operator with the `auditor` role, or verify a single event with `mintmark audit prove FILE`.";
    CONTEXT_NOT_FOUND = 3620, exit 3:
        "There is no context with this name, or none is selected.",
        "List the contexts with `mintmark context list`. On a server, `mintmark context invite` prints the command \
         that adds one.";
    CONTEXT_INVALID = 3621, exit 2:
        "A context cannot be used or added: its name, file or address is invalid.",
        "The message gives the reason. To recreate the context, run the command that `mintmark context invite` prints \
         on a server.";
    NO_CLIENT_IDENTITY = 3622, exit 2:
        "No usable identity is available for authenticating to a remote server.",
        "Sign in with `mintmark login`, pass a directory that contains an SVID to `--identity`, or run the command on \
         a node whose agent issues an SVID to you.";
    SERVER_UNTRUSTED = 3623, exit 8:
        "A server could not be authenticated as a member of the trust domain. Nothing was sent to it.",
        "Check this machine's clock, and compare the address and the pin with the output of `mintmark context invite` \
         on a server. If the cluster has a new pin, run the printed command. If everything is correct, another party \
         is impersonating the server.";
    SERVERS_UNREACHABLE = 3624, exit 5:
        "None of the cluster's servers is reachable.",
        "The message gives the reason for each server. Check the addresses and the network, or run the command on a \
         server.";
    IDENTITY_REJECTED = 3625, exit 4:
        "A server rejected the identity that was presented.",
        "The identity belongs to another trust domain, has expired, or was signed by an authority that has since been \
         revoked. Present another one with `--identity`, or sign in again with `mintmark login`.";
    SIGN_IN_FAILED = 3630, exit 4:
        "Sign-in with the identity provider failed.",
        "The message shows the provider's response. Run `mintmark login` again, or ask the provider's administrator \
         for access to this client. If the browser showed an error about the address, see the table in \
         `mintmark help guides/operators`.";
    SESSION_EXPIRED = 3631, exit 4:
        "Your sign-in has expired.",
        "Sign in again with `mintmark login`.";
    PROVIDER_UNREACHABLE = 3632, exit 5:
        "The identity provider is unreachable from this machine.",
        "Retry. Until the provider recovers, sign in with an API key, or run the command on a server.";
    CALLBACK_PORT_IN_USE = 3633, exit 1:
        "The callback port for the browser is in use.",
        "Choose another one with `--callback-port`, or omit the flag.";
    BACKUP_UNVERIFIED = 3634, exit 2:
        "The backup cannot be verified as belonging to your cluster. Anyone who knows the public key can use it to \
         encrypt a backup of a different cluster.",
        "Compare the pin in the message with your cluster's pin. If they match, rerun the command with `--pin`.";
    BACKUP_FOREIGN = 3635, exit 8:
        "The backup is from a different cluster than the copy of the audit log or the configuration.",
        "Compare the pin that `mintmark backup verify FILE --key-file KEY` shows with your cluster's pin, and use the \
         correct file.";
    WRONG_PASSPHRASE = 3636, exit 2:
        "The backup key requires a passphrase, which is missing or incorrect.",
        "Enter it at a terminal, or put it on the first line of a file and pass that file to `--passphrase-file`.";
    UI_CANNOT_LISTEN = 3640, exit 1:
        "`mintmark ui` cannot listen on this port.",
        "Choose another one with `--port`, or omit the flag.";
    CREDENTIAL_UNREADABLE = 3650, exit 1:
        "The stopped server's key-encryption key is a systemd credential, and the credential file is missing or \
         unreadable.",
        "Run the command as root, and restore the key to the file shown in the message. If you are restoring a backup, \
         the server can use a new key.";
    WRONG_CREDENTIAL = 3651, exit 1:
        "The systemd credential does not match the key that sealed this server's data.",
        "Restore the key that the server used when it last ran. If the key is lost, restore a backup into empty \
         directories. If other servers are still running, rejoin this server to the cluster instead (see \
         `mintmark help runbooks/lost-disk`).";
    ENTRY_FILE_OUTDATED = 3655, exit 6:
        "An entry was modified after your file was written, so applying the file would undo that change.",
        "View the current entry with `mintmark entry show ID`, then update the file with the changes to keep and the \
         new `revision`.";
    PRUNE_TOO_LARGE = 3656, exit 2:
        "`--prune` would delete a large share of the entries.",
        "Review the list with `--dry-run`. If it is correct, rerun the command with the `--prune-max` value shown in \
         the message.";
    NO_JOIN_TOKEN = 3657, exit 2:
        "The join token is missing, or a file contains more than a token.",
        "Provide the token with `--token-file`. To generate a new one, run `mintmark token server` or \
         `mintmark token create` on one of the cluster's servers.";
    FEDERATION_NOT_FOUND = 3660, exit 3:
        "There is no federation with this trust domain.",
        "List the federations with `mintmark federation list`. To create one, run `mintmark federation invite` in the \
         other trust domain, and pass its output to `mintmark federation create DOMAIN --invitation FILE`.";
    PROFILE_INVALID = 3661, exit 2:
        "A bundle endpoint's profile and SPIFFE ID are incompatible.",
        "`--profile https_spiffe` requires `--endpoint-id` with the SPIFFE ID of the server at the URL; \
         `--profile https_web` takes no SPIFFE ID.";
    BUNDLE_INVALID = 3662, exit 2:
        "The file contains no usable bundle, or the invitation is incomplete, modified or for another trust domain.",
        "Copy the entire invitation again, and check the name of the trust domain. A bundle file must contain PEM \
         certificates or a SPIFFE bundle document.";
    EXCHANGE_UNCONFIGURED = 3670, exit 2:
        "`mintmark exchange` has no connection settings for the cluster.",
        "Set `MINTMARK_SERVER`, `MINTMARK_TRUST_DOMAIN` and `MINTMARK_PIN`, or the corresponding flags. \
         `mintmark context invite` prints the values on a server.";
    NO_JOB_TOKEN = 3671, exit 3:
        "The job has no token to exchange.",
        "The message shows what to add to the job. `mintmark help guides/ci-jobs` has examples.";
    JOB_TOKEN_UNAVAILABLE = 3672, exit 5:
        "GitHub Actions did not issue a token to the job. Temporary failures are retried for up to a minute before \
         this error is reported.",
        "The message includes GitHub's response. Rerun the job.";
    ISSUER_INCOMPLETE = 3673, exit 2:
        "The given flags are not sufficient to add an issuer.",
        "The message shows what is missing.";
    OIDC_INCOMPLETE = 3674, exit 3 or 2:
        "The configuration for a service cannot be printed, because the cluster has no issuer (3) or the service needs \
         an `--audience` (2).",
        "The message shows the command or flag to use. See `mintmark help guides/tokens`.";
    DETECTION_FINDINGS = 3680, exit 8:
        "Detection rules reported a high or critical finding.",
        "Review the audit events listed in the table, and open an incident if necessary. See \
         `mintmark help guides/compliance`.";
    RULES_INVALID = 3681, exit 2:
        "The detection rule files cannot be used.",
        "The message names the file and the problem. `mintmark help guides/compliance` has an example, and lists the \
         supported parts of Sigma.";
    INCIDENT_TIME_INVALID = 3682, exit 2:
        "An incident's timing is invalid, because its detection time is in the future or a contractual duty has no \
         deadline.",
        "Times are in UTC. Specify `--aware` as 09:40, 2h (meaning two hours ago) or 2027-01-31T09:40:00Z.";
    INCIDENT_NOT_FOUND = 3683, exit 3:
        "There is no incident with this number.",
        "List the incidents with `mintmark incident list`. The cluster retains the last 200.";
    APPROVAL_UNKNOWN = 3700, exit 5:
        "No server reported the outcome of a request that requires approval.",
        "`mintmark request show ID` shows the outcome as soon as a server is reachable. Rerun your command only if the \
         request is not `done`.";
    ACTION_UNKNOWN = 3701, exit 2:
        "This version of `mintmark` does not recognize the requested action, so it cannot be used to approve the \
         request.",
        "Install the version that the servers run.";
    NOT_APPROVED = 3702, exit 2:
        "Nothing was approved.",
        "Answer `y`, or add `--yes` if you have reviewed the request.";
    ROLE_NOT_GRANTED = 3703, exit 4:
        "The role that you requested was not granted.",
        "`mintmark request show ID` shows who denied it, or why it failed. Contact an admin, then request the role \
         again. The time in `--until` includes the wait for approval.";
    NO_APPROVAL = 3704, exit 3:
        "There is no approval to export.",
        "Wait until the request has been approved.";
    APPROVAL_INVALID = 3705, exit 8:
        "An exported approval was altered, or is not in the audit log whose key you specified.",
        "Do not rely on it. Compare the key with the one that `mintmark audit verify` prints on a server, and request \
         the file again.";
    POLICY_INVALID = 3710, exit 2:
        "The file cannot be used as a policy.",
        "The message gives the error and its location. `mintmark help guides/policies` has an example, and lists the \
         built-in functions.";
    POLICY_NOT_EVALUATED = 3711, exit 1:
        "A policy cannot be evaluated. Only servers see this error, and they deny the action.",
        "`mintmark policy try FILE` evaluates the policy locally.";
    NO_APPROVAL_PAGE = 3720, exit 3:
        "The cluster has no approval page configured for authenticators.",
        "An admin can set its URL: `mintmark governance approvals --page URL`. See `mintmark help guides/approvals`.";
    AUTHENTICATOR_NOT_ADDED = 3721, exit 4:
        "No authenticator was added.",
        "The message gives the reason. Rerun the command, and finish in the browser within ten minutes.";
    SECRET_UNFIT_FOR_ENV = 3750, exit 2:
        "A secret cannot be passed in an environment variable, because it contains a NUL byte or exceeds 128 KiB.",
        "Use `--secret-file` instead of `--secret`.";
    SECRET_DENIED = 3751, exit 4:
        "This process is not authorized to read the secret, or no secret has this name.",
        "`mintmark help guides/secrets` explains how to give its entry access to a secret.";
    OPENBAO_FAILED = 3752, exit 2 or 5 or 4 or 3 or 1:
        "`mintmark run` has no usable address for Vault or OpenBao (2), or the server is unreachable (5), denies \
         access (4), does not have the requested path or field (3), or returns an unexpected response (1).",
        "The message includes the server's response. `mintmark help guides/secrets` describes the required \
         configuration.";
    NO_TMPFS = 3753, exit 2:
        "This user has no writable in-memory file system in which to store secret files.",
        "Mount a tmpfs at `/dev/shm`, or point `XDG_RUNTIME_DIR` to one.";
    SPIRE_DATA_INVALID = 3790, exit 2:
        "A file is not the output of a SPIRE command run with `-output json`, or a bundle from SPIRE has an unusable \
         key.",
        "Regenerate the file with that flag, for example with `spire-server entry show -output json`. To import the \
         other records despite an unusable bundle, select them with `--only`.";
    SPIRE_DOMAIN_DIFFERS = 3791, exit 2:
        "The SPIRE server, or an authority in the imported bundle, belongs to a different trust domain than this \
         cluster. Its identities cannot be issued here.",
        "Specify the correct server with `--spire-socket`. To let workloads of the two trust domains trust each other, \
         see `mintmark help guides/federation`.";
    SPIRE_SOCKET_UNTRUSTED = 3792, exit 4:
        "SPIRE's admin socket is served by a user other than root, the current user or `--spire-uid`. Nothing was \
         imported.",
        "Look up the user that your SPIRE server runs as, and pass its ID with `--spire-uid`. If the error shows a \
         different user, the socket does not belong to SPIRE, and you should find out who created it.";
    EK_UNREADABLE = 3800, exit 1 or 3:
        "The TPM's endorsement key cannot be read (1), or has no certificate (3).",
        "The message names the cause, such as a missing device, a missing permission or an endorsement password. See \
         the TPM guide (`mintmark help guides/tpm`).";
    TPM_INPUT_INVALID = 3801, exit 2:
        "A hash or a file for `mintmark tpm create` is malformed.",
        "Use the hash that `mintmark tpm ek` prints. A file has one hash and an optional name per line.";
    TPM_NOT_FOUND = 3802, exit 3:
        "No enrolled TPM has this name or partial hash.",
        "Find it with `mintmark tpm list`.";
    KEK_MIGRATION_PENDING = 3810, exit 1:
        "`cluster migrate-kek` is still pending on the servers listed in the message.",
        "Keep all keys, and follow the step given for each server. The servers retry automatically until you run \
         `mintmark cluster migrate-kek --cancel`.";
    ROOT_NOT_CREATED = 3811, exit 1 or 2 or 6:
        "`server root-certificate` did not create a file, because the key service failed (1), no key is configured \
         (2), or the file already exists (6).",
        "Fix the problem described in the message. Existing files are never overwritten.";
    APPLY_FILE_INVALID = 3830, exit 2:
        "A file for `apply` or `diff` is invalid, so nothing was changed.",
        "Correct the file as the message describes, then repeat the command.";
    CLUSTER_DIFFERS = 3831, exit 8:
        "The cluster differs from the files.",
        "Run `mintmark apply -f DIR` with the same flags to reconcile them.";
    CHANGES_REJECTED = 3832, exit 1:
        "The cluster rejected some of the changes from `apply`, or a dry run found that they would be rejected.",
        "The output shows the outcome of each change. Fix the reported errors, then rerun the command.";
    CHANGES_PENDING = 3833, exit 8:
        "Some changes from `apply` are waiting for approval.",
        "Get the listed requests approved, then rerun the command. Rerunning does not create duplicate requests.";
    PRUNE_NEEDS_OWNER = 3834, exit 2:
        "`--prune` was used with files that do not specify an owner.",
        "Add `owner: NAME` to one of the files, using a name that no other set of files uses.";
    ADMIN_LOCKOUT = 3835, exit 6:
        "The files would remove your own admin access or the last admin grant.",
        "Add that grant or entry to the files. To remove your own access, have another admin apply them.";
    OWNER_DIFFERS = 3836, exit 6:
        "The files declare an object that belongs to other files. `apply` continues with the other changes, and ends \
         with MM-3832.",
        "Change it in its owner's files. To take it over, set an `owner` and add `moved_from: OWNER` to the document, \
         or `adopt: true` if the other files have no owner.";
    AMBIGUOUS_EDIT = 3837, exit 6:
        "Selectors were edited, and a move or access to a secret depends on which entry is meant. `apply` continues \
         with the other changes, and ends with MM-3832.",
        "Add the `id` of each existing entry with this SPIFFE ID and parent to the files. To replace an entry instead, \
         delete it first.";
    ALREADY_CONNECTED = 3850, exit 6:
        "The Kubernetes cluster is already connected with different settings.",
        "View the current settings with `mintmark kubernetes show NAME`. To change them, add `--replace` and repeat \
         every option that you want to keep.";
    CLUSTER_NOT_FOUND = 3851, exit 3:
        "No connected Kubernetes cluster has this name.",
        "Find the name with `mintmark kubernetes list`.";
    ADDRESSES_INTERNAL = 3852, exit 2:
        "The servers advertise addresses that only resolve inside their own Kubernetes cluster.",
        "Add `--server-address HOST:PORT` with the address of their load balancer.";
    SECRET_INVALID = 3880, exit 2 or 1:
        "The value of a secret is larger than 16 KiB (1) or empty, or the prompt received several lines or a control \
         character (2).",
        "Pass the value with `--file` or through a pipe.";
    SECRET_UPDATE_EMPTY = 3881, exit 2:
        "`secret update` was called without `--owner` or `--rotate-every`. It does not change the value.",
        "To replace the value, use `mintmark secret rotate NAME`.";
    SECRET_BINARY = 3882, exit 2:
        "The value of a secret is binary, and the output is a terminal.",
        "Redirect the output to a file or a pipe, or add `-o json` for base64.";
    LEASE_EXPIRED = 3883:
        "Dynamic credentials from Vault or OpenBao expired while the command was running. This is a warning, and the \
         command keeps running.",
        "Restart the command to get new credentials. For longer runs, increase `max_ttl` on the secret's role and \
         `token_max_ttl` on the login role.";
    CONFIG_FINDINGS = 3910, exit 2:
        "`config check` reported a critical finding. With this configuration, the daemon would fail to start, unseal, \
         sign or join.",
        "Apply the `fix` for each critical finding, then run the check again.";
    DUTIES_CONFLICT = 3940, exit 2:
        "`incident create` was given `--duty none` together with another duty.",
        "Remove one of them. `--duty none` can be combined with `--contract`.";
    ITEM_NOT_FOUND = 3955, exit 3:
        "No item has this ID or name.",
        "Find it with the resource's `list` command, such as `mintmark key list`.";
}
