//! Imports SPIRE's federations and entries.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_cli_common::bundle::fetch_foreign_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::{federated_names, list_domains, warn_about_unknown_domains};
use mintmark_cli_common::planned_change::{put_bundle, put_federation};
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_identity::bundle::{Bundle, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::federation::EndpointUrl;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::{DurationText, longest_svid_ttl};
use mintmark_proto::code;
use mintmark_proto::convert::federation::endpoint_from_spire;
use mintmark_proto::mintmark::cluster::v1::CheckEntriesRequest;
use mintmark_proto::mintmark::cluster::v1::other_change::Change;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use mintmark_proto::spire::types;
use prost::Message as _;
use tonic::Status;
use tonic::transport::Channel;

use super::report::{ImportReport, shortened};
use super::skip_reasons::entry_skip_reason;
use super::source::SpireRecords;
use crate::command::entry::changes::{differences, find_existing};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::{advice, dry_run, lifetimes, requests};
use crate::command::federation::accept;

/// Adds SPIRE's records to this cluster.
pub struct Importer<'a> {
    pub channel: Channel,
    pub context: &'a Context,
    /// The context for requests that carry SPIRE's data.
    pub limited: Context,
    /// Name of the SPIRE server, or empty when importing from files.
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
                None => {
                    let mut made = check_relationship(wanted, own, report);
                    if made.is_ok() && self.dry_run {
                        let refusal = self.try_change(put_federation(wanted, true)).await?;
                        made = refusal.map_or(Ok(()), |status| Err(status.message().to_owned()));
                    } else if made.is_ok() {
                        let call = accept::create(&mut client, wanted.clone(), &self.limited);
                        made = call.await?.map_err(|status| status.message().to_owned());
                    }
                    match made {
                        Ok(()) => report.federations.push(domain.clone()),
                        Err(why) => report.record_skipped(format!("federation with {domain}"), why),
                    }
                }
            }
        }
        for bundle in records.bundles_without_endpoint(own) {
            let domain = &bundle.trust_domain;
            let served = served_part(bundle, report).map_err(|why| {
                let what = format!("SPIRE's bundle of {domain} is unusable");
                Failure::new(code::SPIRE_DATA_INVALID, what).with_reason(why)
            });
            if let Some(endpoint) = known.get(domain) {
                // If the servers fetch the bundle themselves, their copy is newer than SPIRE's.
                if endpoint.is_some() || self.has_same_keys(served.ok()).await? {
                    report.unchanged += 1;
                } else {
                    report.record_conflict(format!(
                        "bundle of {domain}: SPIRE has different keys; replace it with `mintmark federation \
                         create {domain} --bundle FILE`"
                    ))
                }
                continue;
            }
            served?;
            if !self.dry_run {
                let channel = self.channel.clone();
                accept::put_bundle(bundle.clone(), channel, &self.limited).await?;
            } else if let Some(status) = self.try_change(put_bundle(bundle)).await? {
                let operation = format!("set the bundle of {domain}");
                return Err(Failure::from_status(&operation, &status));
            }
            report.federations.push(domain.clone());
            report.notes.push(format!(
                "SPIRE has no endpoint for the bundle of {domain}: set one with `mintmark federation create`, or \
                 this bundle will become stale"
            ));
        }
        Ok(())
    }

    /// Returns the error status if a server would reject the change.
    pub(super) async fn try_change(
        &self,
        change: Option<Change>,
    ) -> Result<Option<Status>, Failure> {
        let refusals = dry_run::check_others(change, &self.limited).await?;
        Ok(refusals.into_iter().flatten().next())
    }

    /// Returns true if this cluster's bundle for the same trust domain contains the same X.509 and JWT authorities as
    /// `theirs`.
    async fn has_same_keys(&self, theirs: Option<Bundle>) -> Result<bool, Failure> {
        let Some(theirs) = theirs else {
            return Ok(false);
        };
        let ours = fetch_foreign_bundle(self.channel.clone(), &theirs.trust_domain).await?;
        let [ours, theirs] = [&ours, &theirs].map(|bundle| {
            let x509 = bundle.x509.iter().map(|one| one.certificate.as_slice());
            let jwt = bundle.jwt.iter().map(JwtAuthority::public_key_spki);
            BTreeSet::from_iter(x509.chain(jwt))
        });
        Ok(ours == theirs)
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
        let wanted = importable(entries, domain, now, report);
        let channel = self.channel.clone();
        let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let existing =
            requests::list(&mut client, Filter::default(), Consistency::Linearizable).await?;
        let found = find_existing(&Vec::from_iter(&wanted), &existing);
        let mut new = Vec::new();
        for (entry, old) in wanted.into_iter().zip(found) {
            let Some(old) = old else {
                new.push(entry);
                continue;
            };
            let fields = differences(old, &entry).into_iter();
            let fields = fields.map(|(name, here, there)| format!("{name}: {here} → {there}"));
            match &*fields.collect::<Vec<_>>().join(", ") {
                "" => report.unchanged += 1,
                fields => {
                    report.record_conflict(format!("{} {}: {fields}", entry.spiffe_id, old.id))
                }
            }
        }
        let new = new
            .into_iter()
            .filter(|one| !one.expires_at.has_passed(now));
        // Skip admin entries unless they are allowed, because the servers would reject them and the import would fail.
        let (new, admins): (Vec<_>, Vec<_>) = new.partition(|one| self.allow_roles || !one.admin);
        for entry in admins {
            let why =
                "it can administer the cluster: review it, and import again with --allow-roles";
            report.record_skipped(entry.spiffe_id, why);
        }
        if new.is_empty() {
            return Ok(());
        }
        if self.dry_run {
            let mut request = CheckEntriesRequest::default();
            for entry in &new {
                request.create.push(entry.to_wire()?.encode_to_vec());
            }
            let checked = dry_run::check(request, self.channel.clone(), &self.limited).await?;
            checked.print_warnings();
            let mut verdicts = checked.entries.into_iter();
            for entry in &new {
                let status = verdicts.next().and_then(|one| one.refusal);
                match status.map(|one| requests::refusal("create", &entry.spiffe_id, &one, None)) {
                    Some(refused) => requests::record_failure(failure, refused),
                    None => report.entries.push(entry.clone()),
                }
            }
        } else {
            let outcomes = requests::create(&mut client, &new, None, &self.limited).await?;
            report.entries = requests::collect_results(outcomes, &new, "create", failure);
        }
        record_refused(new, report);
        advice::print_advice(&report.entries);
        if let Some(mut known) = federated_names(self.channel.clone()).await {
            // A dry run has not created these.
            known.extend(report.federations.iter().cloned());
            let named = report.entries.iter().flat_map(|one| &one.federates_with);
            warn_about_unknown_domains(named, &known);
        }
        self.note_limited_entries(report).await;
        Ok(())
    }

    /// Warns about imported entries whose settings cannot be fully honored. The warnings are aggregated, since an
    /// import may contain thousands of entries.
    async fn note_limited_entries(&self, report: &mut ImportReport) {
        let mut note = |problem: &str, is_affected: &dyn Fn(&EntryDocument) -> bool| {
            let affected = report.entries.iter().filter(|entry| is_affected(entry));
            let ids = Vec::from_iter(affected.map(|entry| entry.spiffe_id.clone()));
            if !ids.is_empty() {
                let ids = shortened(&ids);
                report.notes.push(format!("warning: {problem}: {ids}"));
            }
        };
        let problem = "Mintmark's agents do not serve entries with `store_svid`";
        note(problem, &|entry| entry.store_svid);
        if let Some(policy) = lifetimes::fetch_ttl_policy(self.context).await {
            let longest = longest_svid_ttl(policy.ca);
            let problem = format!(
                "SVIDs are valid for at most {}, a sixth of `ttl.ca`, but these entries specify more",
                DurationText(longest)
            );
            note(&problem, &|entry| {
                u64::from(entry.x509_svid_ttl.max(entry.jwt_svid_ttl)) > longest.as_secs()
            });
        }
    }
}

