//! `mintmark import`: imports registrations from another system.
//!
//! Existing records are never modified, so the command is idempotent. Every skipped record is reported with a reason.
//! `source` reads from SPIRE, and `skip_reasons` decides what can be imported.

mod report;
mod skip_reasons;
mod source;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use ca_server::api::entry::origin::EntryOrigin;
use clap::{Args, Subcommand, ValueEnum};
use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::federation::EndpointUrl;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::spire::bundle as bundles;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use mintmark_proto::spire::types;
use tonic::Code;
use tonic::transport::Channel;

use self::report::ImportReport;
use self::skip_reasons::entry_skip_reason;
use self::source::SpireRecords;
use super::bundle::fetch_bundle;
use super::entry::changes::{DesiredEntry, EntryChanges};
use super::entry::document::EntryDocument;
use super::entry::{advice, requests};
use super::federation::{accept, list_domains};
use crate::approvals::send_with_approval;
use crate::connect::{RESPONSE_BYTES_MAX, socket_channel};
use crate::consistency::Consistency;
use crate::context::Context;
use crate::failure::Failure;

/// Default admin socket of a SPIRE server.
const SPIRE_SOCKET: &str = "/tmp/spire-server/private/api.sock";

/// Subcommands of `mintmark import`.
#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Import entries, authorities and federations from a SPIRE server in the same trust domain.
    #[command(after_help = "\
The command only adds what is missing here. It says what differs, and what it cannot take. Nothing changes on the SPIRE
server, except with --both-ways.

Examples, on the machine of the SPIRE server:
  mintmark import spire --dry-run
  mintmark import spire --both-ways
  mintmark import spire --only authorities --both-ways     repeat this every hour while both systems run

With files that SPIRE's command line has written:
  spire-server entry show -output json > entries.json
  spire-server bundle show -output json > bundle.json
  spire-server bundle list -output json > others.json
  spire-server federation list -output json > federations.json
  mintmark import spire entries.json bundle.json others.json federations.json")]
    Spire(SpireArgs),
}

/// A kind of record to import.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RecordKind {
    /// The authorities that sign SPIRE's SVIDs.
    Authorities,
    /// Federated trust domains and their bundles.
    Federations,
    /// Registration entries.
    Entries,
}

#[derive(Debug, Args)]
pub struct SpireArgs {
    /// Files of JSON output from SPIRE's commands, or - for standard input (default: query the SPIRE server).
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Admin socket of the SPIRE server.
    #[arg(long, value_name = "PATH", default_value = SPIRE_SOCKET, conflicts_with = "files")]
    spire_socket: PathBuf,
    /// Import only this kind of record. Can be repeated.
    #[arg(long, value_enum, value_name = "KIND")]
    only: Vec<RecordKind>,
    /// Also add this cluster's authorities to SPIRE's bundle, so that workloads on both sides trust each other.
    #[arg(long, conflicts_with = "files")]
    both_ways: bool,
    /// Show the changes without applying them.
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(command: ImportCommand, context: &Context) -> Result<(), Failure> {
    let ImportCommand::Spire(args) = command;
    let channel = context.args.connect_server(&context.host).await?;
    let own = fetch_bundle(channel.clone()).await?;
    let records = match args.files.is_empty() {
        true => source::fetch_from_spire_server(&args.spire_socket, context).await?,
        false => source::read_files(&args.files, &own.trust_domain, context)?,
    };
    records.check_trust_domain(&own.trust_domain)?;
    let importer = Importer {
        channel,
        context,
        dry_run: args.dry_run,
    };
    let takes = |kind| args.only.is_empty() || args.only.contains(&kind);
    let mut report = ImportReport {
        dry_run: args.dry_run,
        ..ImportReport::default()
    };
    if takes(RecordKind::Authorities) {
        importer.authorities(&own, &records, &mut report).await?;
        if args.both_ways {
            let spire = socket_channel(&context.host, &args.spire_socket);
            importer
                .give_authorities(&own, &records, spire, &mut report)
                .await?;
        }
    }
    if takes(RecordKind::Federations) {
        importer
            .federations(&own.trust_domain, &records, &mut report)
            .await?;
    }
    let mut failure = None;
    if takes(RecordKind::Entries) {
        let domain = &own.trust_domain;
        importer
            .entries(domain, records.entries, &mut report, &mut failure)
            .await?;
    }
    report.print(context)?;
    failure.map_or(Ok(()), Err)
}

/// Adds SPIRE's records to this cluster.
struct Importer<'a> {
    channel: Channel,
    context: &'a Context,
    dry_run: bool,
}

