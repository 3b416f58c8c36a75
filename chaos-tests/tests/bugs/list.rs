//! The deliberate bugs, and the simulation properties or tests that detect them.

pub struct Bug {
    /// What `MINTMARK_BUG` chooses it by.
    pub name: &'static str,
    /// What is broken by it.
    pub meaning: &'static str,
    /// Which properties may find it.
    pub properties: &'static [&'static str],
    /// A seed that does.
    pub seed: u64,
    /// The simulator's options for a directed scenario, if random histories rarely reveal it.
    pub scenario: Option<&'static str>,
}

impl Bug {
    const fn with(mut self, scenario: &'static str) -> Self {
        self.scenario = Some(scenario);
        self
    }
}

const fn bug(
    name: &'static str,
    meaning: &'static str,
    properties: &'static [&'static str],
    seed: u64,
) -> Bug {
    Bug {
        name,
        meaning,
        properties,
        seed,
        scenario: None,
    }
}

/// The state is a function of the log.
const EQUAL_STATE: &str = "equal position, equal state";
/// The product saw it first, and stopped.
const NO_PROCESS_ENDS: &str = "no process ends by itself";
/// The product refuses to go on with what it has, for good.
const HEALS: &str = "everything heals";
/// What was acknowledged is lost.
const LEADERS_HAVE_ALL: &str = "leaders have what is applied";
/// Seen at both ends: what the state has, and what workloads hold.
const AS_REGISTERED: &str = "workloads hold what is registered for them";
const ONE_HISTORY: &str = "operators saw one history";
const DELETED: &str = "deleted entries get nothing";
const VALID: &str = "SVIDs are valid when they are given";
const IN_ROLES: &str = "operators stay in their roles";
const CACHES_VERIFY: &str = "cached key sets verify tokens";
const REACHES: &str = "a withdrawal reaches every consumer";
const RESUMES: &str = "consumers are served once their dependencies return";
const TAKEN_BACK: &str = "what is taken back is gone within a second";

