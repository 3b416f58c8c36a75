//! `mintmark explain`: shows a process's selectors, the matching entries, and why other entries narrowly failed to
//! match. `access` shows who can obtain an identity or a secret.

mod access;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::explain::{ExplainSubject, Explanation, explain};
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::output::OutputFormat;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::explain_access_request::Target as AccessTarget;

#[derive(Debug, Args)]
#[command(
    group = clap::ArgGroup::new("target").required(true),
    after_help = "\
Examples:
  mintmark explain --pid 4711
  mintmark explain --uid 1000
  mintmark explain --spiffe-id spiffe://example.org/web -o json
  mintmark explain --selector k8s:ns:shop --selector k8s:sa:web
                                                  a pod, or a process on another machine
  mintmark explain --who-can-obtain spiffe://example.org/web
  mintmark explain --secret db-password

Add -o wide to show all selectors and all entries that partially match."
)]
pub struct ExplainArgs {
    /// Explain the identities of a process on this node.
    #[arg(long, group = "target", value_parser = pid)]
    pid: Option<i32>,
    /// Explain the identities of this user's processes on this node.
    #[arg(long, group = "target", value_parser = uid)]
    uid: Option<u32>,
    /// Show where a SPIFFE ID is registered and whether this node serves it.
    #[arg(long, group = "target")]
    spiffe_id: Option<SpiffeId>,
    /// Explain the identities of a process with this selector, on any node. Repeat for each of its selectors.
    #[arg(long = "selector", group = "target", value_name = "KIND:VALUE", value_parser = Selector::parse)]
    selectors: Vec<Selector>,
    /// Show who can obtain a SPIFFE ID, how they can obtain it, and which privileges it confers.
    #[arg(long, group = "target", value_name = "SPIFFE_ID")]
    who_can_obtain: Option<SpiffeId>,
    /// Show who can obtain a secret, and how.
    #[arg(long, group = "target", value_name = "NAME")]
    secret: Option<SecretName>,
}

fn pid(text: &str) -> Result<i32, String> {
    let pid = text.parse().ok().filter(|pid| *pid > 0);
    pid.ok_or_else(|| "expected a process ID, as printed by `pgrep NAME`".to_owned())
}

fn uid(text: &str) -> Result<u32, String> {
    let uid = text.parse();
    uid.map_err(|_| "expected a numeric user ID, as printed by `id -u NAME`".to_owned())
}

impl From<ExplainArgs> for ExplainSubject {
    fn from(args: ExplainArgs) -> Self {
        match (args.pid, args.uid, args.spiffe_id) {
            (Some(pid), _, _) => Self::Process(pid),
            (_, Some(uid), _) => Self::User(uid),
            (_, _, Some(id)) => Self::Identity(id),
            _ => Self::Selectors(args.selectors),
        }
    }
}

pub async fn run(args: ExplainArgs, context: &Context) -> Result<(), Failure> {
    if let Some(id) = &args.who_can_obtain {
        let channel = context.args.connect_server(&context.host).await?;
        warn_about_foreign_ids(channel, &[Some(id.as_str())]).await;
        return access::run(AccessTarget::SpiffeId(id.to_string()), context).await;
    }
    if let Some(name) = &args.secret {
        return access::run(AccessTarget::Secret(name.to_string()), context).await;
    }
    let subject = ExplainSubject::from(args);
    let explanation = explain(&subject, context).await?;
    print(&explanation, context)?;
    // A node that serves an identity does not necessarily issue it to a given process.
    let mut matches = explanation.matches.iter();
    if matches!(subject, ExplainSubject::Identity(_))
        && matches.any(|found| found.withheld.is_none())
        && context.output.format() == OutputFormat::Table
    {
        print_note("To check whether a specific process gets it: mintmark explain --pid PID");
    }
    Ok(())
}

/// Prints an explanation, condensed to a few lines for table output.
pub fn print(explanation: &Explanation, context: &Context) -> Result<(), Failure> {
    let fields = match context.output.format() {
        OutputFormat::Table => explanation.summary_fields(),
        _ => explanation.fields(),
    };
    let fields = fields.into_iter();
    let fields =
        fields.map(|(name, text)| (name, context.output.abbreviate_ids(&text).into_owned()));
    let record = record! { _: explanation => flatten }.and_lines(fields);
    context.output.print_record(&record)
}
