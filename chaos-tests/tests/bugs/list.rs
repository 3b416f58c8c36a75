//! The deliberate bugs, and which properties of the simulation find them.

pub struct Bug {
    /// What `MINTMARK_BUG` chooses it by.
    pub name: &'static str,
    /// What is broken by it.
    pub meaning: &'static str,
    /// Which properties may find it.
    pub properties: &'static [&'static str],
    /// A seed that does.
    pub seed: u64,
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
const TAKEN_BACK: &str = "what is taken back is gone within a second";

#[rustfmt::skip]
/// All of them.
pub const BUGS: [Bug; 34] = [
    // The log, and what is made of it.
    bug("log-not-synced", "Log entries are acknowledged without a sync.",
        &[EQUAL_STATE, NO_PROCESS_ENDS, HEALS, LEADERS_HAVE_ALL], 1),
    bug("vote-not-kept", "A vote is given and not written down.",
        &["positions only rise", LEADERS_HAVE_ALL], 1),
    bug("snapshot-is-stale", "A snapshot says that it is of the last entry, and holds the state of an earlier one.",
        &[EQUAL_STATE, NO_PROCESS_ENDS, HEALS, LEADERS_HAVE_ALL, "the audit log is one"], 1),
    bug("snapshot-lacks-tokens", "A snapshot lacks the join tokens.",
        &[EQUAL_STATE], 1),
    bug("apply-reads-clock", "A leaf bears the time of the machine that applies it.",
        &[EQUAL_STATE, NO_PROCESS_ENDS], 1),
    bug("stale-read", "A linearizable read is answered from what this server has applied.",
        &[ONE_HISTORY], 1),
    bug("result-forgotten", "The result of a request is forgotten, and its repetition is another request.",
        &[ONE_HISTORY], 1),
    // Issuance.
    bug("signed-before-commit", "A workload's SVID is signed while its intent is still on the way to the log.",
        &["released SVIDs are in the log"], 1),
    bug("serial-reused", "A server uses one serial for all it issues, and the state does not compare serials.",
        &["serials are unique, and ended authorities sign nothing"], 1),
    bug("ban-ignored", "The state accepts what a banned agent asks for.",
        &["banned agents get nothing", AS_REGISTERED], 14),
    bug("deletion-ignored", "The state accepts what is asked for by an entry that was deleted.",
        &[DELETED], 5),
    bug("revision-ignored", "The state accepts what is asked for by a revision of an entry that is not the present one.",
        &[DELETED], 1),
    bug("token-not-consumed", "The key that consumes a join token is remembered neither with the token nor with the agent.",
        &["a token admits one key"], 3),
    // Only some seeds have secrets.
    bug("secret-without-leaf", "A workload is given a secret, and the log does not say so.",
        &["released secrets are in the log"], 8),
    // Authorities.
    bug("activated-unacknowledged", "An authority is activated once it is published, as if everybody had acknowledged it.",
        &["activation was acknowledged", HEALS], 4),
    bug("retired-at-once", "An authority that no longer signs leaves the bundle while SVIDs of it are valid.",
        &["bundles keep live authorities"], 6),
    bug("revoked-kept", "A revoked authority stays in the bundle.",
        &["what is revoked is gone within a second"], 8),
    bug("active-revoked", "The authority that signs is revoked before another took its place.",
        &["authorities go forward"], 49),
    bug("removed-key-kept", "The authorities that a removed server knew go on signing.",
        &[HEALS], 193),
    // Operators.
    bug("scope-by-letters", "A scope holds every path that begins with the same letters.",
        &[IN_ROLES], 3),
    bug("scope-ignored", "Whoever may read something sees everything.",
        &[IN_ROLES], 3),
    bug("suspension-ignored", "An operator is suspended in the log and nowhere else.",
        &[IN_ROLES, "suspended operators hear nothing", "who is suspended is out within a second"], 3),
    bug("own-request-approved", "Somebody approves what they asked for.",
        &["critical actions are approved"], 1),
    bug("approval-not-asked", "Critical actions are carried out without asking anybody.",
        &["critical actions are approved"], 1),
    bug("policy-decides-alone", "What the site's policy lets pass needs no other approval.",
        &["policies only forbid"], 1),
    bug("withholding-lifts-suspension", "A rule that keeps somebody out for an hour ends the suspension by a person.",
        &["automatic responses only withdraw"], 1),
    // Copies of the audit log.
    bug("leaf-not-copied", "A copy of the audit log goes on after a restart one leaf too far.",
        &["sinks miss nothing", "every sink catches up"], 1),
    // The agent.
    bug("selectors-ignored", "A workload is given what is registered for another user.",
        &[VALID], 1),
    bug("expired-served", "A workload is given an SVID that has expired.",
        &[VALID], 5),
    bug("denial-ignored", "The agent goes on serving when it is banned.",
        &[AS_REGISTERED, TAKEN_BACK], 1),
    bug("removal-ignored", "The agent goes on serving an entry that was deleted.",
        &[AS_REGISTERED, TAKEN_BACK], 1),
    bug("doubt-ignored", "An agent whose bundle verifies no server does not ask what to trust.",
        &[HEALS, "what a tainted authority signed is replaced"], 6),
    bug("older-update-taken", "The agent does not say what it has seen, and takes what is older.",
        &["agents never go back"], 118),
    bug("key-in-clear", "The agent's cache is written to disk unencrypted.",
        &["keys stay off disks"], 1),
];