#[rustfmt::skip]
/// All of them.
pub const BUGS: [Bug; 46] = [
    // The log, and what is made of it.
    bug("log-not-synced", "Log entries are acknowledged without a sync.",
        &[EQUAL_STATE, NO_PROCESS_ENDS, HEALS, LEADERS_HAVE_ALL], 1),
    bug("vote-not-kept", "A vote is given and not written down.",
        &["positions only rise", LEADERS_HAVE_ALL], 1),
    bug("snapshot-is-stale", "A snapshot says that it is of the last entry, and holds the state of an earlier one.",
        &[EQUAL_STATE, NO_PROCESS_ENDS, HEALS, LEADERS_HAVE_ALL, "the audit log is one"], 3),
    bug("snapshot-lacks-tokens", "A snapshot lacks the join tokens.",
        &[EQUAL_STATE], 1),
    bug("apply-reads-clock", "A leaf bears the time of the machine that applies it.",
        &[EQUAL_STATE, NO_PROCESS_ENDS], 1),
    bug("stale-read", "A linearizable read is answered from what this server has applied.",
        &[ONE_HISTORY, "authorities stand as operators were told"], 7),
    bug("result-forgotten", "The result of a request is forgotten, and its repetition is another request.",
        &[ONE_HISTORY], 1),
    // Issuance.
    bug("jwt-key-signs-early", "A new JWT key signs while key sets without it may be cached.",
        &[CACHES_VERIFY], 1).with("--features=one-server,verifier --steps=rotation"),
    bug("jwt-key-leaves-early", "A manual rotation taints a JWT key whose tokens are still valid.",
        &[CACHES_VERIFY], 1).with("--features=one-server,verifier --steps=rotation"),
    bug("signed-before-commit", "A workload's SVID is signed while its intent is still on the way to the log.",
        &["released SVIDs are in the log"], 1),
    bug("serial-reused", "A server uses one serial for all it issues, and the state does not compare serials.",
        &["serials are unique, and ended authorities sign nothing"], 1),
    bug("ban-ignored", "The state accepts what a banned agent asks for.",
        &["banned agents get nothing", AS_REGISTERED, REACHES], 19),
    bug("deletion-ignored", "The state accepts what is asked for by an entry that was deleted.",
        &[DELETED], 1).with("--script=racing-deletions"),
    bug("token-not-consumed", "The key that consumes a join token is remembered neither with the token nor with the agent.",
        &["a token admits one key", "doctor finds nothing after recovery"], 3),
    // Only some seeds have secrets.
    bug("secret-without-leaf", "A workload is given a secret, and the log does not say so.",
        &["released secrets are in the log"], 8),
    // Authorities.
    bug("activated-unacknowledged", "An authority is activated once it is published, as if everybody had acknowledged it.",
        &["activation was acknowledged", HEALS], 6),
    bug("retired-at-once", "An authority that no longer signs leaves the bundle while SVIDs of it are valid.",
        &["bundles keep live authorities"], 6),
    bug("revoked-kept", "A revoked authority stays in the bundle.",
        &["what is revoked is gone within a second", REACHES], 8),
    bug("active-revoked", "The authority that signs is revoked before another took its place.",
        &["authorities go forward"], 1).with("--script=early-revocation"),
    bug("removed-key-kept", "The authorities that a removed server knew go on signing.",
        &[HEALS], 193),
    bug("compromise-waits-for-all", "The replacement of stolen keys waits for a node that is offline.",
        &["stolen keys leave the fleet within five minutes"], 2).with("--compromise"),
    bug("replaced-key-forgotten", "After a restart, an agent trusts the replaced key in its configuration again.",
        &["a removed server stays powerless"], 2).with("--compromise"),
    bug("new-pin-keeps-bundle", "An agent with a new pin keeps the bundle that the old pin vouched for.",
        &["a removed server stays powerless"], 2).with("--compromise"),
    // Operators.
    bug("scope-by-letters", "A scope holds every path that begins with the same letters.",
        &[IN_ROLES], 25),
    bug("scope-ignored", "Whoever may read something sees everything.",
        &[IN_ROLES], 3),
    bug("suspension-ignored", "An operator is suspended in the log and nowhere else.",
        &[IN_ROLES, "suspended operators hear nothing", "who is suspended is out within a second"], 3),
    bug("own-request-approved", "Somebody approves what they asked for.",
        &["critical actions are approved"], 3),
    bug("approval-not-asked", "Critical actions are carried out without asking anybody.",
        &["critical actions are approved"], 3),
    bug("policy-decides-alone", "What the site's policy lets pass needs no other approval.",
        &["policies only forbid"], 3),
    bug("withholding-lifts-suspension", "A rule that keeps somebody out for an hour ends the suspension by a person.",
        &["automatic responses only withdraw"], 3),
    // Copies of the audit log.
    bug("leaf-not-copied", "A copy of the audit log goes on after a restart one leaf too far.",
        &["sinks miss nothing", "every sink catches up"], 1),
    bug("released-without-reading-back", "Events are released although their archived copy was never read back.",
        &["every event is on a quorum or in the archive"], 1).with("--script=failing-bucket"),
    // The agent.
    bug("selectors-ignored", "A workload is given what is registered for another user.",
        &[VALID], 1),
    bug("expired-served", "A workload is given an SVID that has expired.",
        &[VALID, RESUMES], 11),
    bug("denial-ignored", "The agent goes on serving when it is banned.",
        &[AS_REGISTERED, TAKEN_BACK, REACHES], 1),
    bug("removal-ignored", "The agent goes on serving an entry that was deleted.",
        &[AS_REGISTERED, TAKEN_BACK, REACHES], 1),
    bug("doubt-ignored", "An agent whose bundle verifies no server does not ask what to trust.",
        &[HEALS, "what a tainted authority signed is replaced", REACHES, RESUMES], 6),
    bug("older-update-taken", "The agent does not say what it has seen, and takes what is older.",
        &["agents never go back"], 1).with("--script=stale-server"),
    bug("key-in-clear", "The agent's cache is written to disk unencrypted.",
        &["keys stay off disks"], 2),
    bug("call-skips-reconnection", "A call fails although the agent is about to reconnect.",
        &["routine steps fail no call"], 1).with("--features=several-servers --steps=rolling-restart"),
    // The guarantees of service. Each of these restores the behaviour of release 0.4.
    bug("refusal-dropped-by-search", "An agent on a stale server ignores the healthy servers that refuse it as banned.",
        &[REACHES], 35),
    bug("envoy-keeps-partner", "SDS reports a deleted federation with an error, so Envoy keeps the bundle.",
        &[REACHES], 102),
    bug("unchecked-is-no-match", "The selectors of an attestor that does not respond count as absent.",
        &["only a withdrawal takes an identity away"], 1).with("--script=attestor-outage"),
    bug("backoff-outlasts-outage", "An agent keeps backing off after its server has regained the quorum.",
        &[RESUMES], 1).with("--script=quorum-returns"),
    bug("proxy-connection-kept", "A server without a quorum keeps the connections of Istio's proxies.",
        &["a server that cannot issue releases its proxies"], 10),
    bug("doctor-trusts-members", "`doctor` assumes that every reachable server issues.",
        &["doctor reports every outage"], 10),
];