/// Returns the entries that can be imported, and reports the others as skipped.
fn importable(
    entries: Vec<EntryDocument>,
    domain: &TrustDomain,
    now: Timestamp,
    report: &mut ImportReport,
) -> Vec<EntryDocument> {
    let mut wanted = Vec::new();
    let mut seen = BTreeSet::new();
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
        let selectors = BTreeSet::from_iter(entry.selector_texts());
        if !seen.insert((entry.spiffe_id.clone(), entry.parent_id.clone(), selectors)) {
            let why = "an earlier entry in the input has the same SPIFFE ID, parent and selectors";
            report.record_skipped(entry.spiffe_id, why);
            continue;
        }
        wanted.push(EntryDocument::from_wire(&wire));
    }
    wanted
}

/// Reports the entries that were submitted but not imported.
fn record_refused(requested: Vec<EntryDocument>, report: &mut ImportReport) {
    let key = |entry: &EntryDocument| {
        let selectors = BTreeSet::from_iter(entry.selector_texts());
        (entry.spiffe_id.clone(), entry.parent_id.clone(), selectors)
    };
    let imported: BTreeSet<_> = report.entries.iter().map(key).collect();
    for entry in requested {
        if !imported.contains(&key(&entry)) {
            report.record_skipped(entry.spiffe_id, "the request failed; see the error");
        }
    }
}

/// Validates a relationship using the same rules as the servers, so that a dry run reports the same errors as a real
/// run.
fn check_relationship(
    wanted: &types::FederationRelationship,
    own: &TrustDomain,
    report: &mut ImportReport,
) -> Result<(), String> {
    let domain = TrustDomain::from_id_or_name(&wanted.trust_domain);
    if domain.map_err(|error| error.to_string())? == *own {
        return Err("it is this cluster's own trust domain".to_owned());
    }
    endpoint_from_spire(wanted, None, None).map_err(|error| error.full_message())?;
    match &wanted.trust_domain_bundle {
        Some(bundle) => served_part(bundle, report).map(drop),
        None => Ok(()),
    }
}

/// Returns the subset of a federated bundle that would be delivered to workloads, and reports the excluded keys.
fn served_part(wire: &types::Bundle, report: &mut ImportReport) -> Result<Bundle, String> {
    let mut bundle = Bundle::try_from(wire).map_err(|error| error.full_message())?;
    for key in bundle.remove_unportable_keys() {
        report.record_skipped(format!("a key of {}", wire.trust_domain), key.to_string());
    }
    Ok(bundle)
}

/// Compares parsed URLs, because servers normalize them.
fn is_same_url(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|url| EndpointUrl::parse(url).ok());
    one.is_some() && one == other
}
