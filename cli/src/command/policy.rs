//! `mintmark policy`: manages the site policy that denies remote actions or requires approval for them.
//!
//! A policy can be tested against past events before it is set, without side effects. `rego` evaluates policies and
//! `review` checks new policies for mistakes. The servers determine when a policy is evaluated.

mod builtins;
mod glob;
mod input;
mod lint;
mod rego;
mod review;

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::approvals::{connect_approvals, send_with_approval};
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_client::time_format::format_unix_millis;
use mintmark_events::site_policy::{
    PolicyEvaluator, PolicyEvent, PolicyQuery, PolicyReview, PolicyVerdict,
};
use mintmark_governance::approval::POLICY_BYTES_MAX;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1 as wire;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::cluster::v1::GetStatusRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_records::changes::ChangeAssembler;
use mintmark_records::format::FORMAT_NEWEST;
use mintmark_runtime::hardening::limit_memory_and_cpu;
use mintmark_verifier::gaps::warn_of_gaps;
use mintmark_verifier::search::read_leaves_between;
use tonic::{Code, Response};

/// Limits on evaluating a policy: memory in bytes and CPU time in seconds.
const MEMORY_MAX: u64 = 256 * 1024 * 1024;
const SECONDS_MAX: u64 = 2;
/// Number of events per batch when testing a policy. The resource limits apply to each batch.
const BATCH: usize = 100;
/// Maximum size of a query to the evaluator process.
const QUESTION_MAX: u64 = 8 * 1024 * 1024;

/// Subcommands of `mintmark policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Print the policy.
    #[command(after_help = "Example:\n  mintmark policy show > policy.rego")]
    Show,
    /// Test a policy against past admin and operator actions, and list the actions that it would have denied.
    #[command(after_help = "\
This is a dry run: the policy is not installed.

Examples:
  mintmark policy try policy.rego
  mintmark policy try policy.rego --since 30d")]
    Try(TryArgs),
    /// Install a policy, replacing the current policy if there is one.
    #[command(after_help = "\
The policy is a Rego module in the package `mintmark`. Its `deny` rule denies actions, and its `approvals` rule requires
approval for them. A policy cannot grant permissions. It never denies revoking access, or any action over a server's admin
socket.

Example:
  mintmark policy update policy.rego")]
    #[command(name = "update", alias = "set")]
    Set {
        /// Policy file, or - for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Delete the policy.
    #[command(after_help = "Example:\n  mintmark policy delete")]
    #[command(name = "delete", alias = "remove")]
    Remove,
    /// Evaluate policy queries from standard input. Used internally by servers.
    #[command(hide = true)]
    Evaluate,
    /// Find mistakes in the policy on standard input. Used internally by servers.
    #[command(hide = true)]
    Review,
}

#[derive(Debug, Args)]
pub struct TryArgs {
    /// Policy file, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Test actions since this time, such as 30d, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "30d")]
    since: DateOrAge,
}

pub async fn run(command: PolicyCommand, context: &Context) -> Result<(), Failure> {
    match command {
        PolicyCommand::Show => show(context).await,
        PolicyCommand::Try(args) => try_policy(&args, context).await,
        PolicyCommand::Set { file } => set(&file, context).await,
        PolicyCommand::Remove => change(String::new(), Vec::new(), context).await,
        PolicyCommand::Evaluate => serve(|input| {
            let verdicts = rego::evaluate_policy(serde_json::from_str(&input)?);
            serde_json::to_vec(&verdicts)
        }),
        PolicyCommand::Review => serve(|text| serde_json::to_vec(&review::review_policy(text))),
    }
}

async fn set(file: &Path, context: &Context) -> Result<(), Failure> {
    let (text, name) = (read_policy(file, context)?, file.display().to_string());
    // Ignore load errors here, because all server releases reject a policy that cannot be loaded.
    let review = review(&text, &name).await.unwrap_or_default();
    accept(&review, &name, context).await?;
    change(text, review.warnings, context).await
}

