//! The reasons why a command or one of its items is refused, and their messages.
//!
//! Starting with [`FORMAT_RELEASE_0_3`], the state stores a reason number instead of the message, so differences in
//! wording between servers do not make their states diverge. Every refusal has a stable code and contains no secrets.

use std::time::Duration;

use mintmark_identity::validity::DurationText;
use mintmark_proto::mintmark::raft::v1::{CommandResult, ItemResult, Reason, Refusal};

use crate::core::format::FORMAT_RELEASE_0_3;

/// The refusal of a command or an item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandRefusal {
    pub(crate) code: Refusal,
    /// The numbered reason that the state stores.
    pub(crate) reason: Option<Reason>,
    /// The message, if there is no numbered reason.
    pub(crate) detail: String,
    /// For a refused activation, the parties that have not acknowledged the bundle.
    pub(crate) missing_acknowledgements: Vec<String>,
}

/// Outcome of a decision.
pub(crate) type Decision<T> = Result<T, CommandRefusal>;

/// Generates a [`CommandRefusal`] constructor from each line: the stored number, the code, the name with its fields,
/// and the message.
macro_rules! refusals {
    ($($number:literal $refusal:ident $name:ident($($field:ident),*)
        $frozen:literal $(, $argument:expr)* $(=> $shown:literal)?;)*) => {
        impl CommandRefusal {
            $(pub(crate) fn $name($($field: impl ToString),*) -> Self {
                Self {
                    reason: Some(Reason {
                        number: $number,
                        fields: vec![$($field.to_string()),*],
                    }),
                    ..Self::new(Refusal::$refusal, "")
                }
            })*
        }

        /// Formats the message for a reason.
        fn sentence(reason: &Reason, format: u32) -> Option<String> {
            match reason.number {
                $($number => {
                    let [$($field),*] = reason.fields.as_slice() else {
                        return None;
                    };
                    $(if format >= FORMAT_RELEASE_0_3 {
                        return Some(format!($shown));
                    })?
                    Some(format!($frozen $(, $argument)*))
                })*
                _ => None,
            }
        }

        #[cfg(test)]
        const FROZEN: &[(u32, &str, &str)] = &[$(($number, stringify!($refusal), $frozen)),*];
    };
}