/// A missing guard, which a test of the state detects faster than a simulation of the cluster.
pub struct GuardBug {
    /// The value of `MINTMARK_BUG` that enables it.
    pub name: &'static str,
    /// What it breaks.
    pub meaning: &'static str,
    /// A filter for the tests that must detect it, in `ca-server/state/tests/state` or this crate's unit tests.
    pub test: &'static str,
}

const fn guard_bug(name: &'static str, meaning: &'static str, test: &'static str) -> GuardBug {
    GuardBug {
        name,
        meaning,
        test,
    }
}

const ONE_ADMIN: &str =
    "escalation::one_admin_gets_no_role_mark_or_delegation_while_approvals_are_on";
const RESOURCE: &str = "escalation::a_resource_gets_only_identities_without_privileges";
const TENANT: &str = "escalation::a_tenant_gets_only_the_identities_and_secrets_of_its_scopes";
const DEVELOPER: &str = "escalation::a_developer_gets_only_the_identities_of_its_scopes";
const APPROVERS: &str =
    "escalation::review::an_approved_role_reaches_only_those_whom_the_request_showed";
const POLICY: &str =
    "escalation::review::nothing_is_obtained_without_being_in_the_input_of_the_policy";
const RESTORED_HISTORY: &str =
    "invariant::restores_grant_nothing::tests::no_restore_of_a_random_history_grants_anything";

