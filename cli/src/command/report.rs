//! `mintmark report`: creates and verifies evidence for audits.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::OutputFormat;
use mintmark_cli_common::record;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::context::decode_text;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_reports::{Assessment, CryptoInventory, FileFormat};
use mintmark_tlog::note::NoteVerifier;
use mintmark_verifier::signed_log::tampered_log_error;

use super::audit::LogKeyArgs;

/// Subcommands of `mintmark report`.
#[derive(Debug, Subcommand)]
pub enum ReportCommand {
    /// Collect evidence for the SOC 2 Trust Services Criteria.
    #[command(after_help = EXAMPLES)]
    Soc2(ReportArgs),
    /// Collect evidence for ISO/IEC 27001:2022 Annex A.
    #[command(name = "iso-27001", after_help = EXAMPLES)]
    Iso27001(ReportArgs),
    /// Collect evidence for the GDPR.
    #[command(after_help = EXAMPLES)]
    Gdpr(ReportArgs),
    /// Collect evidence for the HIPAA Security Rule.
    #[command(after_help = EXAMPLES)]
    Hipaa(ReportArgs),
    /// Collect evidence for the NIST Cybersecurity Framework 2.0.
    #[command(after_help = EXAMPLES)]
    NistCsf(ReportArgs),
    /// Collect evidence for Moroccan Law 09-08.
    #[command(name = "law-09-08", after_help = EXAMPLES)]
    Law0908(ReportArgs),
    /// List the keys in use, and show which channels and entries are post-quantum.
    #[command(after_help = "\
Examples:
  mintmark report crypto
  mintmark report crypto -o wide
  mintmark report crypto -o cyclonedx > crypto.cdx.json

-o wide names each server, agent and entry.
Inventory tools read the CycloneDX output to find algorithms that must be replaced.")]
    Crypto,
    /// Verify a report offline.
    #[command(after_help = "\
Example:
  mintmark report verify soc2.html --vkey 'example.org/audit/1+…'

The command contacts no server. Ask the cluster's operator for the key, which `mintmark audit verify` prints.
The exit code is 8 if the file was modified.")]
    Verify(VerifyArgs),
}

impl ReportCommand {
    /// Returns true if the command supports this report-only output format.
    pub fn supports_format(&self, format: &str) -> bool {
        match self {
            Self::Crypto => format == "cyclonedx",
            Self::Verify(_) => false,
            _ => format == "html",
        }
    }
}

const EXAMPLES: &str = "\
Examples:
  mintmark report soc2 --since 90d                      a summary
  mintmark report soc2 --since 90d -o html > soc2.html  a file for auditors
  mintmark report iso-27001 --since 2027-01-01 --until 2027-04-01 -o json > q1.json

Verify a file on any machine: mintmark report verify FILE --vkey KEY";

/// Flags shared by the compliance reports.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Start of the reporting period, such as 90d, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "90d")]
    since: DateOrAge,
    /// End of the reporting period, exclusive. For example, 2027-04-01 makes March 31 the last day (default: now).
    #[arg(long, value_name = "TIME")]
    until: Option<DateOrAge>,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Report file, in HTML or JSON.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    key: LogKeyArgs,
}

pub async fn run(command: ReportCommand, context: &Context) -> Result<(), Failure> {
    let (kind, args) = match command {
        ReportCommand::Soc2(args) => ("soc2", args),
        ReportCommand::Iso27001(args) => ("iso-27001", args),
        ReportCommand::Gdpr(args) => ("gdpr", args),
        ReportCommand::Hipaa(args) => ("hipaa", args),
        ReportCommand::NistCsf(args) => ("nist-csf", args),
        ReportCommand::Law0908(args) => ("law-09-08", args),
        ReportCommand::Crypto => return list_keys(context).await,
        ReportCommand::Verify(args) => {
            let content = context.read(&args.file)?;
            return verify_report(
                &args.file,
                &content,
                &args.key.required_verifier()?,
                context,
            );
        }
    };
    create_report(kind, &args, context).await
}