// These messages are frozen, because formats up to 4 store them in the state and 0.2 servers use the same text. To
// reword a message, add the new wording after `=>`. Refusals numbered 200 and above can be reworded in place.
//
// The number and the fields are stored in the state, so renumbering a refusal requires a new format. Fields must be
// values such as IDs or numbers, never phrases.
refusals! {
    // Any command.
    3 Format needs_format(present, least)
        "this needs format {least}, and the cluster has format {present} until its upgrade is finished";
    4 Conflict has_format(format) "the cluster has format {format} already"
        => "the cluster already has format {format}";
    5 AlreadyExists cluster_exists() "the cluster exists already"
        => "the cluster already exists";

    // Entries.
    10 AlreadyExists entry_exists(id) "entry {id} is already there" => "entry {id} already exists";
    11 AlreadyExists same_entry(id) "entry {id} already says the same"
        => "entry {id} has the same SPIFFE ID, parent and selectors";
    12 NotFound no_entry(id) "there is no entry {id}";
    13 NotFound no_such_entry() "there is no such entry";
    14 Stale entry_changed(id, revision, expected) "entry {id} is at revision {revision}, not {expected}";
    15 Limit too_many_entries(count, most) "{count} entries in one command; at most {most} are allowed";
    16 Invalid reserved_for_operators(id)
        "SPIFFE ID {id} is reserved: /mintmark and all below it belong to operators"
        => "SPIFFE ID {id} is reserved: paths under /mintmark belong to operators";

    // Roles and scopes.
    22 OutOfRole outside_scope(id, parent)
        "this needs role tenant in a scope that holds both {id} and its parent {parent}";
    23 OutOfRole trial_outside_scope(id, parent)
        "this needs role tenant or developer in a scope that holds both {id} and its parent {parent}";
    24 OutOfRole alias_outside_scope(id) "this needs role tenant in a scope that holds {id}";
    25 OutOfRole token_without_alias()
        "a token needs a SPIFFE ID in the caller's scope, which its node will have"
        => "the token requires a SPIFFE ID for its node within the caller's scope";
    26 OutOfRole awaited_token() "entries wait for the agent of this token, so only role admin can make it"
        => "existing entries have this token's agent as their parent, so only an admin can create it";
    27 OutOfRole dns_names() "only role admin gives DNS names, which lie in no scope"
        => "only an admin can assign DNS names, because scopes do not cover them";
    28 OutOfRole marked_entry()
        "only role admin makes, changes and deletes entries marked admin or downstream"
        => "only an admin can create, update or delete entries marked admin or downstream";
    29 OutOfRole leads_to_power(id)
        "{id} leads to an identity with a role or a mark, so only role admin can give it"
        => "{id} leads to an identity with a role, or one marked admin or downstream, so only an admin can assign it";
    30 Limit only_admin_adds_entries(limit) "there are {limit} entries, and only role admin makes more"
        => "there are already {limit} entries; only an admin can create more";

    // Grants, operators and API keys.
    40 Conflict governance_enabled() "governance is enabled already"
        => "governance is already enabled";
    41 NotGoverned not_governed() "there are no roles yet; run `mintmark governance enable` on a server"
        => "roles are not enabled; run `mintmark governance enable` on a server";
    42 Limit grants_full(limit) "{limit} grants exist already"
        => "the limit of {limit} grants has been reached";
    43 NotFound no_grant(id) "there is no grant {id}";
    44 LastAdmin last_admin()
        "no other grant of role admin lasts as long; only a server's private socket can end or shorten this one"
        => "no other admin grant lasts as long, so this one can be revoked or shortened only through a server's \
            admin socket";
    45 Suspended operator_suspended() "this operator is suspended; an admin can end that"
        => "this operator is suspended; an admin can lift the suspension";
    46 Conflict entry_has_operator_id(id) "an entry gives {id} already"
        => "an entry for {id} already exists";
    47 OutOfRole no_grant_matches() "no grant is for what this sign-in shows; an admin can make one"
        => "no grant matches this sign-in; ask an admin for one";
    48 Conflict person_is_operator() "this person is another operator already"
        => "this user is already registered as another operator";
    49 Limit operators_full(limit) "{limit} operators exist already"
        => "the limit of {limit} operators has been reached";
    50 NotFound no_operator(id) "there is no operator {id}";
    51 NotFound no_operator_name(id) "there is no name of operator {id}"
        => "the name of operator {id} is not stored";
    52 SignedOut signed_out() "this operator is not signed in any more"
        => "this operator is no longer signed in";
    53 AlreadyExists id_taken() "somebody has this id already"
        => "this ID is already in use";
    54 Limit api_keys_full(limit) "{limit} API keys exist already"
        => "the limit of {limit} API keys has been reached";
    55 NotFound no_api_key(id) "there is no API key {id}";
    56 KeyUnknown api_key_unknown() "the API key does not exist, has ended or was revoked"
        => "the API key does not exist, has expired or was revoked";
    57 Invalid api_key_life() "key must end after now, and within 90 days"
        => "key must expire in the future, and within 90 days";
    58 Conflict api_key_has_two_secrets(until)
        "two secrets of this key are good; the older one ends at {until}"
        => "this key already has two valid secrets; the older one expires at {until}";

    // Agents and join tokens.
    60 NotFound no_agent(agent) "there is no agent {agent}";
    61 Banned agent_banned(agent) "{agent} is banned";
    62 AgentNotAttested agent_not_attested(agent) "{agent} is not attested";
    63 AlreadyExists agent_attested_once(agent) "{agent} is attested already, and its method works once"
        => "{agent} is already attested, and its attestation method is single-use";
    64 NotAuthorized not_the_last_key(agent) "the key is not the last one that {agent} had"
        => "the key is not the most recent key of {agent}";
    65 NotAuthorized agent_silent(agent) "{agent} was silent for more than 30 days and must attest anew"
        => "{agent} was offline for more than 30 days and must attest again";
    66 Limit too_many_acknowledgements(most) "more than {most} acknowledgements";
    67 Limit too_many_selectors(most) "more than {most} selectors";
    68 AlreadyExists token_exists() "the token exists already"
        => "the token already exists";
    69 Limit tokens_full(limit) "{limit} join tokens exist already"
        => "the limit of {limit} join tokens has been reached";
    70 Limit own_tokens_full(limit) "this operator has {limit} unused join tokens already"
        => "this operator already has {limit} unused join tokens";
    71 TokenUnknown token_unknown() "the join token does not exist, has expired or was withdrawn"
        => "the join token does not exist, has expired or was revoked";
    72 TokenUsed token_used() "the join token was consumed by another key"
        => "the join token was already used with a different key";
    73 TokenUnknown token_for_server() "the token admits a server"
        => "the token is for a server";
    74 TokenUnknown token_for_agent() "the token admits an agent"
        => "the token is for an agent";
    75 TokenUnknown server_without_token() "a server joins with a token"
        => "a server requires a token to join";

    // Servers.
    80 NotFound no_server(id) "there is no server {id}";
    81 AlreadyExists server_exists(id) "server {id} has this key or store"
        => "server {id} already uses this key or store; a joining server needs its own `keys_dir` and `data_dir`";
    82 Conflict other_key_or_store() "the server has another key or store"
        => "the server has a different key or store";
    83 Limit servers_full(limit) "the cluster has {limit} servers already"
        => "the cluster already has {limit} servers";
    84 Conflict server_leaving(id) "server {id} is being removed already"
        => "server {id} is already being removed";
    85 Conflict last_server() "the last server cannot be removed";
    86 Conflict server_not_removed(id) "nobody removed server {id}" => "server {id} has not been removed";
    87 KeyChange no_server_joins_now() "the trust-domain key is being replaced: wait a moment"
        => "the trust-domain key is being rotated; retry in a moment";
    88 Conflict key_change_not_due() "the trust-domain key is not to be replaced now"
        => "the trust-domain key is not due for rotation";
    89 NotAuthorized only_for_itself() "a server speaks for itself"
        => "a server can submit this command only for itself";

    // Authorities.
    100 NotFound no_authority() "there is no such authority";
    101 AlreadyExists authority_exists(id) "authority {id} has this id or key"
        => "authority {id} already uses this ID or key";
    102 Conflict authority_on_its_way(id) "authority {id} is being prepared already"
        => "authority {id} is already being prepared";
    103 Conflict other_kind_of_key() "the post-quantum setting asks for another kind of key"
        => "the post-quantum setting requires a different key type";
    104 Conflict no_upstream_yet() "the cluster's format has no authorities below others yet"
        => "the cluster's format does not support upstream authorities yet";
    105 Clock authority_not_valid_now() "the authority is not valid now"
        => "the authority is outside its validity period";
    106 Conflict no_cold_start() "an authority of this kind is active: no cold start"
        => "cannot cold-start: an authority of this kind is already active";
    107 Conflict authority_is_over() "nothing will be signed with this authority any more"
        => "this authority can no longer be used for signing";
    108 Conflict authority_has_valid_svids(until) "an SVID of this authority is valid until {until}";
    109 Conflict wrong_state(id, state, wish) "authority {id} is {state} and cannot be {wish}";
    110 Conflict tainted_in_wrong_state(id, state, wish)
        "authority {id} is {state} and tainted and cannot be {wish}";
    111 AuthorityNotTainted not_tainted(id, state)
        "authority {id} is {state} and cannot be revoked before it is tainted";
    112 AuthorityInUse authority_in_use(id, state)
        "authority {id} is {state} and tainted and cannot be revoked before another one of its kind is active";
    113 Authority tainted_or_expired(id) "authority {id} is tainted or expired";
    114 Conflict activated_too_early() "more than one sixth of the active authority's life remains"
        => "more than one sixth of the active authority's lifetime remains";
    115 NotAuthorized only_operators_override() "only an operator may override";
    116 ReplacementRuns replacement_runs(kinds)
        "the {} authorities are being replaced already", kinds.replace(',', " and ");
    117 NoReplacement no_replacement() "no replacement of authorities is under way"
        => "no replacement of authorities is in progress";
    118 Conflict no_authority_missing() "no authority of these is missing here"
        => "none of these authorities is missing from the cluster";

    // The vault.
    130 Conflict newer_data_key() "the server has a newer data key";
    131 Conflict sealed_under_newer_key() "the record is sealed under a newer data key already"
        => "the record is already sealed under a newer data key";
    132 Limit vault_full(limit) "the vault has {limit} records already"
        => "the vault already has {limit} records";
    133 Conflict old_data_key_in_use() "the data key before the present one is still in use"
        => "the previous data key is still in use";
    134 Conflict data_key_needed() "a record still needs the data key";
    135 Limit too_many_records(most) "more than {most} records in one command";

    // After a restore.
    140 Conflict wrong_epoch(next, asked) "the next epoch is {next}, not {asked}";
    141 Limit too_many_denied_agents(most) "more than {most} denied agents";
    142 Conflict svid_known() "the state knows this SVID"
        => "the cluster already has a record of this SVID";
    143 Conflict lost_svid_expired() "the SVID has expired, so the state may have known it"
        => "the SVID has expired, so its record may have been pruned";
    144 NotAuthorized nothing_lost() "no part of the past is missing here"
        => "the cluster has not lost any history in a restore";
    145 NotAuthorized restored_long_ago() "the restore was more than 30 days ago";
    146 NotAuthorized svid_of_known_time() "the SVID is not from the time that is lost"
        => "the SVID was not issued during the period lost in the restore";
    147 NotAuthorized agent_denied() "the agent was denied, or has another SVID"
        => "the agent was denied, or has a different SVID";
    148 NotAuthorized newer_svid_known() "a newer SVID of the agent is known";
    149 NotAuthorized lost_svid_too_old() "the SVID is more than 30 days old, and the agent must attest anew"
        => "the SVID is more than 30 days old, so the agent must attest again";
    150 NotAuthorized perhaps_evicted() "the agent may have been evicted, and must attest anew"
        => "the agent may have been evicted, and must attest again";
    151 NotAuthorized evicted_since() "the agent was evicted after it got this SVID"
        => "the agent was evicted after this SVID was issued";

    // Witnesses.
    160 Conflict strict_without_quorum()
        "no quorum has cosigned the log by this policy lately, so `strict` would stop the cluster; begin with `observe`"
        => "no quorum of witnesses has recently cosigned the log under this policy, so `strict` would stop the \
            cluster; start with `observe`";
    161 Unwitnessed unwitnessed(seconds)
        "too few witnesses have cosigned the audit log for {}, so no identity is given until they do",
        duration(seconds);
    162 Unwitnessed unwitnessed_and_new(seconds)
        "too few witnesses have cosigned the audit log for {}, so no new identity is given until they do",
        duration(seconds);

    // Requests for critical actions.
    300 ApprovalNeeded approval_needed() "this action requires approval by another operator";
    301 Conflict approvals_off()
        "approvals are disabled; an admin can enable them with `mintmark governance approvals`";
    302 NotFound no_request(id) "request {id} does not exist";
    303 Conflict request_ended(id) "request {id} is no longer open: see `mintmark request show {id}`";
    304 Conflict request_id_taken(id) "request {id} is for a different action";
    305 Conflict other_action(id) "request {id} authorizes a different action";
    306 Limit requests_full(limit) "the limit of {limit} open requests has been reached";
    307 Limit own_requests_full(limit) "you already have {limit} open requests; withdraw some";
    308 Limit action_too_large(limit)
        "an action that requires approval is limited to {limit} bytes; split it into several";
    309 OutOfRole not_for_requester()
        "the admin role is required to request this critical action. An entry or a join token is critical if its \
         SPIFFE ID leads to a role, an admin or downstream entry, or a user's delegation";
    310 OutOfRole own_request() "you cannot approve your own request; another operator must approve it";
    311 OutOfRole no_role_to_approve()
        "approvers must have held the admin or security role before the request was made";
    312 OutOfRole only_admins_approve() "approvers of this action must have held the admin role before the request was made";
    313 OutOfRole only_people_approve()
        "this action requires a user who signed in through the identity provider, not an API key or the admin \
         socket";
    314 Conflict approved_already() "you have already approved this request";
    315 SignInTooOld sign_in_too_old() "this action requires a sign-in within the last ten minutes";
    316 NotAuthorized wrong_signature() "the signature does not match this session's key and this action; if the client is \
         older than the servers, upgrade it";
    317 OutOfRole emergencies_forbidden() "this action requires approval even in an emergency; only a server's admin socket can perform it immediately";
    318 OutOfRole not_for_emergencies()
        "this action is not allowed as an emergency, because it discloses keys or permanently changes who has \
         control. Use a server's admin socket";
    319 AuthenticatorNeeded authenticator_needed()
        "this cluster does not accept approvals signed with a session key: open the request's page, and approve \
         with an authenticator";
    320 NotAuthorized authenticator_unknown()
        "this authenticator is not registered, or was revoked; register another with `mintmark authenticator create \
         --name NAME`";
    321 NotAuthorized wrong_assertion()
        "the authenticator signed a different challenge, signed on a different page, or did not verify the user \
         by PIN or biometrics";
    322 AlreadyExists authenticator_known(id)
        "authenticator {id} was already registered; a revoked authenticator cannot be registered again";
    323 Limit authenticators_full(limit) "you already have {limit} authenticators, or the cluster has reached its limit; revoke one";
    324 NotFound no_authenticator(id) "authenticator {id} does not exist";
    325 Conflict authenticator_withdrawn(id) "authenticator {id} is already revoked";
    326 Invalid no_approval_page()
        "authenticators require an approval page: set it with `mintmark governance approvals --page URL`";
    327 Stale policy_changed() "the policy was changed concurrently; repeat the command";
    328 Limit policy_too_long(limit) "a policy is limited to {limit} bytes";
    329 Limit changes_too_large(limit)
        "approvers would have to read more than {limit} bytes; change fewer entries at once";
    330 Conflict emergencies_unconfirmed(count)
        "changing the identity provider would let users confirm their own emergency actions ({count} \
         unconfirmed); have them confirmed, and repeat the command";

    // Incidents and detections.
    260 Limit incidents_full(limit) "{limit} incidents are open; close one first";
    261 NotFound no_incident(number) "incident {number} does not exist";
    262 Conflict incident_closed(number) "incident {number} is closed";
    263 Limit incident_notes_full(number, limit) "incident {number} already has {limit} notes; open another one";
    264 Conflict no_open_duty(number, duty) "incident {number} has no open duty {duty}";
    265 Suspended operator_withheld(until)
        "a detection rule has suspended this operator until {until}; an admin can lift the suspension with \
         `mintmark operator resume`";
    266 Limit withheld_often(limit) "detection rules have suspended access {limit} times within an hour; further suspensions must be manual";
    267 Conflict grant_over(id) "grant {id} has expired; create it again";

    // Tokens for external services, and external token issuers.
    230 Conflict published_too_lately(until)
        "this key was published too recently for external services to have fetched it; it can sign from {until}";
    231 NotFound no_token_issuer(name)
        "issuer {name} does not exist; an admin can add it with `mintmark issuer create`";
    232 AlreadyExists token_issuer_exists(name)
        "issuer {name} already exists; to change it, use `mintmark issuer create --replace`";
    233 AlreadyExists issuer_url_taken(name) "issuer {name} already uses this URL";
    234 Limit token_issuers_full(limit) "the limit of {limit} issuers has been reached";
    235 UnboundEntry unbound_entry(issuer, needed)
        "{issuer} also issues tokens to other parties, so the entry needs one of the selectors {needed}";
    236 Invalid foreign_selector(selector, known)
        "tokens of this issuer do not have the selector {selector}; the supported selectors are {known} \
         (selectors added by a new release are available after `mintmark cluster finish-upgrade`)";
    237 TokenSpent token_spent() "this token was already exchanged; tokens are single-use";
    238 Limit spent_tokens_full(limit)
        "the limit of {limit} unexpired exchanged tokens has been reached";
    239 NotAuthorized token_without_entry(issuer) "no entry of {issuer} matches this token's claims";
    240 TokenSpent token_before_restore()
        "this token may have been exchanged before the cluster was restored; get a new one";
    241 NotFound no_program(id)
        "no entry for {id} exists within the scope of your roles; `mintmark entry list` shows the available \
         entries";
    242 Limit delegations_full(limit)
        "you have already delegated to {limit} workloads; end some delegations with `mintmark delegation delete`";
    243 NotFound no_delegation(id) "you have no delegation to {id} for that service";
    244 Conflict audience_of_people(audience)
        "this issuer's tokens for {audience} are used for user sign-in; choose a different audience for workloads";
    245 Conflict client_of_programs(issuer)
        "issuer {issuer} accepts workload tokens for this client; use a separate client ID for user sign-in";

    // Workload secrets.
    340 NotFound no_secret(name) "secret {name} does not exist";
    341 AlreadyExists secret_exists(name)
        "secret {name} already exists; to change its value, use `mintmark secret rotate`";
    342 Limit secrets_full(limit) "the limit of {limit} secrets has been reached; delete one, or store some in OpenBao or Vault";
    343 OutOfRole secret_outside_scope(name, scope)
        "this needs role tenant in a scope that holds {scope}, where secret {name} belongs";
    344 NotFound secret_not_allowed(name, id) "entry {id} does not have access to secret {name}";
    345 Conflict entry_without_agent(id)
        "entry {id} cannot receive secrets, because no agent serves it: it is a node alias or an entry for token \
         exchange";
    346 Limit secret_entries_full(name, limit) "secret {name} already has {limit} entries";
    347 OutOfRole entry_with_foreign_secret(id, name)
        "entry {id} has access to secret {name}, which the caller may not manage; an operator who manages the \
         secret must change the entry or remove its access";
    348 OutOfRole leads_to_secret(id)
        "{id} leads to a workload with a secret that the caller may not manage; only an operator who manages the \
         secret can assign it";
    349 NotAuthorized secret_not_for_entry(name, id) "workloads of entry {id} are not authorized to read secret {name}";
    350 NotAuthorized secret_not_for_caller() "secrets can be read only by workloads, or through a server's admin socket";

    // The audit archive and the local window.
    600 Conflict retention_with_archive()
        "audit events cannot be erased, because the log is archived as immutable objects; to limit disk use, set \
         --audit-keep-local, and to delete old events from the archive, also set --audit-keep-archive";
    601 Conflict archive_with_retention()
        "the audit log cannot be archived while it has a retention period, because archived events cannot be erased; \
         set --audit-keep-issuances, --audit-keep-denials and --audit-keep-changes to forever";
    602 Conflict window_without_archive()
        "--audit-keep-local requires an archive, and the cluster has not written to one yet; configure \
         [audit.archive] on every server and check `mintmark doctor`, or delete older events permanently with \
         --audit-drop-unarchived true";
    603 Conflict no_local_window() "audit events cannot be released, because --audit-keep-local is forever";
    604 Conflict events_not_archived(size)
        "the archive has no intact copy of the audit events before {size}; repair it, or accept the loss with \
         --audit-drop-unarchived true";
    605 Conflict archive_retention_within_window()
        "--audit-keep-archive is shorter than --audit-keep-local, so the servers would keep expired events; set both \
         together, such as --audit-keep-local 30d --audit-keep-archive 400d";

    // The privilege model.
    400 OutOfRole leads_to_delegation(id)
        "{id} leads to a workload that another person has delegated to; retry when that delegation has ended, or ask an admin";
    401 OutOfRole resource_leads_to_role(id)
        "{id} has a role in this cluster, or leads to one: set kubernetes.entries.allow_roles on the servers if \
         everyone who can create such resources may have that role";
    402 OutOfRole import_leads_to_role(id)
        "{id} has a role in this cluster, or leads to one; review the entry, and import again with --allow-roles";
    403 OutOfRole source_leads_to_secret(id)
        "{id} has a secret, or leads to a workload with one; make this change with `mintmark entry create` or `update`";
    404 OutOfRole resource_federation_needs_approval()
        "approvals are enabled, and a resource cannot request one; federate with `mintmark federation create`";
    405 Limit tenant_secrets_full(limit) "your scopes already contain {limit} secrets; delete one, or ask an admin to create it";
    406 NotFound not_entry_of_program(entry, id) "there is no entry {entry} for {id}";
    407 Limit too_many_delegated_entries(id, limit) "{id} has more than {limit} entries; choose some with --entry-id";

    // Federation.
    280 NotFound no_federation(domain) "there is no federation with {domain}";
    281 AlreadyExists federation_exists(domain) "a federation with {domain} already exists";
    282 NotFound no_federated_bundle(domain) "there is no bundle for {domain}";
    283 AlreadyExists federated_bundle_exists(domain) "a bundle for {domain} already exists";
    284 Conflict federation_ended(domain)
        "an operator has ended the federation with {domain}; to re-establish it, run `mintmark federation create`";
    285 Conflict federation_in_use(domain, entries) "entries federate with {domain}: {entries}";
    286 Limit federations_full(limit) "the limit of {limit} federated trust domains has been reached";
    287 Limit federated_bundle_too_large(domain, bytes, most)
        "the bundle of {domain} is {bytes} bytes; at most {most} are allowed";
    288 Limit federated_bundles_full(most) "the federated bundles would exceed {most} bytes in total";

    // Cloud VMs and TPMs.
    420 EvidenceUsed evidence_used(instance)
        "instance {instance} has joined before, and its identity document can be used only once. If the machine \
         has lost its agent's data, run `mintmark agent readmit {instance}`";
    421 EvidenceUsed agent_not_replaceable(agent)
        "{agent} has already joined, and cannot be replaced using a replayable identity document. If that agent \
         no longer exists, run `mintmark agent delete {agent}`";
    422 NotFound instance_not_joined(instance)
        "instance {instance} has not joined, or was already readmitted; copy its name from the error in its \
         agent's log";
    423 Conflict readmission_of_banned(agent)
        "{agent} on this instance is banned. To lift the ban, run `mintmark agent delete {agent}`";
    424 Conflict readmission_of_fresh(agent)
        "{agent} on this instance rejoins automatically. To replace it with a SPIRE agent, stop it, run \
         `mintmark agent delete {agent}`, and repeat this command";
    425 NotEnrolled not_enrolled(hash)
        "this TPM is not enrolled. If `mintmark tpm ek` prints this hash on a machine of yours, run `mintmark tpm create {hash}`";
    426 NotFound no_tpm_enrolment(hash) "TPM {hash} is not enrolled; `mintmark tpm list` shows those that are";
    427 AlreadyExists tpm_has_other_name(hash)
        "TPM {hash} has another name. To rename it, run `mintmark tpm delete {hash}` first, which evicts its agent";
    428 Limit tpm_enrolments_full(limit) "at most {limit} TPMs can be enrolled; delete those of retired machines";
    429 Banned node_name_banned(agent)
        "this Kubernetes node has the same name as the node of {agent}, which is banned. If this is another machine, \
         run `mintmark agent delete {agent}`, and restart this node's agent";

    // Connected Kubernetes clusters.
    440 NotFound no_connected_cluster(name)
        "Kubernetes cluster {name} is not connected; `mintmark kubernetes list` shows those that are";
    441 Limit clusters_full(limit) "the limit of {limit} Kubernetes clusters has been reached; reuse the name of a deleted one";
    442 NotAuthorized cluster_deleted(name)
        "Kubernetes cluster {name} was deleted; an admin can connect it again with `mintmark kubernetes create {name}`";
    443 NotAuthorized identity_not_assigned(id, name)
        "{id} is not assigned to Kubernetes cluster {name}; use an identity that `mintmark kubernetes show {name}` lists, or \
         ask an admin to extend its --scope";
    444 NotAuthorized parent_not_of_cluster(parent, name)
        "the parent {parent} does not belong to Kubernetes cluster {name}; use one of its agents or identities, or give a \
         node alias the selector k8s_psat:cluster:{name}";
    445 NotAuthorized dns_name_not_assigned(dns_name, name)
        "the DNS name {dns_name} is not assigned to Kubernetes cluster {name}; remove it, or ask an admin to extend the \
         cluster's --dns-suffix";
    446 NotAuthorized federation_not_assigned(domain, name)
        "Kubernetes cluster {name} may not manage the federation with {domain}; ask an admin to run \
         `mintmark federation create`, or to extend the cluster's --federates-with";
    447 NotAuthorized entry_not_of_cluster(id, name) "entry {id} does not belong to Kubernetes cluster {name}";
    448 OutOfRole cluster_gets_no_role(id, name)
        "{id} would have a role, or lead to one, which the resources of Kubernetes cluster {name} cannot assign; ask an \
         admin to create the entry";
    449 Limit cluster_has_too_many_entries(name)
        "Kubernetes cluster {name} has used its share of the capacity for entries; delete some of its pods or resources";
    450 Limit cluster_has_too_many_nodes(name, limit)
        "Kubernetes cluster {name} has reached its limit of {limit} agents. A node can join when another agent's SVID \
         expires or that agent is deleted; if the cluster has far fewer nodes, check whether it is compromised";
    // Lifting bans.
    495 OutOfRole unban_needs_admin(agent)
        "{agent} is banned, and evicting it would lift the ban; ask an admin to do that, or leave it banned";
    496 Conflict banned_on_other_instance(agent)
        "{agent} is already banned on another instance, and stays banned there; ban this instance's agent when it attests";
    // Fixed claims and subjects.
    520 OutOfRole entry_with_claims()
        "only an admin can create, update or delete entries with JWT claims or a subject, because scopes do not cover them";
    521 OutOfRole leads_to_claims(id)
        "{id} leads to an entry with JWT claims or a subject, so only an admin can assign it";
    522 Invalid resource_entry_with_claims(id)
        "entry {id} belongs to a Kubernetes resource, so it cannot have JWT claims or a subject; register the workload \
         with `mintmark entry create` instead";
    523 OutOfRole source_leads_to_claims(id)
        "{id} has JWT claims or a subject, or leads to an entry with them; an admin can make this change with \
         `mintmark entry create` or `update`";
    // Key types.
    470 Conflict no_post_quantum_authority(id)
        "{id} cannot have key type ml-dsa-65 until an ML-DSA authority is active; run `mintmark cluster settings --pq full`, \
         then wait until `mintmark authority list` shows the new authority as active";
    471 Invalid node_name_with_key_type(id)
        "{id} names a node, and its entries do not inherit a key type; set it on each entry under the node";
    480 Conflict post_quantum_upstream_needs_upgrade()
        "--pq full with an upstream CA needs format 9; upgrade all servers, then run `mintmark cluster finish-upgrade`";
    481 Conflict entries_need_post_quantum(count, first)
        "--pq full is needed by entries with key type ml-dsa-65 ({count} in total, including {first}); list them with \
         `mintmark entry list -o yaml`, and change their key type first";
    482 Conflict requirement_needs_full_mode()
        "--require-post-quantum needs --pq full; enable that mode first, or leave it with --require-post-quantum=false";

    // Revocation of join tokens.
    360 NotFound no_join_token(id) "join token {id} does not exist or has expired";
    361 Conflict token_used_by_agent(agent)
        "the token has already been used. To lock out the node that joined with it, run `mintmark agent ban \
         {agent}`";
    362 Conflict token_used_by_server(node_id)
        "the token has already been used. If the server that joined with it is not yours, run `mintmark cluster \
         remove {node_id} --compromised`";
}

