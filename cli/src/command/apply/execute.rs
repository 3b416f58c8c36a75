//! Sends the changes of a plan, and records the outcome of each.
//!
//! A rejected or pending change blocks only the changes that depend on it, plus all deletions. Deletions are blocked
//! because the change may be the replacement for an object that is being deleted.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::approvals::{pending_request, send_with_approval};
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_proto::convert::entry::FULL_ENTRY_MASK;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::exchange::v1::RemoveIssuerRequest;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use mintmark_proto::mintmark::federation::v1::RemoveDomainRequest;
use mintmark_proto::mintmark::federation::v1::federation_client::FederationClient;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::governance::v1::{EndGrantRequest, PutGrantRequest};
use mintmark_proto::mintmark::secrets::v1::secrets_client::SecretsClient;
use mintmark_proto::mintmark::secrets::v1::{AllowEntryRequest, WithdrawEntryRequest};
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use mintmark_proto::spire::types::FederationRelationship;

use super::entries;
use super::plan::{Action, Change, Kind, Status, Target, Verb};
use crate::command::cluster::settings::warn_if_ignored;
use crate::command::entry::document::EntryDocument;
use crate::command::entry::requests;
use crate::command::entry::warnings::print_warnings;
use crate::command::federation::accept;
use crate::command::policy;

#[derive(Default)]
pub struct Progress {
    /// Objects whose planned creation or update was not applied.
    missing: BTreeSet<(Kind, String)>,
    is_incomplete: bool,
    is_unreachable: bool,
    /// The IDs of created entries, by SPIFFE ID.
    entry_ids: BTreeMap<String, String>,
    pub changed: Vec<EntryDocument>,
}

pub async fn execute(changes: &mut [Change], target: &Target<'_>) {
    let mut progress = Progress::default();
    let is_batch =
        |a: &Change, b: &Change| a.kind == Kind::Entries && (a.kind, a.verb) == (b.kind, b.verb);
    for batch in changes.chunk_by_mut(is_batch) {
        let mut ready = Vec::new();
        for change in batch.iter_mut().filter(|one| one.status == Status::Planned) {
            match progress.obstacle(change) {
                Some(reason) => change.status = Status::Skipped(reason),
                None => ready.push(change),
            }
        }
        match ready.as_mut_slice() {
            [] => {}
            [one] if one.kind != Kind::Entries => {
                let sent = Box::pin(send(one, &progress, target)).await;
                one.status = progress.status(sent);
            }
            all => Box::pin(progress.send_entries(all, target)).await,
        }
        for change in batch.iter().filter(|one| one.status != Status::Applied) {
            progress.record_missing(change);
        }
    }
    if !progress.is_unreachable {
        Box::pin(print_warnings(&progress.changed, target.context)).await;
    }
}

impl Progress {
    pub fn record_missing(&mut self, change: &Change) {
        if !change.is_deletion() {
            self.is_incomplete = true;
            self.missing.insert((change.kind, change.name.clone()));
        }
    }

    pub fn obstacle(&self, change: &Change) -> Option<String> {
        if self.is_unreachable {
            return Some("the cluster is unavailable".to_owned());
        }
        if change.is_deletion() && self.is_incomplete {
            return Some("deletions are deferred until all other changes are applied".to_owned());
        }
        let (kind, name) = change.needs.iter().find(|one| self.missing.contains(one))?;
        Some(format!("it depends on the {} {name}", kind.nouns().0))
    }

    pub fn status(&mut self, sent: Result<(), Failure>) -> Status {
        let Err(failure) = sent else {
            return Status::Applied;
        };
        if let Some(id) = pending_request(&failure) {
            return Status::Pending(id.to_owned());
        }
        self.is_unreachable |= matches!(failure.exit(), Exit::Unavailable | Exit::Timeout);
        print_note(&failure.to_string());
        Status::Failed(match failure.reason() {
            "" => failure.message().to_owned(),
            reason => reason.to_owned(),
        })
    }

    /// Sends a batch of entry changes. All changes in the batch have the same verb.
    async fn send_entries(&mut self, changes: &mut [&mut Change], target: &Target<'_>) {
        let (mut client, context) = (entries::client(target.channel.clone()), target.context);
        let (mut documents, mut updates, mut ids) = (Vec::new(), Vec::new(), Vec::new());
        for change in &*changes {
            match &change.action {
                Action::CreateEntry(entry) => documents.push((**entry).clone()),
                Action::UpdateEntry(entry, revision) => {
                    updates.push(entry.to_wire_at_revision(*revision))
                }
                _ => ids.push(change.id.clone()),
            }
        }
        if !ids.is_empty() {
            let (deleted, end) = requests::delete(&mut client, ids).await;
            let (deleted, rest) = (BTreeSet::from_iter(deleted), self.status(end));
            for change in changes {
                let is_deleted = deleted.contains(&change.id);
                change.status = if is_deleted {
                    Status::Applied
                } else {
                    rest.clone()
                };
            }
            return;
        }
        let (verb, sent) = match updates.into_iter().collect::<Result<Vec<_>, _>>() {
            Ok(updates) if updates.is_empty() => {
                let origin = Some(target.ownership.origin);
                (
                    "create",
                    requests::create(&mut client, &documents, origin, context).await,
                )
            }
            Ok(updates) => (
                "update",
                Ok(requests::update(&mut client, updates, FULL_ENTRY_MASK, context).await),
            ),
            Err(failure) => ("update", Err(failure)),
        };
        let (outcomes, end) = sent.unwrap_or_else(|failure| (Vec::new(), Err(failure)));
        let (mut outcomes, rest) = (outcomes.into_iter(), self.status(end));
        for change in changes {
            let (Some(outcome), Action::CreateEntry(entry) | Action::UpdateEntry(entry, _)) =
                (outcomes.next(), &change.action)
            else {
                change.status = rest.clone();
                continue;
            };
            let (requested, mut failure) = (std::slice::from_ref(&**entry), None);
            for done in
                requests::collect_results((vec![outcome], Ok(())), requested, verb, &mut failure)
            {
                change.id.clone_from(&done.id);
                if change.verb == Verb::Create {
                    self.entry_ids
                        .insert(done.spiffe_id.clone(), done.id.clone());
                }
                self.changed.push(done);
            }
            change.status = self.status(failure.map_or(Ok(()), Err));
        }
    }
}