fn read_policy(file: &Path, context: &Context) -> Result<String, Failure> {
    check_length(context.read_text(file)?, &file.display().to_string())
}

/// Rejects a policy that is empty or too long.
pub fn check_length(text: String, name: &str) -> Result<String, Failure> {
    let problem = match text.len() {
        _ if text.trim().is_empty() => "it is empty".to_owned(),
        length if length > POLICY_BYTES_MAX => {
            format!("it is {length} bytes long; the limit is {POLICY_BYTES_MAX}")
        }
        _ => return Ok(text),
    };
    Err(unusable(name).with_reason(problem))
}

fn unusable(name: &str) -> Failure {
    let what = format!("{name} is not a valid policy");
    Failure::new(code::POLICY_INVALID, what)
}

fn evaluator() -> Result<PolicyEvaluator, Failure> {
    let program = std::env::current_exe().map_err(|e| evaluation_failure(&e))?;
    Ok(PolicyEvaluator::new(program))
}

/// Looks for mistakes in a policy, and prints the warnings.
pub async fn review(policy: &str, name: &str) -> Result<PolicyReview, Failure> {
    let reviewed = evaluator()?.review(policy).await;
    let review = reviewed.map_err(|why| unusable(name).with_reason(why))?;
    for warning in &review.warnings {
        print_note(&format!("warning: {name}: {}", to_one_line(warning)));
    }
    Ok(review)
}

/// Rejects a policy that this cluster cannot use. Servers running release 0.3 do not perform this check.
pub async fn accept(review: &PolicyReview, name: &str, context: &Context) -> Result<(), Failure> {
    let mut format = FORMAT_NEWEST;
    if review.errors.is_empty() && !review.newer_calls.is_empty() {
        let mut client = ClusterClient::new(context.args.connect_server(&context.host).await?);
        let asked = async {
            match client.get_status(GetStatusRequest {}).await {
                // Scoped callers cannot read the status. They can test a policy but cannot set one.
                Err(status) if status.code() == Code::PermissionDenied => {
                    Ok(Response::new(FORMAT_NEWEST))
                }
                result => result.map(|response| response.map(|status| status.format)),
            }
        };
        format = send_request("read the cluster's format", asked).await?;
    }
    match review.rejection(format) {
        Some(why) => Err(unusable(name).with_reason(why)),
        None => Ok(()),
    }
}

/// Returns the cluster's policy. The text is empty if no policy is set.
pub async fn fetch(context: &Context) -> Result<wire::Policy, Failure> {
    let mut client = connect_approvals(context).await?;
    let asked = client.get_policy(wire::GetPolicyRequest {});
    let found = send_request("read the policy", asked).await?;
    Ok(found.policy.unwrap_or_default())
}

async fn show(context: &Context) -> Result<(), Failure> {
    let policy = fetch(context).await?;
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "policy": policy.text;
            "changed_at": format_unix_millis(policy.changed_at_ms);
        });
    }
    if policy.text.is_empty() {
        print_note("no policy is set");
    }
    context.output.print_raw(&policy.text)
}

/// Sets the policy, or removes it if the text is empty.
pub async fn put(text: String, context: &Context) -> Result<wire::Policy, Failure> {
    let mut client = connect_approvals(context).await?;
    let call = async |asked| client.change_policy(asked).await;
    let asked = wire::ChangePolicyRequest { text };
    let changed = send_with_approval(context, "update the policy", asked, call).await?;
    Ok(changed.policy.unwrap_or_default())
}

async fn change(text: String, warnings: Vec<String>, context: &Context) -> Result<(), Failure> {
    let policy = put(text, context).await?;
    context.output.print_record(&record! {
        "policy": if policy.text.is_empty() { "none" } else { "in use" } => label("policy");
        "changed_at": format_unix_millis(policy.changed_at_ms) => label("since");
        "warnings": warnings => omit_empty;
    })
}