impl Importer<'_> {
    /// Imports SPIRE's authorities, so that local workloads trust SVIDs issued by SPIRE.
    async fn authorities(
        &self,
        own: &Bundle,
        records: &SpireRecords,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let Some(theirs) = records.bundle_of(&own.trust_domain) else {
            return Ok(());
        };
        let known = bundle_to_spire(own, None);
        let missing = MissingAuthorities::between(theirs, &known);
        for id in &missing.tainted {
            let why = "SPIRE is withdrawing it, so nothing new is signed by it";
            report.record_skipped(format!("authority {id}"), why);
        }
        for key in &theirs.wit_authorities {
            let why = "Mintmark has no WIT-SVIDs";
            report.record_skipped(format!("authority {}", key.key_id), why);
        }
        report.unchanged += missing.known;
        if missing.is_empty() {
            return Ok(());
        }
        let mut added = missing.names();
        if !self.dry_run {
            let operation = "add SPIRE's authorities to the trust bundle";
            let now = append(self.channel.clone(), &missing, operation, self.context).await?;
            // The servers omit authorities that were revoked in this cluster.
            let still = MissingAuthorities::between(theirs, &now).names();
            for name in &still {
                let why = "somebody has revoked it in this cluster";
                report.record_skipped(format!("authority {name}"), why);
            }
            added.retain(|name| !still.contains(name));
        }
        report.authorities = added;
        Ok(())
    }

    /// Adds this cluster's authorities to SPIRE, so that its workloads trust SVIDs issued here.
    async fn give_authorities(
        &self,
        own: &Bundle,
        records: &SpireRecords,
        spire: Channel,
        report: &mut ImportReport,
    ) -> Result<(), Failure> {
        let Some(theirs) = records.bundle_of(&own.trust_domain) else {
            return Ok(());
        };
        let missing = MissingAuthorities::between(&bundle_to_spire(own, None), theirs);
        if !missing.is_empty() && !self.dry_run {
            let operation = "add this cluster's authorities to SPIRE's bundle";
            append(spire, &missing, operation, self.context).await?;
        }
        report.authorities_added_to_spire = missing.names();
        Ok(())
    }

    /// Imports SPIRE's federation relationships.
    async fn federations(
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
                    let made = accept::create(&mut client, wanted.clone(), self.context).await?;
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
                accept::put_bundle(bundle.clone(), channel, self.context).await?;
            }
            report.federations.push(domain.clone());
            report.notes.push(format!(
                "SPIRE does not say where it fetches the bundle of {domain}: name the endpoint with `mintmark federation accept`, \
                 or this bundle grows old"
            ));
        }
        Ok(())
    }

    /// Imports SPIRE's registration entries.
    async fn entries(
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
        let new: Vec<_> = changes.create.into_iter().map(|one| one.entry).collect();
        if self.dry_run {
            advice::print_advice(&new);
            report.entries = new;
            return Ok(());
        }
        if !new.is_empty() {
            let wire = new.iter().map(EntryDocument::to_wire);
            let wire = wire.collect::<Result<_, _>>()?;
            let outcomes = requests::create(&mut client, wire, None, self.context).await;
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

/// Authorities that are in one bundle but not in another.
#[derive(Default)]
struct MissingAuthorities {
    x509: Vec<types::X509Certificate>,
    jwt: Vec<types::JwtKey>,
    /// Tainted authorities, which are skipped.
    tainted: Vec<String>,
    /// Number of authorities in both bundles.
    known: usize,
}

impl MissingAuthorities {
    fn between(from: &types::Bundle, to: &types::Bundle) -> Self {
        let mut missing = Self::default();
        for one in &from.x509_authorities {
            if to
                .x509_authorities
                .iter()
                .any(|known| known.asn1 == one.asn1)
            {
                missing.known += 1;
            } else if one.tainted {
                missing.tainted.push(certificate_name(one));
            } else {
                missing.x509.push(one.clone());
            }
        }
        for one in &from.jwt_authorities {
            if to
                .jwt_authorities
                .iter()
                .any(|known| known.key_id == one.key_id)
            {
                missing.known += 1;
            } else if one.tainted {
                missing.tainted.push(one.key_id.clone());
            } else {
                missing.jwt.push(one.clone());
            }
        }
        missing
    }

    fn is_empty(&self) -> bool {
        self.x509.is_empty() && self.jwt.is_empty()
    }

    fn names(&self) -> Vec<String> {
        let x509 = self.x509.iter().map(certificate_name);
        x509.chain(self.jwt.iter().map(|key| key.key_id.clone()))
            .collect()
    }
}

/// Returns the display name of an authority, or a placeholder if its certificate cannot be parsed.
fn certificate_name(certificate: &types::X509Certificate) -> String {
    let anchor = BundleCertificate::parse(&certificate.asn1);
    anchor.map_or_else(
        |_| "(unreadable)".to_owned(),
        |anchor| anchor.id().to_owned(),
    )
}

/// Appends authorities to the bundle of a SPIRE or Mintmark server, and returns the resulting bundle.
async fn append(
    channel: Channel,
    missing: &MissingAuthorities,
    operation: &str,
    context: &Context,
) -> Result<types::Bundle, Failure> {
    let mut client = BundleClient::new(channel);
    let asked = bundles::AppendBundleRequest {
        x509_authorities: missing.x509.clone(),
        jwt_authorities: missing.jwt.clone(),
        ..bundles::AppendBundleRequest::default()
    };
    let call = async |asked| client.append_bundle(asked).await;
    send_with_approval(context, operation, asked, call).await
}

/// Treats an RPC that older SPIRE servers do not implement as an empty response.
fn unless_unknown<T: Default>(
    answer: Result<tonic::Response<T>, tonic::Status>,
) -> Result<tonic::Response<T>, tonic::Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => {
            Ok(tonic::Response::new(T::default()))
        }
        answer => answer,
    }
}