/// Sends a change to an object other than an entry.
async fn send(
    change: &mut Change,
    progress: &Progress,
    target: &Target<'_>,
) -> Result<(), Failure> {
    let (channel, context) = (target.channel.clone(), target.context);
    let operation = &change.operation();
    match &change.action {
        Action::Settings(request) => {
            let mut client = ClusterClient::new(channel);
            let call = async |request| client.change_settings(request).await;
            let answer = send_with_approval(context, operation, (**request).clone(), call).await?;
            warn_if_ignored(request, &answer.after.unwrap_or_default());
        }
        Action::PutIssuer(request) => {
            let mut client = ExchangeClient::new(channel);
            let call = async |request| client.put_issuer(request).await;
            send_with_approval(context, operation, (**request).clone(), call).await?;
        }
        Action::CreateFederation(new) => federate(new, true, target).await?,
        Action::UpdateFederation(new) => federate(new, false, target).await?,
        Action::PutBundle(bundle) => {
            accept::put_bundle((**bundle).clone(), channel, context).await?
        }
        Action::PutGrant(grant) => {
            let mut client = GovernanceClient::new(channel);
            let request = PutGrantRequest {
                grant: Some((&**grant).into()),
            };
            let call = async |request| client.put_grant(request).await;
            send_with_approval(context, operation, request, call).await?;
            change.id = grant.id.to_string();
        }
        Action::Allow {
            secret,
            entry_id,
            spiffe_id,
        } => {
            let created = progress
                .entry_ids
                .get(spiffe_id)
                .filter(|_| entry_id.is_empty());
            let request = AllowEntryRequest {
                name: secret.clone(),
                entry_id: created.unwrap_or(entry_id).clone(),
            };
            let mut client = SecretsClient::new(channel);
            let call = async |request| client.allow_entry(request).await;
            send_with_approval(context, operation, request, call).await?;
        }
        Action::Policy(text) => drop(policy::put(text.clone(), context).await?),
        _ => Box::pin(delete(change, target)).await?,
    }
    Ok(())
}

async fn delete(change: &Change, target: &Target<'_>) -> Result<(), Failure> {
    let (channel, name) = (target.channel.clone(), change.name.clone());
    let operation = change.operation();
    match &change.action {
        Action::Withdraw { secret, entry_id } => {
            let request = WithdrawEntryRequest {
                name: secret.clone(),
                entry_id: entry_id.clone(),
            };
            send_request(
                &operation,
                SecretsClient::new(channel).withdraw_entry(request),
            )
            .await?;
        }
        Action::EndGrant(id) => {
            let request = EndGrantRequest { id: id.to_string() };
            send_request(
                &operation,
                GovernanceClient::new(channel).end_grant(request),
            )
            .await?;
        }
        Action::RemoveIssuer => {
            let request = RemoveIssuerRequest { name };
            send_request(
                &operation,
                ExchangeClient::new(channel).remove_issuer(request),
            )
            .await?;
        }
        Action::RemoveFederation => {
            let request = RemoveDomainRequest { trust_domain: name };
            send_request(
                &operation,
                FederationClient::new(channel).remove_domain(request),
            )
            .await?;
        }
        _ => return Err(invalid_response_error("the change is not a deletion")),
    }
    Ok(())
}

async fn federate(
    new: &FederationRelationship,
    is_new: bool,
    target: &Target<'_>,
) -> Result<(), Failure> {
    let mut client = TrustDomainClient::new(target.channel.clone());
    if is_new {
        let created = accept::create(&mut client, new.clone(), target.context).await?;
        let operation = format!("federate with {}", new.trust_domain);
        created.map_err(|status| Failure::from_status(&operation, &status))?;
    } else {
        let with_bundle = new.trust_domain_bundle.is_some();
        accept::update(&mut client, new.clone(), with_bundle, target.context).await?;
    }
    // An outage at the federation partner does not fail the run, because the configuration has already been applied.
    if let Ok(domain) = new.trust_domain.parse()
        && let Err(failure) = accept::refresh(&mut client, &domain).await
    {
        print_note(&format!(
            "warning: {}: {}",
            failure.message(),
            failure.reason()
        ));
    }
    Ok(())
}
