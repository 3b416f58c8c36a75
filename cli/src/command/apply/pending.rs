//! Recognizes changes for which the caller already has an open approval request.
//!
//! Requests are matched by content, so no state needs to be kept between runs. Only the caller's own requests are
//! considered, because another operator could otherwise stall a change by requesting it first.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::context::Context;
use mintmark_client::approvals::{fetch_obstacles, warn_about_obstacle};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_governance::grant::Grant;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::entry::entry_to_spire;
use mintmark_proto::mintmark::approval::v1::action_request::State;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_records::action::decode_action;

use super::plan::{Change, Kind, Status, Target, Values, fingerprint};
use super::{federations, grants, issuers, policy, secrets, settings};
use crate::command::entry::document::EntryDocument;
use crate::command::request::fetch_requests;

/// Returns the IDs of the caller's open requests, keyed by the fingerprint of each change they contain.
pub async fn open_requests(target: &Target<'_>) -> Result<BTreeMap<String, String>, Failure> {
    let mut ids = BTreeMap::new();
    // `entry apply` waits for its own requests.
    if target.is_local() || target.is_entries_only {
        return Ok(ids);
    }
    let now = target.context.now().unix_millis();
    for request in fetch_requests(false, target.context).await? {
        let is_open = request.state() == State::Open && now < request.expires_at_ms;
        if is_open && request.requester == target.caller.caller {
            let requested = decode_action(&request.action).and_then(requested_values);
            if let Some((kind, objects)) = requested {
                ids.extend(
                    objects
                        .iter()
                        .map(|one| (fingerprint(kind, one), request.id.clone())),
                );
            }
        }
    }
    Ok(ids)
}

pub fn mark(changes: &mut [Change], requests: &BTreeMap<String, String>) {
    let mut unplanned = requests.clone();
    for change in changes {
        if let Some(id) = requests.get(&change.fingerprint) {
            if change.status == Status::Planned {
                change.status = Status::Pending(id.clone());
            }
            unplanned.remove(&change.fingerprint);
        }
    }
    for id in BTreeSet::from_iter(unplanned.into_values()) {
        print_note(&format!(
            "warning: your open request {id} contains a change that is not in these files. If it is outdated, \
             withdraw it: `mintmark request deny {id}`"
        ));
    }
}

/// Prints a warning if an approval request for one of these changes cannot succeed.
pub async fn warn_about_obstacles(changes: &[Change], context: &Context) {
    let ids = changes.iter().filter_map(|one| match &one.status {
        Status::Pending(id) => Some(id),
        _ => None,
    });
    let ids: BTreeSet<_> = ids.collect();
    if !ids.is_empty() {
        let obstacles = fetch_obstacles("", context).await;
        obstacles
            .iter()
            .filter(|one| ids.contains(&one.request_id))
            .for_each(warn_about_obstacle);
    }
}

/// Returns the values that the objects would have after the command is applied.
fn requested_values(body: Body) -> Option<(Kind, Vec<Values>)> {
    let entry = |entry: &Entry| {
        let entry = RegistrationEntry::try_from(entry).ok()?;
        Some(EntryDocument::from_wire(&entry_to_spire(&entry, None)).values())
    };
    let (kind, values) = match body {
        Body::CreateEntries(body) => {
            return Some((
                Kind::Entries,
                body.entries.iter().filter_map(entry).collect(),
            ));
        }
        Body::UpdateEntries(body) => {
            let entries = body.updates.iter().filter_map(|one| one.entry.as_ref());
            return Some((Kind::Entries, entries.filter_map(entry).collect()));
        }
        Body::ChangeSettings(body) => (Kind::Settings, settings::values(&body.settings?)),
        Body::PutTokenIssuer(body) => (Kind::Issuers, issuers::values(&body.issuer?)),
        Body::PutGrant(body) => (
            Kind::Grants,
            grants::values(&Grant::try_from(&body.grant?).ok()?),
        ),
        Body::ChangePolicy(body) => (Kind::Policy, policy::values(&body.text)),
        Body::ChangeSecretAccess(body) if body.allow => {
            (Kind::Secrets, secrets::values(&body.name, &body.entry_id))
        }
        Body::PutFederation(body) => match &body.endpoint {
            Some(endpoint) => (
                Kind::Federations,
                federations::endpoint_values(&body.trust_domain, endpoint),
            ),
            None => {
                let domain: TrustDomain = body.trust_domain.parse().ok()?;
                let (bundle, _) = Bundle::from_document(&domain, &body.bundle).ok()?;
                (Kind::Federations, federations::bundle_values(&bundle))
            }
        },
        _ => return None,
    };
    Some((kind, vec![values]))
}
