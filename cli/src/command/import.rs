//! `mintmark import`: imports registrations from another system.
//!
//! Existing entries and federations are never modified, so the command is idempotent. Every skipped record is reported
//! with a reason. `source` reads from SPIRE, `skip_reasons` determines which entries can be imported, and `authorities`
//! keeps the two trust bundles in sync.

mod authorities;
mod importer;
mod report;
mod skip_reasons;
mod source;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_proto::header::Import;

use self::importer::Importer;
use self::report::ImportReport;
use super::entry::requests::record_failure;

/// Default admin socket of a SPIRE server.
const SPIRE_SOCKET: &str = "/tmp/spire-server/private/api.sock";

/// Subcommands of `mintmark import`.
#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Import entries, authorities and federations from a SPIRE server in the same trust domain.
    #[command(after_help = "\
The command adds the missing records, and revokes imported authorities that the same SPIRE server has revoked. It reports
differences and skipped records. Nothing changes on the SPIRE server, except with --both-ways.

Examples, on the SPIRE server's host:
  mintmark import spire --dry-run
  mintmark import spire --both-ways
  mintmark import spire --only authorities --both-ways     repeat this every hour while both systems run

From files exported with the SPIRE CLI:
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
    /// Also import admin entries, and entries that grant access to a role or secret in this cluster.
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
    records.report_omissions(&own.trust_domain, &mut report);
    if theirs.is_none() && args.only.contains(&RecordKind::Authorities) {
        let why = format!(
            "the input has no bundle of {}: add the output of `spire-server bundle show -output json`",
            own.trust_domain
        );
        report.record_skipped("all authorities", why);
    }
    let mut failure = None;
    if let Some(theirs) = theirs.filter(|_| takes(RecordKind::Authorities)) {
        let spire = spire.filter(|_| args.both_ways);
        let done = importer.authorities(&own, theirs, spire, &mut report);
        failure = Box::pin(done).await.err();
    }
    // A failed step aborts the import, but the report still lists the steps that completed.
    let domain = &own.trust_domain;
    if failure.is_none() && takes(RecordKind::Federations) {
        let done = importer.federations(domain, &records, &mut report);
        failure = Box::pin(done).await.err();
    }
    if failure.is_none() && takes(RecordKind::Entries) {
        let done = importer.entries(domain, records.entries, &mut report, &mut failure);
        if let Err(failed) = Box::pin(done).await {
            record_failure(&mut failure, failed);
        }
    } else if takes(RecordKind::Entries) && !records.entries.is_empty() {
        report.record_skipped("all entries", "an earlier step of the import failed");
    }
    report.print(context)?;
    failure.map_or(Ok(()), Err)
}