fn duration(seconds: &str) -> DurationText {
    DurationText(Duration::from_secs(seconds.parse().unwrap_or_default()))
}

impl CommandRefusal {
    /// Creates a refusal whose message is not stored. It is never replayed, either because it applies to an intent or
    /// because a retried command is evaluated again.
    pub(crate) fn new(code: Refusal, detail: impl Into<String>) -> Self {
        Self {
            code,
            reason: None,
            detail: detail.into(),
            missing_acknowledgements: Vec::new(),
        }
    }

    /// Refuses a command that is invalid regardless of the state, so a retry is refused again.
    ///
    /// Formats up to 4 store this message, and every format stores it as the result of an approved request. It must not
    /// be reworded, nor may errors from other crates that are passed in here, including their causes.
    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(Refusal::Invalid, detail)
    }

    /// Converts the refusal of an item into a refusal of the whole command.
    pub(crate) fn from_item_result(item: ItemResult) -> Self {
        Self {
            reason: item.reason.clone(),
            ..Self::new(item.refusal(), item.detail)
        }
    }

    /// Returns true if the refusal needs an audit leaf. A stale command is rebuilt and retried, and the retry is
    /// audited. An issuance hold is audited only once.
    pub(crate) fn is_audited(&self) -> bool {
        use Refusal::{Held, NotInitialized, Stale};
        !matches!(self.code, Stale | NotInitialized | Held)
    }

    pub(crate) fn into_item_result(self, leaf_index: u64) -> ItemResult {
        ItemResult {
            refusal: self.code.into(),
            detail: self.detail,
            leaf_index,
            entry: None,
            reason: self.reason,
        }
    }

    pub(crate) fn into_command_result(self) -> CommandResult {
        CommandResult {
            refusal: self.code.into(),
            detail: self.detail,
            missing: self.missing_acknowledgements,
            reason: self.reason,
            ..CommandResult::default()
        }
    }
}

