//! `mintmark report`: reports the cluster's evidence for the controls that auditors examine.
//!
//! A report file is sealed: its hash is recorded in the audit log, and the file carries the inclusion proof. Reports
//! contain no scores, because software cannot assess an organization. The controls are in `controls.toml`, and the
//! queries in `leaf_queries` and `state_queries`.

use clap::{Args, Subcommand};
use mintmark_identity::clock::Timestamp;

use super::audit::DateOrAge;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::OutputFormat;

mod controls;
mod crypto;
mod document;
mod facts;
mod html;
mod leaf_queries;
mod log_proofs;
mod seal;
mod state_queries;
mod verify;

use controls::{Framework, load_framework};
use document::Report;
use facts::ClusterFacts;
use leaf_queries::LeafCounts;
pub use log_proofs::LogProver;
pub use seal::leaf_subject;
pub use verify::{is_report, verify_report};

/// Subcommands of `mintmark report`.
#[derive(Debug, Subcommand)]
pub enum ReportCommand {
    /// Report on the SOC 2 Trust Services Criteria.
    #[command(after_help = EXAMPLES)]
    Soc2(ReportArgs),
    /// Report on ISO/IEC 27001:2022 Annex A.
    #[command(name = "iso-27001", after_help = EXAMPLES)]
    Iso27001(ReportArgs),
    /// Report on the GDPR.
    #[command(after_help = EXAMPLES)]
    Gdpr(ReportArgs),
    /// Report on the HIPAA Security Rule.
    #[command(after_help = EXAMPLES)]
    Hipaa(ReportArgs),
    /// Report on the NIST Cybersecurity Framework 2.0.
    #[command(after_help = EXAMPLES)]
    NistCsf(ReportArgs),
    /// Report on Moroccan Law 09-08.
    #[command(name = "law-09-08", after_help = EXAMPLES)]
    Law0908(ReportArgs),
    /// List every algorithm and key in use.
    #[command(after_help = "\
Examples:
  mintmark report crypto
  mintmark report crypto -o cyclonedx > crypto.cdx.json

CycloneDX is the format of tools that look for algorithms which have to be replaced.")]
    Crypto,
    /// Verify a report offline.
    #[command(after_help = "\
Example:
  mintmark report verify soc2.html --vkey 'example.org/audit/1+…'

The command asks no server. The key comes from the operator of the cluster, who gets it from `mintmark audit verify`.
The exit code is 8 if a single character was changed.")]
    Verify(verify::VerifyArgs),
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

A file can be checked on any machine: mintmark report verify FILE --vkey KEY";

/// Flags shared by the compliance reports.
#[derive(Debug, Args)]
pub struct ReportArgs {
    /// Start of the reporting period, such as 90d, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "90d")]
    since: DateOrAge,
    /// End of the reporting period (default: now).
    #[arg(long, value_name = "TIME")]
    until: Option<DateOrAge>,
}

pub async fn run(command: ReportCommand, context: &Context) -> Result<(), Failure> {
    let (kind, args) = match command {
        ReportCommand::Soc2(args) => ("soc2", args),
        ReportCommand::Iso27001(args) => ("iso-27001", args),
        ReportCommand::Gdpr(args) => ("gdpr", args),
        ReportCommand::Hipaa(args) => ("hipaa", args),
        ReportCommand::NistCsf(args) => ("nist-csf", args),
        ReportCommand::Law0908(args) => ("law-09-08", args),
        ReportCommand::Crypto => return crypto::run(context).await,
        ReportCommand::Verify(args) => return verify::run(&args, context),
    };
    let framework = load_framework(kind)?;
    report(&framework, &args, context).await
}

async fn report(
    framework: &Framework,
    args: &ReportArgs,
    context: &Context,
) -> Result<(), Failure> {
    let now = context.now();
    let since = args.since.resolve(now);
    let until = args.until.map_or(now, |until| until.resolve(now));
    if until <= since {
        let what = format!("{until} is not after {since}");
        return Err(Failure::new("MM-3532", Exit::Usage, what));
    }
    let channel = context.args.connect_server(&context.host).await?;
    let facts = ClusterFacts::read(&channel).await?;
    let counts = count_leaves(since..until, context).await?;
    let mut prover = LogProver::connect(&channel).await?;
    let is_file = context.output.wants_html() || context.output.format() == OutputFormat::Json;
    let samples = match is_file {
        true => prover.prove(counts.samples()).await?,
        false => Vec::new(),
    };
    let times = [since, until, now];
    let report = Report::new(framework, &facts, &counts, samples, &prover, times);
    if !is_file {
        return report.print_summary(context);
    }
    let is_html = context.output.wants_html();
    let (content, form) = match is_html {
        true => (html::to_html(&report)?, seal::HTML),
        false => (report.to_json()?, seal::JSON),
    };
    let content = form.strip_document_end(&content);
    let proof = prover.record_report(&framework.kind, content).await?;
    context
        .output
        .print_raw(&form.embed_proof(content, &proof)?)
}

/// Runs all queries in one pass over the events of the period.
async fn count_leaves(
    times: std::ops::Range<Timestamp>,
    context: &Context,
) -> Result<LeafCounts, Failure> {
    let mut counts = LeafCounts::new();
    super::audit::read_leaves_between(times, context, |leaf| {
        counts.observe(leaf);
        Ok(())
    })
    .await?;
    Ok(counts)
}
