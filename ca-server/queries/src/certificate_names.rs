//! Checks new and requested names against the cluster's X.509 authorities, before they are proposed.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::svid::x509::names::{NameRules, describe_ip_address};
use mintmark_proto::convert::name_rules::name_rules;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{ActionRequest, AllowOnce, Obstacle};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Entry};
use mintmark_state::{State, decode_action};

/// Returns the rules for an SVID that is issued now.
#[must_use]
pub fn active_name_rules(state: &State) -> NameRules {
    name_rules(state.active_authority(AuthorityKind::X509))
}

/// Checks that the active authority and its successor can sign a new or changed entry. A change that adds nothing to
/// the certificate always passes, so that an affected entry can still be restricted.
///
/// # Errors
/// Describes the problem.
pub fn check_entry_names(state: &State, entry: &RegistrationEntry) -> Result<(), String> {
    let adds_nothing = |old: &RegistrationEntry| {
        (&old.spiffe_id, old.key_type) == (&entry.spiffe_id, entry.key_type)
            && (entry.subject.is_empty() || entry.subject == old.subject)
            && entry.dns_names.len() <= old.dns_names.len()
            && entry
                .dns_names
                .iter()
                .all(|name| old.dns_names.contains(name))
    };
    if entry.dns_names.is_empty() || state.entry(&entry.id).is_some_and(adds_nothing) {
        return Ok(());
    }
    check_signable(state, entry)
}

fn check_signable(state: &State, entry: &RegistrationEntry) -> Result<(), String> {
    let checked = name_rules(state.authorities(AuthorityKind::X509)).check_entry(entry);
    checked.map_err(|problem| format!("cannot get an X.509-SVID: {problem}"))
}

/// Describes why an entry's DNS names cannot be signed, or would not be matched by clients.
#[must_use]
pub fn describe_unusable_names(state: &State, entry: &RegistrationEntry) -> Option<String> {
    if entry.dns_names.is_empty() {
        return None;
    }
    check_signable(state, entry)
        .err()
        .or_else(|| describe_ip_address(&entry.dns_names))
}

/// Reports a pending request for names that the authorities can no longer sign.
#[must_use]
pub fn name_obstacle(state: &State, request: &ActionRequest) -> Option<Obstacle> {
    let of_entry = |wire: &Entry| {
        let entry = RegistrationEntry::try_from(wire).ok()?;
        let problem = check_entry_names(state, &entry).err()?;
        Some(format!("{} {problem}", entry.spiffe_id))
    };
    let action = decode_action(&request.action)?;
    let problem = match &action {
        Body::CreateEntries(body) => body.entries.iter().find_map(of_entry),
        Body::UpdateEntries(body) => body
            .updates
            .iter()
            .flat_map(|one| &one.entry)
            .find_map(of_entry),
        Body::AllowOnce(AllowOnce {
            action: Some(Allowed::Mint(mint)),
        }) => active_name_rules(state)
            .check(&mint.spiffe_id, &mint.dns_names, false)
            .err(),
        _ => None,
    };
    let id = &request.id;
    Some(Obstacle {
        problem: problem?,
        request_id: id.clone(),
        next_step: format!("withdraw it with `mintmark request deny {id}`, and correct the names"),
    })
}
