//! Executes a plan step by step, and records the outcome of each change.
//!
//! A rejected or pending change blocks only the changes that depend on it. A dry run takes each outcome from a server's
//! verdict instead of sending the request, and accepted changes stay `Planned`.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::approvals::{pending_request, send_with_approval};
use mintmark_client::connect::{send_request, with_deadline};
use mintmark_client::failure::{Exit, Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_proto::code;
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
use mintmark_proto::spire::types::{self, FederationRelationship};
use prost::Message as _;

use super::plan::{Action, Change, Kind, Status, Target};
use super::{entries, verdicts};
use crate::command::cluster::post_quantum::check_requirement_stored;
use crate::command::cluster::settings::warn_if_ignored;
use crate::command::entry::changes::differences;
use crate::command::entry::document::EntryDocument;
use crate::command::entry::dry_run::{Approval, DryRun};
use crate::command::entry::requests;
use crate::command::federation::accept;
use crate::command::policy;

/// Number of consecutive timeouts after which the cluster, rather than one object, is considered unavailable.
const OUTAGES_MAX: usize = 3;
/// Entries share approval requests beyond this number, because an operator can have only 20 open.
const REQUESTS_MAX: usize = 8;
/// Maximum size of the entries in one request. Servers add IDs, and accept 32 KiB.
const REQUEST_BYTES_MAX: usize = 12 * 1024;
/// Maximum number of entries that a real run checks within one deadline.
const CHECKED_MAX: usize = 2_000;

#[derive(Default)]
pub struct Progress {
    dry_run: bool,
    /// The response behind the verdicts of a dry run, while they are current.
    pub forecast: Option<DryRun>,
    /// The keys of the changes that were not applied.
    missing: BTreeSet<(Kind, String)>,
    /// The number of consecutive requests that found the cluster unavailable.
    pub outages: usize,
    /// The IDs of stored entries, by key.
    entry_ids: BTreeMap<String, String>,
    /// The entries that this run updates or deletes.
    edited_ids: BTreeSet<String>,
    /// Whether to skip the entries for which the command might have to wait.
    defers: bool,
}

/// Returns true if two changes of a step can be sent in one request.
fn is_batch(a: &Change, b: &Change) -> bool {
    match (&a.action, &b.action) {
        (Action::CreateEntry(_, a), Action::CreateEntry(_, b)) => a == b,
        _ => a.kind == Kind::Entries,
    }
}

/// Executes sorted changes. Only a dry run can fail as a whole.
pub async fn execute(
    changes: &mut [Change],
    dry_run: bool,
    target: &Target<'_>,
) -> Result<Progress, Failure> {
    // A command that waits for approvals does so in a second pass, after everything else.
    let mut progress = Progress {
        dry_run,
        defers: !dry_run && !target.context.args.approval.no_wait,
        ..Progress::default()
    };
    let edited = changes
        .iter()
        .filter(|one| matches!(one.action, Action::UpdateEntry(..) | Action::DeleteEntry(_)));
    progress.edited_ids.extend(edited.map(|one| one.id.clone()));
    let steps = BTreeSet::from_iter(changes.iter().map(|one| (one.step, one.is_deletion())));
    loop {
        progress.missing.clear();
        let mut is_deleting = false;
        for &(step, deletes) in &steps {
            // Revocations are attempted even if the cluster cannot accept other changes.
            if deletes && !is_deleting {
                progress.outages = 0;
            }
            is_deleting = deletes;
            Box::pin(progress.run_step(step, changes, target)).await?;
        }
        if !std::mem::take(&mut progress.defers) {
            return Ok(progress);
        }
    }
}

impl Progress {
    async fn run_step(
        &mut self,
        step: usize,
        changes: &mut [Change],
        target: &Target<'_>,
    ) -> Result<(), Failure> {
        for change in changes.iter_mut().filter(|one| one.step == step) {
            self.admit(change);
        }
        let mut ready = Vec::from_iter(changes.iter_mut());
        ready.retain(|one| one.status == Status::Planned);
        // A server keeps no copy of its state between requests, so a dry run checks all steps at once.
        if self.dry_run && self.forecast.is_none() {
            self.forecast = Some(verdicts::fetch(&mut ready, target).await?);
        }
        ready.retain(|one| one.step == step);
        // A real run needs verdicts only to divide a batch. Without them, the server still judges the request.
        let puts_entry = |one: &&mut Change| one.kind == Kind::Entries && !one.is_deletion();
        if !self.dry_run && !target.is_local() && ready.iter().any(puts_entry) {
            for part in ready.chunks_mut(CHECKED_MAX) {
                let fetched = with_deadline(verdicts::fetch(part, target));
                if !matches!(fetched.await, Some(Ok(_))) {
                    break;
                }
            }
        }
        for mut group in self.split(ready, target) {
            for batch in group.chunk_by_mut(|a, b| is_batch(a, b)) {
                self.submit(batch, target).await;
            }
        }
        for change in changes.iter().filter(|one| one.step == step) {
            let would_apply = self.dry_run && change.status == Status::Planned;
            if change.status != Status::Applied && !would_apply {
                self.missing.insert((change.kind, change.key.clone()));
            }
        }
        Ok(())
    }

    /// Marks the change as skipped if it cannot be sent.
    fn admit(&mut self, change: &mut Change) {
        if !matches!(change.status, Status::Planned | Status::Skipped(_)) {
            return;
        }
        change.status = match change.needs.iter().find(|one| self.missing.contains(one)) {
            _ if self.outages >= OUTAGES_MAX => {
                Status::Skipped("the cluster is unavailable".to_owned())
            }
            Some((kind, key)) => {
                Status::Skipped(format!("it depends on the {} {key}", kind.nouns().0))
            }
            None => Status::Planned,
        };
        // The verdicts on later changes assumed that this one would be sent.
        self.forecast.take_if(|_| change.status != Status::Planned);
    }

    /// Records the result of a request for all of its changes that have no outcome yet.
    fn conclude(&mut self, changes: &mut [&mut Change], sent: Result<(), Failure>) {
        self.outages = match sent.as_ref().map_err(Failure::exit) {
            Err(Exit::Unavailable | Exit::Timeout) => self.outages + 1,
            _ => 0,
        };
        let mut open = changes
            .iter_mut()
            .filter(|one| one.status == Status::Planned);
        let Some(first) = open.next() else {
            return;
        };
        match sent {
            Ok(()) => first.status = Status::Applied,
            Err(failure) => match pending_request(&failure) {
                Some(id) => first.status = Status::Pending(id.to_owned()),
                None => first.fail(failure),
            },
        }
        open.for_each(|one| one.status = first.status.clone());
    }

    async fn submit(&mut self, batch: &mut [&mut Change], target: &Target<'_>) {
        // An outage may have begun since the start of the step.
        batch.iter_mut().for_each(|one| self.admit(one));
        let sent = match batch
            .first_mut()
            .filter(|one| one.status == Status::Planned)
        {
            None => return,
            Some(_) if self.dry_run => {
                return batch.iter_mut().for_each(|one| verdicts::predict(one));
            }
            Some(one) if one.kind != Kind::Entries => Box::pin(send(one, self, target)).await,
            Some(one) if one.is_deletion() => delete_entries(batch, target).await,
            Some(_) => Box::pin(self.put_entries(batch, target)).await,
        };
        self.conclude(batch, sent);
    }

    /// Separates the changes that would hold back a batch, which roles, the policy and approvals judge as a whole.
    /// Refused changes are sent too, so that the denial is audited.
    fn split<'a>(
        &self,
        changes: Vec<&'a mut Change>,
        target: &Target<'_>,
    ) -> Vec<Vec<&'a mut Change>> {
        let critical = changes.iter().filter(|one| {
            one.verdict.approval == Approval::Needed && one.verdict.refusal.is_none()
        });
        let share = if target.context.args.approval.no_wait {
            critical.count().div_ceil(REQUESTS_MAX)
        } else {
            // A command that waits could open only one request at a time.
            usize::MAX
        };
        let (mut ordinary, mut shared, mut bytes, mut groups) =
            (Vec::new(), Vec::new(), 0, Vec::new());
        for change in changes {
            match (change.verdict.approval, change.verdict.refusal.is_some()) {
                (Approval::NotNeeded, false) => ordinary.push(change),
                (Approval::Needed | Approval::Unknown, _) if self.defers => {}
                (Approval::Unknown, _) | (_, true) => groups.push(vec![change]),
                (Approval::Needed, false) => {
                    let wire = change.entry().and_then(|entry| entry.to_wire().ok());
                    let size = wire.unwrap_or_default().encoded_len();
                    if shared.len() >= share || bytes + size > REQUEST_BYTES_MAX {
                        groups.push(std::mem::take(&mut shared));
                        bytes = 0;
                    }
                    bytes += size;
                    shared.push(change);
                }
            }
        }
        groups.insert(0, ordinary);
        groups.push(shared);
        groups
    }

    async fn put_entries(
        &mut self,
        changes: &mut [&mut Change],
        target: &Target<'_>,
    ) -> Result<(), Failure> {
        let (mut client, context) = (entries::client(target.channel.clone()), target.context);
        let (mut created, mut updated, mut origin) = (Vec::new(), Vec::new(), None);
        for change in &*changes {
            match &change.action {
                Action::CreateEntry(entry, prefix) => {
                    created.push((**entry).clone());
                    origin = Some(*prefix);
                }
                Action::UpdateEntry(entry, revision) => {
                    updated.push(entry.to_wire_at_revision(*revision)?)
                }
                _ => {}
            }
        }
        let (outcomes, end) = match origin {
            Some(_) => requests::create(&mut client, &created, origin, context).await?,
            None => requests::update(&mut client, updated, FULL_ENTRY_MASK, context).await,
        };
        if end.is_ok() && outcomes.len() != changes.len() {
            return Err(invalid_response_error(
                "the server did not return every entry",
            ));
        }
        for (change, (status, stored)) in changes.iter_mut().zip(outcomes) {
            match self.accept(change, status, stored) {
                Ok(()) => change.status = Status::Applied,
                Err(failure) => change.fail(failure),
            }
        }
        end
    }

    /// Checks the result for one entry, and replaces the requested entry with the stored one.
    fn accept(
        &mut self,
        change: &mut Change,
        mut status: Option<types::Status>,
        stored: Option<types::Entry>,
    ) -> Result<(), Failure> {
        let (verb, entry) = match &mut change.action {
            Action::CreateEntry(entry, origin) => {
                // A simultaneous run of the same files may have created it.
                let is_same = |one: EntryDocument| {
                    (one.id == entry.id || one.id.starts_with(&origin.entry_id_prefix()))
                        && (one.owner.is_empty() || one.owner == entry.owner)
                        && !self.edited_ids.contains(&one.id)
                        && differences(&one, entry).is_empty()
                };
                if stored
                    .as_ref()
                    .map(EntryDocument::from_wire)
                    .is_some_and(is_same)
                {
                    status = None;
                }
                ("create", entry)
            }
            Action::UpdateEntry(entry, _) => ("update", entry),
            _ => return Ok(()),
        };
        let (outcomes, mut failure) = ((vec![(status, stored)], Ok(())), None);
        let stored =
            requests::collect_results(outcomes, std::slice::from_ref(&**entry), verb, &mut failure)
                .pop();
        failure.map_or(Ok(()), Err)?;
        let stored =
            stored.ok_or_else(|| invalid_response_error("the server returned no entry"))?;
        if stored.owner != entry.owner && change.fields.iter().any(|field| field.0 == "owner") {
            let what = format!("the entry for {} keeps its owner", entry.spiffe_id);
            return Err(Failure::new(code::OWNER_DIFFERS, what)
                .with_reason("the cluster cannot move entries until its upgrade to 0.5 is finished")
                .with_next_step("finish the upgrade, then apply the files again"));
        }
        change.id.clone_from(&stored.id);
        self.entry_ids.insert(change.key.clone(), stored.id.clone());
        **entry = stored;
        Ok(())
    }
}

async fn delete_entries(changes: &mut [&mut Change], target: &Target<'_>) -> Result<(), Failure> {
    let ids = changes.iter().map(|one| one.id.clone()).collect();
    let (deleted, end) = requests::delete(&mut entries::client(target.channel.clone()), ids).await;
    let deleted = BTreeSet::from_iter(deleted);
    for change in changes.iter_mut().filter(|one| deleted.contains(&one.id)) {
        change.status = Status::Applied;
    }
    end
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
            let after = answer.after.unwrap_or_default();
            warn_if_ignored(request, &after);
            check_requirement_stored(request, &after)?;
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
            secret, entry_id, ..
        } => {
            let created = change
                .needs
                .first()
                .and_then(|(_, key)| progress.entry_ids.get(key));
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
