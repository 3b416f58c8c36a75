//! `audit export`: writes the evidence for a period to one file, with the configuration but none of its secrets.

use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::failure::Failure;
use mintmark_client::installation::Installation;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_runtime::config::load;
use mintmark_runtime::disk::MODE_SECRET;
use mintmark_verifier::dropped::describe_drop;
use mintmark_verifier::evidence::{self, EvidenceManifest};
use mintmark_verifier::export::{CollectedPeriod, FilesByName, collect_period};
use mintmark_verifier::gaps::warn_of_lost_events;
use mintmark_verifier::redacted_config::redact_config;

use super::log_args::LogArgs;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Output file.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Export events since this time, such as 24h, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME")]
    since: DateOrAge,
    /// Export events before this time (default: now).
    #[arg(long, value_name = "TIME")]
    until: Option<DateOrAge>,
    /// Server configuration file (default: the one written by `mintmark init`).
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    log_args: LogArgs,
    /// The incident document to include, if any.
    #[arg(skip)]
    incident: Option<Vec<u8>>,
}

/// The parameters of an incident export.
#[derive(Debug)]
pub struct IncidentExport {
    pub output_path: PathBuf,
    pub since: Timestamp,
    pub until: Timestamp,
    pub config_path: Option<PathBuf>,
    pub incident_document: Vec<u8>,
}

/// Writes an evidence file that includes an incident document.
pub async fn export_incident(evidence: IncidentExport, context: &Context) -> Result<(), Failure> {
    let args = ExportArgs {
        file: evidence.output_path,
        since: DateOrAge::At(evidence.since),
        until: Some(DateOrAge::At(evidence.until)),
        config: evidence.config_path,
        log_args: LogArgs::default(),
        incident: Some(evidence.incident_document),
    };
    run(args, context).await
}

pub async fn run(args: ExportArgs, context: &Context) -> Result<(), Failure> {
    let now = context.now();
    let since = args.since.resolve(now);
    let until = args.until.map_or(now, |until| until.resolve(now));
    if until <= since {
        let what = format!("{until} is not after {since}");
        return Err(Failure::new(code::TIME_RANGE_INVALID, what));
    }
    let (source, verifier) = args.log_args.open_log(context).await?;
    let CollectedPeriod {
        range,
        mut files,
        follows_drop,
        skipped,
        warnings,
    } = collect_period(&source, &verifier, since..until).await?;
    if range.start == 0 {
        print_note(
            "warning: the period starts before the first audit event, so the file has no evidence for that earlier time",
        );
    }
    if until > now && args.incident.is_none() {
        print_note("warning: the period has not ended, so the file covers it only until now");
    }
    add_bundle_and_config(&args, &mut files, context).await?;
    let incident = args
        .incident
        .map(|text| (evidence::INCIDENT_FILE.to_owned(), text));
    files.extend(incident);
    let mut manifest = EvidenceManifest::new(&verifier, &range, since..until, now);
    manifest.follows_drop = follows_drop;
    (manifest.skipped, manifest.warnings) = (skipped, warnings);
    warn_of_partial_period(&manifest);
    warn_of_lost_events(&manifest.skipped);
    let content = evidence::write_evidence(&manifest, files)?;
    context.write_with_owner(None, &args.file, &content, MODE_SECRET)?;
    context.output.print_record(&record! {
        "file": args.file.display().to_string() => label("file");
        _: format!("{}, from {} on", manifest.leaves, manifest.from) => label("leaves");
        "sha256": evidence::sha256_hex(&content) => label("sha256");
        _: manifest => flatten;
        _: manifest.vkey => label("key");
    })?;
    if !context.output.is_machine_readable() {
        print_note("Send the checksum and the key through a different channel than the file.");
    }
    Ok(())
}

pub(super) fn warn_of_partial_period(manifest: &EvidenceManifest) {
    let dropped = manifest.follows_drop.then(|| describe_drop(manifest.from));
    for reason in dropped.iter().chain(&manifest.warnings) {
        // The manifest may come from another party.
        let reason = reason.replace(char::is_control, " ");
        print_note(&format!(
            "warning: {reason}, so the file has no evidence for that part of the period"
        ));
    }
}

/// Adds the trust bundle and the configuration, as context for the audit events.
async fn add_bundle_and_config(
    args: &ExportArgs,
    files: &mut FilesByName,
    context: &Context,
) -> Result<(), Failure> {
    if args.log_args.is_server_log() {
        let channel = context.args.connect_server(&context.host).await?;
        let bundle = fetch_bundle(channel).await?;
        files.insert("bundle.json".to_owned(), bundle.to_document());
    }
    let usual = || {
        let installed = context.args.installation(&context.host);
        let installed = installed.unwrap_or_else(|| Installation::new(None));
        let config = installed.server_paths().config;
        context.host.disk.is_file(&config).then_some(config)
    };
    if let Some(config) = args.config.clone().or_else(usual) {
        let shown = read_config(&config, context)?;
        files.insert("server.toml".to_owned(), shown.into_bytes());
    } else if !context.output.is_machine_readable() {
        print_note(
            "No configuration was found on this machine, so the export does not include one. Add it with \
             --config FILE.",
        );
    }
    Ok(())
}

fn read_config(path: &Path, context: &Context) -> Result<String, Failure> {
    let wrong = |error: &dyn std::error::Error| {
        let what = format!("cannot read {}", path.display());
        Failure::new(code::FILE_UNREADABLE, what).with_cause(error)
    };
    let content = load(&*context.host.disk, path).map_err(|e| wrong(&e))?;
    redact_config(content).map_err(|e| wrong(&e))
}
