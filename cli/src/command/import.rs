//! `mintmark import`: imports registrations from another system.
//!
//! Existing entries and federations are never modified, so the command is idempotent. Every skipped record is reported
//! with a reason. `source` reads from SPIRE, `skip_reasons` decides which entries can be imported, and `authorities`
//! maintains mutual trust.

mod authorities;
mod report;
mod skip_reasons;
mod source;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::list_domains;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_identity::federation::EndpointUrl;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::header::{EntryOrigin, Import};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use tonic::Code;
use tonic::transport::Channel;

use self::report::ImportReport;
use self::skip_reasons::entry_skip_reason;
use self::source::SpireRecords;
use super::entry::changes::{DesiredEntry, EntryChanges};
use super::entry::document::EntryDocument;
use super::entry::{advice, requests};
use super::federation::accept;

/// Default admin socket of a SPIRE server.
const SPIRE_SOCKET: &str = "/tmp/spire-server/private/api.sock";

/// Subcommands of `mintmark import`.
#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Import entries, authorities and federations from a SPIRE server in the same trust domain.
    #[command(after_help = "\
The command adds the missing records, and revokes imported authorities that the same SPIRE server has revoked. It reports
differences and skipped records. Nothing changes on the SPIRE server, except with --both-ways.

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
    /// User ID that the SPIRE server runs as (default: root or the current user).
    #[arg(long, value_name = "UID", conflicts_with = "files")]
    spire_uid: Option<u32>,
    /// Also import admin entries, and entries that lead to a role or a secret in this cluster.
    #[arg(long)]
    allow_roles: bool,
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
    let (records, spire, source) = if args.files.is_empty() {
        let spire = source::connect(&args.spire_socket, args.spire_uid, context).await?;
        let records = source::fetch_from_spire_server(spire.clone()).await?;
        let name = source::server_name(&args.spire_socket, context);
        (records, Some(spire), name)
    } else {
        let records = source::read_files(&args.files, &own.trust_domain, context)?;
        (records, None, String::new())
    };
    records.check_trust_domain(&own.trust_domain)?;
    let theirs = records.bundle_of(&own.trust_domain);
    if let Some(theirs) = theirs {
        authorities::check_trust_domain(theirs, &own.trust_domain)?;
    }
    let mut limited = context.clone();
    limited.client.args.import = Some(Import {
        source: source.clone(),
        allow_roles: args.allow_roles,
    });
    let importer = Importer {
        channel,
        context,
        limited,
        source,
        allow_roles: args.allow_roles,
        dry_run: args.dry_run,
    };
    let takes = |kind| args.only.is_empty() || args.only.contains(&kind);
    let mut report = ImportReport {
        dry_run: args.dry_run,
        ..ImportReport::default()
    };
    let mut failure = None;
    if let Some(theirs) = theirs.filter(|_| takes(RecordKind::Authorities)) {
        let spire = spire.filter(|_| args.both_ways);
        let done = importer.authorities(&own, theirs, spire, &mut report);
        failure = Box::pin(done).await.err();
    }
    // Nothing more is taken from a source whose authorities were refused.
    let takes = {
        let may_continue = failure.is_none();
        move |kind| may_continue && takes(kind)
    };
    if takes(RecordKind::Federations) {
        importer
            .federations(&own.trust_domain, &records, &mut report)
            .await?;
    }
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
    /// The context for requests that carry SPIRE's data.
    limited: Context,
    /// Names the SPIRE server; empty for files.
    source: String,
    allow_roles: bool,
    dry_run: bool,
}

impl Importer<'_> {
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