/// Describes a past action if the policy would deny it or require approval for it.
fn describe_objection(leaf: u64, event: &PolicyEvent, verdict: &PolicyVerdict) -> Option<Record> {
    let objection = match (verdict.deny.as_slice(), verdict.approvals) {
        ([], 0) => return None,
        ([], approvals) => format!("needs {approvals} approvals"),
        (reasons, _) => format!("refused: {}", to_one_line(&reasons.join("; "))),
    };
    Some(record! {
        "leaf": leaf => column("LEAF");
        "time": event.time => column("TIME");
        "actor": event.actor => column("ACTOR"), names;
        "action": event.action => column("ACTION");
        "subject": event.entry.as_ref().map_or(&event.subject, |entry| &entry.spiffe_id) => column("SUBJECT");
        "deny": verdict.deny => omit_empty;
        "approvals": verdict.approvals => omit_empty;
        _: objection => column("POLICY");
    })
}

async fn try_policy(args: &TryArgs, context: &Context) -> Result<(), Failure> {
    let policy = read_policy(&args.file, context)?;
    let name = args.file.display().to_string();
    let wrong = |why: String| unusable(&name).with_reason(why);
    accept(&review(&policy, &name).await?, &name, context).await?;
    let evaluator = evaluator()?;
    let now = context.now();
    let mut events = Vec::new();
    let mut partial = 0_usize;
    let mut add = |leaf: Leaf| {
        if let Some(event) = PolicyEvent::from_leaf(&leaf) {
            partial += usize::from(leaf.change.is_none_or(|change| change.continuations > 0));
            events.push((leaf.index, event));
        }
    };
    let mut assembler = ChangeAssembler::default();
    let channel = context.args.connect_server(&context.host).await?;
    let gaps = read_leaves_between(args.since.resolve(now)..now, &channel, |leaf| {
        assembler.push(leaf).into_iter().for_each(&mut add);
        Ok(())
    })
    .await?;
    warn_of_gaps(&gaps);
    assembler.finish().into_iter().for_each(add);
    if partial > 0 {
        print_note(&format!(
            "{partial} audit events have only part of the policy's input, so some rules cannot match them. They predate \
             format 7, or you cannot read all of them"
        ));
    }
    let mut objections = Vec::new();
    for batch in events.chunks(BATCH) {
        let question = PolicyQuery {
            policy: policy.clone(),
            events: batch.iter().map(|(_, event)| event.clone()).collect(),
        };
        let verdicts = evaluator.evaluate(&question).await.map_err(wrong)?;
        let judged = batch.iter().zip(verdicts);
        objections.extend(
            judged
                .filter_map(|((leaf, event), verdict)| describe_objection(*leaf, event, &verdict)),
        );
    }
    print_note(&match events.len() {
        0 => "0 actions were evaluated: no action in this period was subject to a policy. Policies never apply \
             to actions over a server's admin socket, or to revoking access"
            .to_owned(),
        count => format!(
            "{count} actions were evaluated, and the policy objects to {}",
            objections.len()
        ),
    });
    resource::print_list(objections, "objections", context).await
}

/// Responds to a query on standard input. Exceeding the resource limits terminates this process.
fn serve(respond: impl FnOnce(String) -> serde_json::Result<Vec<u8>>) -> Result<(), Failure> {
    limit_memory_and_cpu(MEMORY_MAX, SECONDS_MAX).map_err(|e| evaluation_failure(&e))?;
    let mut input = String::new();
    let read = std::io::stdin()
        .take(QUESTION_MAX)
        .read_to_string(&mut input);
    read.map_err(|e| evaluation_failure(&e))?;
    let answer = respond(input).map_err(|e| evaluation_failure(&e))?;
    std::io::stdout()
        .write_all(&answer)
        .map_err(|e| evaluation_failure(&e))
}

fn evaluation_failure(cause: &dyn std::error::Error) -> Failure {
    Failure::new(code::POLICY_NOT_EVALUATED, "cannot evaluate the policy").with_cause(cause)
}