pub(crate) fn not_initialized_refusal() -> CommandRefusal {
    CommandRefusal::new(Refusal::NotInitialized, "the cluster is not initialized")
}

/// Converts a result to its stored form. Starting with format 5, only the code is kept for an invalid item, because the
/// API rejects invalid items earlier.
pub(crate) fn to_stored_result(result: &CommandResult, format: u32) -> CommandResult {
    let mut stored = result.clone();
    if format < FORMAT_RELEASE_0_3 {
        expand_refusal_reasons(&mut stored, format);
    } else {
        stored.items.iter_mut().for_each(|item| item.detail.clear());
    }
    stored
}

/// Replaces numbered reasons with their messages.
pub(crate) fn expand_refusal_reasons(result: &mut CommandResult, format: u32) {
    let say = |refusal: Refusal, reason: Option<Reason>, detail: &mut String| {
        if let Some(reason) = reason {
            *detail = sentence(&reason, format).unwrap_or_default();
        }
        if refusal != Refusal::Unspecified && detail.is_empty() {
            refusal_code(refusal).clone_into(detail);
        }
    };
    say(result.refusal(), result.reason.take(), &mut result.detail);
    for item in &mut result.items {
        say(item.refusal(), item.reason.take(), &mut item.detail);
    }
}

/// Returns the message for a feature that needs a newer format.
#[must_use]
pub fn newer_format_needed_message(current_format: u32, min_format: u32) -> String {
    let mut result = CommandRefusal::needs_format(current_format, min_format).into_command_result();
    expand_refusal_reasons(&mut result, current_format);
    result.detail
}

