//! Imports SPIRE's federations and entries.

use std::collections::BTreeMap;
use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::list_domains;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_identity::federation::EndpointUrl;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::header::EntryOrigin;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use tonic::transport::Channel;

use super::report::ImportReport;
use super::skip_reasons::entry_skip_reason;
use super::source::SpireRecords;
use crate::command::entry::changes::{DesiredEntry, EntryChanges};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::{advice, requests};
use crate::command::federation::accept;

/// Adds SPIRE's records to this cluster.
pub struct Importer<'a> {
    pub channel: Channel,
    pub context: &'a Context,
    /// The context for requests that carry SPIRE's data.
    pub limited: Context,
    /// Names the SPIRE server; empty for files.
    pub source: String,
    pub allow_roles: bool,
    pub dry_run: bool,
}

impl Importer<'_> {
    /// Imports SPIRE's federation relationships.
    pub async fn federations(
        &self,
        own: &TrustDomain,
        records: &SpireRecords,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let known = list_domains(self.channel.clone(), Consistency::Linearizable).await?;
        let known: BTreeMap<_, _> = known
            .into_iter()
            .map(|domain| (domain.trust_domain, domain.endpoint.map(|one| one.url)))
            .collect();
        let mut client = TrustDomainClient::new(self.channel.clone());
        for wanted in &records.relationships {
            let domain = &wanted.trust_domain;
            match known.get(domain) {
                Some(Some(url)) if is_same_url(url, &wanted.bundle_endpoint_url) => {
                    report.unchanged += 1;
                }
                Some(_) => report.record_conflict(format!(
                    "federation with {domain}: SPIRE fetches the bundle from {}",
                    wanted.bundle_endpoint_url
                )),
                None if self.dry_run => report.federations.push(domain.clone()),
                None => {
                    let made = accept::create(&mut client, wanted.clone(), &self.limited).await?;
                    match made {
                        Ok(()) => report.federations.push(domain.clone()),
                        Err(status) => {
                            report.record_skipped(
                                format!("federation with {domain}"),
                                status.message(),
                            );
                        }
                    }
                }
            }
        }
        for bundle in records.bundles_without_endpoint(own) {
            let domain = &bundle.trust_domain;
            if known.contains_key(domain) {
                report.unchanged += 1;
                continue;
            }
            if !self.dry_run {
                let channel = self.channel.clone();
                accept::put_bundle(bundle.clone(), channel, &self.limited).await?;
            }
            report.federations.push(domain.clone());
            report.notes.push(format!(
                "SPIRE has no endpoint for the bundle of {domain}: name the endpoint with `mintmark federation accept`, \
                 or this bundle becomes stale"
            ));
        }
        Ok(())
    }

    /// Imports SPIRE's registration entries.
    pub async fn entries(
        &self,
        domain: &TrustDomain,
        entries: Vec<EntryDocument>,
        report: &mut ImportReport,
        failure: &mut Option<Failure>,
    ) -> Result<(), Failure> {
        let now = self.context.now();
        let origin = EntryOrigin::from_path(Path::new("spire"));
        let mut wanted = Vec::new();
        for entry in entries {
            if let Some(why) = entry_skip_reason(&entry, domain, now) {
                report.record_skipped(entry.spiffe_id, why);
                continue;
            }
            let wire = match entry.to_wire() {
                Ok(wire) => wire,
                Err(failure) => {
                    report.record_skipped(
                        entry.spiffe_id,
                        format!("{}: {}", failure.message(), failure.reason()),
                    );
                    continue;
                }
            };
            wanted.push(DesiredEntry {
                source_file: "SPIRE".to_owned(),
                origin,
                revision: 0,
                entry: EntryDocument::from_wire(&wire),
            });
        }
        let channel = self.channel.clone();
        let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let existing =
            requests::list(&mut client, Filter::default(), Consistency::Linearizable).await?;
        let changes = EntryChanges::between(wanted, existing, None, now);
        report.unchanged += changes.unchanged;
        for update in &changes.update {
            let fields = update.fields.iter();
            let fields = fields.map(|(name, here, there)| format!("{name}: {here} → {there}"));
            let fields = fields.collect::<Vec<_>>().join(", ");
            report.record_conflict(format!(
                "{} {}: {fields}",
                update.entry.spiffe_id, update.entry.id
            ));
        }
        let new = changes.create.into_iter().map(|one| one.entry);
        // The servers refuse these too, but a dry run does not ask them.
        let (new, admins): (Vec<_>, Vec<_>) = new.partition(|one| self.allow_roles || !one.admin);
        for entry in admins {
            let why =
                "it can administer the cluster: review it, and import again with --allow-roles";
            report.record_skipped(entry.spiffe_id, why);
        }
        if self.dry_run {
            advice::print_advice(&new);
            report.entries = new;
            return Ok(());
        }
        if !new.is_empty() {
            let outcomes = requests::create(&mut client, &new, None, &self.limited).await?;
            report.entries = requests::collect_results(outcomes, &new, "create", failure);
            advice::print_advice(&report.entries);
        }
        Ok(())
    }
}

/// Compares parsed URLs, because servers normalize them.
fn is_same_url(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|url| EndpointUrl::parse(url).ok());
    one.is_some() && one == other
}