async fn create_report(kind: &str, args: &ReportArgs, context: &Context) -> Result<(), Failure> {
    let (now, output) = (context.now(), context.output);
    let since = args.since.resolve(now);
    let until = args.until.map_or(now, |until| until.resolve(now));
    if until <= since {
        let what = format!("the period starts at {since}, which is not before its end, {until}");
        return Err(Failure::new(code::TIME_RANGE_INVALID, what)
            .with_next_step("correct --since or --until; by default, the period ends now"));
    }
    let channel = context.args.connect_server(&context.host).await?;
    let assessment = Assessment::run(kind, since..until, now, &channel).await?;
    print_warnings(&assessment.report.warnings);
    if output.wants_html() {
        return output.print_raw(&assessment.seal(FileFormat::Html).await?);
    }
    if output.format() == OutputFormat::Json {
        return output.print_raw(&assessment.seal(FileFormat::Json).await?);
    }
    let report = assessment.report;
    let controls = report.controls.iter().map(|control| {
        let results = control.query_results.iter();
        let figures: Vec<_> = results.map(|result| result.summary.as_str()).collect();
        record! {
            _: control => flatten;
            _: control.control => column("CONTROL");
            _: control.title => column("TITLE");
            _: control.answer.label() => column("ANSWER");
            _: control.gaps.join("\n") => column("GAPS");
            _: figures.join("\n") => wide("FIGURES");
        }
    });
    output.print_records(controls, "controls")?;
    let period = report.covered.map_or_else(
        || "no part of the requested period".to_owned(),
        |period| format!("{} to {}", period.since, period.until),
    );
    print_note(&format!(
        "Evidence for {}. Scope: {}. Audit log coverage: {period}.\n\
         Use -o wide for the figures, and -o html or -o json for a file that auditors can verify.",
        report.title, report.scope
    ));
    Ok(())
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_note(&format!("warning: {warning}"));
    }
}

async fn list_keys(context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let inventory = CryptoInventory::read(&channel).await?;
    if context.output.is_machine_readable() {
        return context
            .output
            .print_structured(&inventory.to_cyclonedx(context.now()));
    }
    let keys = inventory.keys.iter().map(|key| {
        record! {
            _: key.name => column("KEY");
            _: key.id => column("ID");
            _: key.state => column("STATE");
            _: key.algorithm_names() => column("ALGORITHMS");
            _: key.until => column("UNTIL");
            _: key.purpose => wide("PURPOSE");
        }
    });
    context.output.print_records(keys, "keys")?;
    if context.output.format() != OutputFormat::Name {
        print_channels(&inventory, context)?;
    }
    print_note(&inventory.notes.join("\n"));
    Ok(())
}

/// Prints one row for each group, or with `-o wide` for each of its members.
fn print_channels(inventory: &CryptoInventory, context: &Context) -> Result<(), Failure> {
    let is_wide = context.output.format() == OutputFormat::Wide;
    let rows = inventory.channels.iter().flat_map(|group| {
        let members = match group.members.len() {
            0 => vec![String::new()],
            _ if is_wide => group.members.clone(),
            count => vec![count.to_string()],
        };
        members.into_iter().map(move |members| {
            record! {
                _: group.channel => column("CHANNEL");
                _: group.post_quantum => column("POST-QUANTUM");
                _: members => column("MEMBERS");
                _: group.blocker => column("BLOCKER");
            }
        })
    });
    context.output.print_raw("\n")?;
    context.output.print_records(rows, "channels")
}

/// Verifies a report file and prints the result.
pub fn verify_report(
    path: &Path,
    content: &[u8],
    verifier: &NoteVerifier,
    context: &Context,
) -> Result<(), Failure> {
    let text = decode_text(path, content)?;
    let verified = mintmark_reports::verify_report(&text, verifier).map_err(|why| {
        tampered_log_error(format!("{} is not an authentic report", path.display()))
            .with_reason(why)
            .with_next_step(
                "request the file again from its author, and the key from the cluster's operator",
            )
    })?;
    let (report, event) = (verified.report, verified.record);
    let recorded_at = Timestamp::from_unix_millis(event.time_ms).to_string();
    let samples = report.samples.len();
    let covered = report.covered.as_ref();
    let covered = covered.map(|period| format!("{} to {}", period.since, period.until));
    context.output.print_record(&record! {
        "valid": true;
        "report": report.framework;
        "since": report.since;
        "until": report.until;
        _: format!("{} from {} to {}", report.framework, report.since, report.until) => label("report");
        "covered": report.covered => optional_label("covered"), text(covered.unwrap_or_default());
        "warnings": report.warnings => optional_label("warnings"), text(report.warnings.join("\n"));
        "scope": report.scope => label("about");
        "recorded_at": recorded_at => label("recorded"), text(format!("{recorded_at} by {}", event.actor));
        "recorded_by": event.actor;
        "leaf": event.index => label("log"), text(format!("{}, leaf {}", verifier.name(), event.index));
        "samples": samples => label("verified"), text(format!("the entire file and its sample events ({samples})"));
        "log": verifier.name();
    })?;
    if !context.output.is_machine_readable() {
        print_note(
            "The audit log proves who recorded this report and when. To check its figures, recompute them from a copy of the log.",
        );
    }
    Ok(())
}