/// Returns the stable code of a refusal, as used in audit leaves and error messages.
#[must_use]
pub fn refusal_code(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Unspecified => "accepted",
        Refusal::NotFound => "not_found",
        Refusal::AlreadyExists => "already_exists",
        Refusal::Invalid => "invalid",
        Refusal::Stale => "stale",
        Refusal::Banned => "banned",
        Refusal::TokenUnknown => "token_unknown",
        Refusal::TokenUsed => "token_used",
        Refusal::NotAuthorized => "not_authorized",
        Refusal::Authority => "authority",
        Refusal::SerialReused => "serial_reused",
        Refusal::Clock => "clock",
        Refusal::Conflict => "conflict",
        Refusal::Limit => "limit",
        Refusal::NotInitialized => "not_initialized",
        Refusal::NotAcknowledged => "not_acknowledged",
        Refusal::AgentNotAttested => "agent_not_attested",
        Refusal::AgentSerial => "agent_serial",
        Refusal::AuthorityState => "authority_state",
        Refusal::AuthorityNotTainted => "authority_not_tainted",
        Refusal::AuthorityInUse => "authority_in_use",
        Refusal::Held => "held",
        Refusal::ReplacementRuns => "replacement_runs",
        Refusal::NoReplacement => "no_replacement",
        Refusal::Format => "format",
        Refusal::KeyChange => "key_change",
        Refusal::NotGoverned => "not_governed",
        Refusal::OutOfRole => "out_of_role",
        Refusal::Suspended => "suspended",
        Refusal::LastAdmin => "last_admin",
        Refusal::Unwitnessed => "unwitnessed",
        Refusal::KeyUnknown => "key_unknown",
        Refusal::SignedOut => "signed_out",
        Refusal::ApprovalNeeded => "approval_needed",
        Refusal::SignInTooOld => "sign_in_too_old",
        Refusal::AuthenticatorNeeded => "authenticator_needed",
        Refusal::TokenSpent => "token_spent",
        Refusal::UnboundEntry => "unbound_entry",
        Refusal::EvidenceUsed => "evidence_used",
        Refusal::NotEnrolled => "not_enrolled",
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    #[test]
    fn sentences_of_format_4_are_those_of_release_0_2() {
        let frozen = super::FROZEN.iter().filter(|(number, ..)| *number < 200);
        let lines = frozen.map(|(number, code, sentence)| format!("{number} {code} {sentence}\n"));
        let digest = hex::encode(Sha256::digest(lines.collect::<String>()));
        let known = "7444f4256ddb81f4e6f6e9e8ef0542c95ca09cf56413f4e604ae3067a460fab4";
        assert_eq!(
            digest, known,
            "servers of 0.2 store these sentences too; to reword one, add the new wording after `=>`"
        );
    }
}
