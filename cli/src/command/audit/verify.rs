//! `audit verify`: verifies a server's log, a proof, a copy of the log, a report or exported evidence.

use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{OutputFormat, Record};
use mintmark_cli_common::record;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_proto::code;
use mintmark_reports::{is_report, leaf_subject};
use mintmark_verifier::dropped::describe_drop;
use mintmark_verifier::evidence::{Evidence, INCIDENT_REPORT_KIND};
use mintmark_verifier::gaps::warn_of_lost_events;
use mintmark_verifier::log_source::LogSource;
use mintmark_verifier::offline::{
    ExpectedLeaves, VerifiedLog, VerifiedProof, VerifyOptions, is_proof, verify_log, verify_proof,
};
use mintmark_verifier::server_log::{VerifiedServerLog, verify_server_log};
use mintmark_verifier::signed_log::tampered_log_error;
use mintmark_verifier::witness_quorum::{Cosigner, WitnessQuorum, format_cosigners};

use super::export::warn_of_partial_period;
use super::leaf::print_leaf;
use super::log_args::{LogKeyArgs, connect};
use super::prove::read_svid;
use crate::command::report::verify_report;

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Proof, exported evidence, or directory or URL of a log copy or archive to verify (default: the server's log).
    #[arg(value_name = "FILE|DIR|URL")]
    source: Option<String>,
    /// Require the proof to be for this SVID.
    #[arg(long, value_name = "FILE", requires = "source")]
    svid: Option<PathBuf>,
    /// Verify that the log extends the checkpoint in this file, then save the new checkpoint to it.
    #[arg(long, value_name = "FILE", requires = "source")]
    seen: Option<PathBuf>,
    /// Index of the first event to verify (default: the first that was not dropped).
    #[arg(long, value_name = "INDEX", requires = "source")]
    from: Option<u64>,
    /// Maximum number of events to verify.
    #[arg(long, value_name = "COUNT", requires = "source", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print the verified events.
    #[arg(long, requires = "source")]
    print: bool,
    #[command(flatten)]
    key: LogKeyArgs,
    /// C2SP tlog-policy file specifying which witnesses must have cosigned the checkpoint. If it names exactly one log,
    /// --vkey can be omitted.
    #[arg(long, value_name = "FILE")]
    policy: Option<PathBuf>,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

pub async fn run(args: VerifyArgs, context: &Context) -> Result<(), Failure> {
    let quorum = match &args.policy {
        Some(path) => WitnessQuorum::parse(path, &context.read(path)?)?,
        None => WitnessQuorum::default(),
    };
    if let Some(url_or_path) = &args.source {
        return verify_offline(url_or_path, &args, &quorum, context).await;
    }
    let (client, consistency) = (connect(context).await?, args.consistency.consistency);
    let log = verify_server_log(client, args.key.vkey, &quorum, consistency).await?;
    print_server_log(&log, consistency, context)
}

async fn verify_offline(
    url_or_path: &str,
    args: &VerifyArgs,
    quorum: &WitnessQuorum,
    context: &Context,
) -> Result<(), Failure> {
    let verifier = match (&args.key.vkey, quorum.log_key()) {
        (None, Some(log)) => log.clone(),
        _ => args.key.required_verifier()?,
    };
    let path = Path::new(url_or_path);
    let mut expected = ExpectedLeaves {
        range: 0..u64::MAX,
        lost: Vec::new(),
        incident: None,
    };
    let source = if !url_or_path.starts_with("http") && context.host.disk.is_file(path) {
        let content = context.read(path)?;
        if is_proof(&content) {
            let svid = args
                .svid
                .as_deref()
                .map(|file| read_svid(file, context))
                .transpose()?;
            let proof = verify_proof(path, &content, svid.as_ref(), &verifier, quorum)?;
            return print_proof(proof, args, context);
        }
        if is_report(&content) {
            return verify_report(path, &content, &verifier, context);
        }
        let evidence = Evidence::open(path, &content)?;
        if !evidence.belongs_to_log(&verifier) {
            let what = format!("{url_or_path} refers to a different log or key");
            return Err(tampered_log_error(what));
        }
        let incident = evidence.incident_document();
        expected.incident = incident.map(|text| leaf_subject(INCIDENT_REPORT_KIND, text));
        expected.range = evidence.range();
        expected.lost.clone_from(&evidence.manifest().skipped);
        warn_of_partial_period(evidence.manifest());
        LogSource::InMemoryFiles(evidence.into_files())
    } else {
        args.key.open_copy(url_or_path, &verifier, context).await?
    };
    if let Some(file) = &args.svid {
        let what = format!("{} can only be compared with a proof", file.display());
        return Err(Failure::new(code::NO_SVID_TO_PROVE, what).with_next_step(
            "find its audit event with `mintmark audit prove SVID --source DIR --vkey KEY`",
        ));
    }
    let options = VerifyOptions {
        from: args.from,
        limit: args.limit,
        seen: args.seen.as_deref(),
    };
    let mut on_leaf = |leaf| {
        if args.print {
            print_leaf(leaf, context.output)?;
        }
        Ok(())
    };
    let log = verify_log(
        &source,
        expected,
        options,
        &verifier,
        quorum,
        context,
        &mut on_leaf,
    )
    .await?;
    print_log(&log, args.print, context)
}

fn describe_cosigners(cosigners: Option<&[Cosigner]>) -> Record {
    cosigners.map_or_else(Record::default, |cosigners| {
        record! { "witnesses": cosigners => label("cosigned by"), text(format_cosigners(cosigners)); }
    })
}

/// Describes the events that verification could not read, as a suffix of its summary.
fn describe_unread(first_available: u64, newer: u64) -> String {
    let dropped = (first_available > 0).then(|| format!("; {}", describe_drop(first_available)));
    let newer =
        (newer > 0).then(|| format!("; a newer release wrote {newer} of the verified events"));
    newer.into_iter().chain(dropped).collect()
}

fn print_server_log(
    log: &VerifiedServerLog,
    consistency: Consistency,
    context: &Context,
) -> Result<(), Failure> {
    warn_of_lost_events(&log.skipped);
    let skipped: u64 = log.skipped.iter().map(|lost| lost.end - lost.first).sum();
    let checked = log.leaves.saturating_sub(log.first_available + skipped);
    let mut verified = format!("{checked} leaves, all in order");
    if log.only_hashes > 0 {
        let (erased, lost) = (log.only_hashes - log.lost, log.lost);
        verified = format!("{verified}; only hashes remain for {erased} erased and {lost} lost");
    }
    verified.push_str(&describe_unread(log.first_available, log.newer));
    let record = record! {
        "valid": true;
        "origin": log.origin => label("log");
        "vkey": log.vkey;
        "vkey_given": log.vkey_given;
        "leaves": log.leaves => label("verified"), text(verified);
        "first_available": log.first_available;
        "checked": checked;
        "only_hashes": log.only_hashes;
        "lost": log.lost;
        "newer": log.newer;
        "skipped": log.skipped => omit_empty;
        "root": hex::encode(log.root) => label("root");
        "checkpoint_size": log.checkpoint_size;
        _: format!("signed at {} leaves, signature and root match", log.checkpoint_size) => label("checkpoint");
        "consistency": consistency;
        _: log.vkey => label("key");
    };
    let record = record.and(describe_cosigners(log.witnesses.as_deref()));
    context.output.print_record(&record)?;
    if context.output.format() != OutputFormat::Table {
        return Ok(());
    }
    if consistency == Consistency::Local {
        print_note("This is one server's copy of the log. Other servers may have more events.");
    }
    if !log.vkey_given {
        print_note(
            "This key came from the server itself. Save it, and pass it next time with --vkey KEY.",
        );
    }
    Ok(())
}

fn print_proof(proof: VerifiedProof, args: &VerifyArgs, context: &Context) -> Result<(), Failure> {
    let (leaf, checkpoint) = (proof.leaf, proof.checkpoint);
    if args.print {
        return print_leaf(leaf, context.output);
    }
    let issuance = leaf.issuance.unwrap_or_default();
    let record = record! {
        "valid": true;
        "origin": checkpoint.origin => label("log");
        "leaf": leaf.index => label("leaf"), text(format!("{} of {}", leaf.index, checkpoint.size));
        _: format!("{} {}", leaf.action, leaf.decision) => label("says");
        "spiffe_id": leaf.subject => label("spiffe id");
        "serial": hex::encode(&issuance.serial) => label("serial");
        "issued_at": format_unix_millis(leaf.time_ms) => label("issued");
        "not_after": format_unix_millis(issuance.not_after_ms) => label("valid until");
        "checkpoint_size": checkpoint.size;
        "svid_given": args.svid.is_some();
    };
    let record = record.and(describe_cosigners(proof.witnesses.as_deref()));
    context.output.print_record(&record)?;
    if args.svid.is_none() && !context.output.is_machine_readable() {
        print_note("The proof is valid. To check that it matches your SVID, add --svid FILE.");
    }
    Ok(())
}

/// Prints the verification result. If the events were already printed, prints only a short note instead.
fn print_log(log: &VerifiedLog, printed: bool, context: &Context) -> Result<(), Failure> {
    warn_of_lost_events(&log.skipped);
    let what = if log.with_leaves || log.checked == 0 {
        "leaves, all in order"
    } else {
        "leaf hashes; the events themselves are not included"
    };
    let mut checked = match log.from {
        0 => format!("{} {what}", log.checked),
        from => format!("{} {what}, from {from} on", log.checked),
    };
    if log.with_leaves && log.only_hashes > 0 {
        checked = format!(
            "{checked}; only hashes remain for {} of them, so their time and type cannot be verified",
            log.only_hashes
        );
    }
    checked.push_str(&describe_unread(log.first_available, log.newer));
    if log.first_available > 0 && !log.drop_verified {
        checked.push_str(", according to this source, which has no events to prove it");
    }
    if printed {
        print_note(&format!("verified: {checked}"));
        return Ok(());
    }
    let incident = log.incident.then_some("its text matches the audit log");
    let record = record! {
        "valid": true;
        "origin": log.checkpoint.origin => label("log");
        _: checked => label("verified");
        "checkpoint_size": log.checkpoint.size;
        "root": hex::encode(log.checkpoint.root) => label("root");
        _: format!("signed at {} leaves", log.checkpoint.size) => label("checkpoint");
        "from": log.from;
        "checked": log.checked;
        "first_available": log.first_available;
        "drop_verified": log.drop_verified;
        "with_leaves": log.with_leaves;
        "only_hashes": log.only_hashes;
        "newer": log.newer;
        "skipped": log.skipped => omit_empty;
        "incident": log.incident => omit_empty;
        _: incident.unwrap_or_default() => optional_label("incident");
    };
    let record = record.and(describe_cosigners(log.witnesses.as_deref()));
    context.output.print_record(&record)
}