#[rustfmt::skip]
pub const GUARD_BUGS: &[GuardBug] = &[
    // An update must fall between an intent's preparation and its commit, which few seeds achieve.
    guard_bug("revision-ignored", "The state accepts an intent that was prepared from an outdated revision of an entry.",
        "issuance::an_intent_made_from_an_outdated_entry_is_stale_and_leaves_nothing"),
    // Formats.
    guard_bug("request-hides-format", "A request can carry an action that the cluster's format does not allow.",
        "commands::a_request_needs_the_format_of_its_action"),
    // Privilege.
    guard_bug("key-role-by-id-only", "Rotating an API key needs approval only if a grant names the key by its ID.",
        ONE_ADMIN),
    guard_bug("new-key-unguarded", "Creating an API key needs no approval, even if a grant matches every key.",
        ONE_ADMIN),
    guard_bug("exchange-leads-nowhere", "The privilege model ignores that a workload SVID can attest a node.",
        ONE_ADMIN),
    guard_bug("exchanged-alias-ignored", "The privilege model ignores node aliases that every exchanged SVID matches.",
        "escalation::"),
    guard_bug("custom-prefix-ignored", "The privilege model ignores a server's custom SVID prefix.",
        "escalation::"),
    guard_bug("resource-is-admin", "A Kubernetes resource can create any entry.",
        RESOURCE),
    guard_bug("resource-keeps-role-id", "A Kubernetes resource can change an entry that has a role, if it keeps the SPIFFE ID.",
        RESOURCE),
    guard_bug("resource-ignores-secrets", "A Kubernetes resource can obtain an identity that leads to a secret.",
        RESOURCE),
    guard_bug("resource-federates", "A Kubernetes resource can add a federation without approval.",
        RESOURCE),
    guard_bug("delegation-to-any-entry", "A delegation is not bound to entries.",
        DEVELOPER),
    guard_bug("delegation-parents-unguarded", "An operator can obtain the parent of another user's delegate.",
        "privilege::only_its_own_delegation_lets_a_tenant_name_a_node_above_it"),
    guard_bug("delegation-follows-entry", "A delegation survives when its entry is changed or recreated.",
        TENANT),
    guard_bug("delegation-returns-with-role", "An old delegation works again when its user regains a role.",
        "delegations::a_delegation_does_not_return_with_its_entry_or_role"),
    // Approvals and policies.
    guard_bug("lost-approval-still-counts", "An approval counts after its approver is suspended.",
        "changes::approvals_are_counted_again_when_they_are_used"),
    guard_bug("approval-covers-only-the-identity", "An approval stays valid when others gain a path to the identity.",
        "changes::an_approval_covers_everyone_who_can_obtain_the_identity"),
    guard_bug("own-emergency-under-another-provider", "An admin can replace the identity provider and then confirm their own emergency.",
        "changes::the_provider_is_not_replaced_while_an_emergency_is_unconfirmed"),
    guard_bug("secret-allow-skips-the-policy", "The site policy is not evaluated for access to secrets.",
        "changes::the_policy_governs_access_to_secrets_from_format_7"),
    guard_bug("log-lacks-the-policy-input", "Audit events lack the changes that the site policy receives.",
        "changes::a_dry_run_gets_the_input_of_the_live_policy_for_every_governed_command"),
    guard_bug("entry-deleted-before-the-approval", "An approver can obtain the identity, and delete the entry again before approving.",
        "changes::an_approval_covers_everyone_who_can_obtain_the_identity"),
    guard_bug("alias-hidden-from-approvers", "A request omits node aliases that no attested node matches.",
        APPROVERS),
    guard_bug("eviction-lifts-a-ban-alone", "Evicting a banned agent is treated like any other eviction.",
        "escalation::the_security_role_gets_nothing_by_revoking_access"),
    guard_bug("assignment-passes-the-policy", "The policy's input omits what a cluster's assignment leads to.",
        POLICY),
    // Restores and join tokens.
    guard_bug("ban-lost-in-a-restore", "A restore drops the ban of an agent that the backup does not know.",
        RESTORED_HISTORY),
    guard_bug("moved-entry-returns", "A restore keeps the old version of an entry that was moved.",
        RESTORED_HISTORY),
    guard_bug("revoked-token-stays", "A revoked join token remains valid.",
        "join_token_revocation::a_revoked_token_admits_nobody_and_loses_only_its_own_alias"),
    // Joining without tokens, and connected clusters.
    guard_bug("document-is-replayed", "A VM's identity document is accepted any number of times.",
        "tokenless::replayable_evidence_counts_once_until_the_instance_is_readmitted"),
    guard_bug("any-tpm-joins", "A TPM joins without an enrolment.",
        "tokenless::a_tpm_joins_only_while_it_is_enrolled"),
    guard_bug("resource-ignores-assignment", "A cluster's resources create entries outside its assignment.",
        "kubernetes::resources_create_and_update_entries_only_within_the_assignment"),
    guard_bug("cluster-obtains-any-match", "A cluster's nodes obtain every identity whose entry they match.",
        "kubernetes::matching_selectors_give_a_node_nothing_outside_its_assignment"),
    // Federation and imports.
    guard_bug("foreign-authority-of-a-partner", "Another trust domain's authority can be added to the cluster's own bundle.",
        "foreign_authorities::an_authority_of_another_trust_domain_is_refused"),
    guard_bug("rotation-ignores-partners", "A new authority signs before federation partners have fetched it.",
        "partners::a_rotation_waits_three_refresh_periods_only_if_a_partner_polls"),
    guard_bug("resource-brings-back-its-first-bundle", "Changing a resource's endpoint restores the partner's first bundle.",
        "federation::a_resource_changes_its_endpoint_without_bringing_back_its_first_bundle"),
    guard_bug("unnumbered-bundle-drops-the-sequence", "A bundle without a sequence number replaces a numbered one.",
        "federation::fed_06_07_08_54_the_newest_bundle_is_kept"),
];
