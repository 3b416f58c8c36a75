//! `mintmark policy`: manages the site policy that denies remote actions or requires approval for them.
//!
//! A policy can be tested against past events before it is set, and testing changes nothing. `rego` evaluates policies,
//! and `ca_server::request` decides when servers consult them.

mod rego;

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use mintmark_access::site_policy::{
    CURRENT_EXECUTABLE_PATH, PolicyEvaluator, PolicyEvent, PolicyQuery, PolicyVerdict,
};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::TableRow;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::approvals::{connect_approvals, send_with_approval};
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::approval::v1 as wire;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_runtime::hardening::limit_memory_and_cpu;
use mintmark_state::POLICY_BYTES_MAX;
use mintmark_state::changes::ChangeAssembler;
use mintmark_verifier::search::read_leaves_between;
use serde::Serialize;

/// Limits on evaluating a policy: memory in bytes and CPU time in seconds.
const MEMORY_MAX: u64 = 256 * 1024 * 1024;
const SECONDS_MAX: u64 = 2;
/// Number of events evaluated under one set of limits when a policy is tested.
const BATCH: usize = 100;
/// Maximum size of a query to the evaluator process.
const QUESTION_MAX: u64 = 8 * 1024 * 1024;

/// Subcommands of `mintmark policy`.
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Print the policy.
    #[command(after_help = "Example:\n  mintmark policy show > policy.rego")]
    Show,
    /// Test a policy against past admin and operator actions, and list those it would have denied.
    #[command(after_help = "\
This changes nothing, and the policy need not be in use.

Examples:
  mintmark policy try policy.rego
  mintmark policy try policy.rego --since 30d")]
    Try(TryArgs),
    /// Set the policy, replacing the current one.
    #[command(after_help = "\
The file is in Rego, with the package `mintmark`. Its rule `deny` refuses actions, and `approvals` has other people approve
them. It cannot allow anything. Withdrawing access is never refused, nor is anything at a server's private socket.

Example:
  mintmark policy set policy.rego")]
    Set {
        /// Policy file, or - for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Remove the policy.
    #[command(after_help = "Example:\n  mintmark policy remove")]
    Remove,
    /// Evaluate policy queries from standard input. Used internally by servers.
    #[command(hide = true)]
    Evaluate,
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
        PolicyCommand::Set { file } => {
            let text = read_policy(&file, context)?;
            change(text, context).await
        }
        PolicyCommand::Remove => change(String::new(), context).await,
        PolicyCommand::Evaluate => evaluate(),
    }
}

fn read_policy(file: &Path, context: &Context) -> Result<String, Failure> {
    let text = context.read_text(file)?;
    let problem = match text.len() {
        _ if text.trim().is_empty() => "it is empty".to_owned(),
        length if length > POLICY_BYTES_MAX => {
            format!("it has {length} bytes; at most {POLICY_BYTES_MAX} are allowed")
        }
        _ => return Ok(text),
    };
    Err(unusable(&file.display().to_string()).with_reason(problem))
}

fn unusable(name: &str) -> Failure {
    let what = format!("{name} cannot be used as a policy");
    Failure::new("MM-3710", Exit::Usage, what)
}

async fn show(context: &Context) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct PolicyDocument<'a> {
        policy: &'a str,
        changed_at: String,
    }
    let mut client = connect_approvals(context).await?;
    let asked = client.get_policy(wire::GetPolicyRequest {});
    let found = send_request("read the policy", asked).await?;
    let policy = found.policy.unwrap_or_default();
    if context.output.is_machine_readable() {
        let changed_at = Timestamp::from_unix_millis(policy.changed_at_ms).to_string();
        return context.output.print_structured(&PolicyDocument {
            policy: &policy.text,
            changed_at,
        });
    }
    if policy.text.is_empty() {
        print_note("there is no policy");
    }
    context.output.print_raw(&policy.text)
}

async fn change(text: String, context: &Context) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct ChangedPolicy {
        policy: &'static str,
        changed_at: String,
    }
    let mut client = connect_approvals(context).await?;
    let call = async |asked| client.change_policy(asked).await;
    let asked = wire::ChangePolicyRequest { text };
    let changed = send_with_approval(context, "change the policy", asked, call).await?;
    let policy = changed.policy.unwrap_or_default();
    let document = ChangedPolicy {
        policy: if policy.text.is_empty() {
            "none"
        } else {
            "in use"
        },
        changed_at: Timestamp::from_unix_millis(policy.changed_at_ms).to_string(),
    };
    let fields = [
        ("policy", document.policy.to_owned()),
        ("since", document.changed_at.clone()),
    ];
    context.output.print_item(&document, &fields)
}

/// A past action that the policy would deny or require approval for.
#[derive(Debug, Serialize)]
struct PolicyObjection {
    leaf: u64,
    time: String,
    actor: String,
    action: String,
    subject: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    deny: Vec<String>,
    #[serde(skip_serializing_if = "is_zero")]
    approvals: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
const fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl PolicyObjection {
    fn new(leaf: u64, event: &PolicyEvent, verdict: PolicyVerdict) -> Option<Self> {
        let entry = event.entry.as_ref().map(|entry| &entry.spiffe_id);
        let subject = entry.unwrap_or(&event.subject);
        (!verdict.deny.is_empty() || verdict.approvals > 0).then(|| Self {
            leaf,
            time: event.time.clone(),
            actor: event.actor.clone(),
            action: event.action.clone(),
            subject: subject.clone(),
            deny: verdict.deny,
            approvals: verdict.approvals,
        })
    }

    fn words(&self) -> String {
        match self.deny.is_empty() {
            true => format!("needs {} approvals", self.approvals),
            false => format!("refused: {}", to_one_line(&self.deny.join("; "))),
        }
    }
}

impl TableRow for PolicyObjection {
    fn column_titles(_wide: bool) -> Vec<&'static str> {
        vec!["LEAF", "TIME", "ACTOR", "ACTION", "SUBJECT", "POLICY"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.leaf.to_string(),
            self.time.clone(),
            self.actor.clone(),
            self.action.clone(),
            self.subject.clone(),
            self.words(),
        ]
    }
}

async fn try_policy(args: &TryArgs, context: &Context) -> Result<(), Failure> {
    let policy = read_policy(&args.file, context)?;
    let wrong = |why: String| unusable(&args.file.display().to_string()).with_reason(why);
    let evaluator = PolicyEvaluator::new(Path::new(CURRENT_EXECUTABLE_PATH));
    evaluator.check(&policy).await.map_err(wrong)?;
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
    read_leaves_between(args.since.resolve(now)..now, context, |leaf| {
        assembler.push(leaf).into_iter().for_each(&mut add);
        Ok(())
    })
    .await?;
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
        objections
            .extend(judged.filter_map(|((leaf, event), verdict)| {
                PolicyObjection::new(*leaf, event, verdict)
            }));
    }
    print_note(&match events.len() {
        0 => "0 actions were tried: in this time, nobody did anything that a policy is asked about. It is never asked about \
              what is done at a server's private socket, or about withdrawing access"
            .to_owned(),
        count => format!(
            "{count} actions were tried, and the policy objects to {}",
            objections.len()
        ),
    });
    context.output.print_list(&objections, "objections")
}

/// Evaluates a query from standard input. Exceeding the resource limits terminates this process.
fn evaluate() -> Result<(), Failure> {
    let failed = |cause: &dyn std::error::Error| {
        let what = "the policy cannot be evaluated";
        Failure::new("MM-3711", Exit::Failure, what).with_cause(cause)
    };
    limit_memory_and_cpu(MEMORY_MAX, SECONDS_MAX).map_err(|e| failed(&e))?;
    let mut input = Vec::new();
    let read = std::io::stdin().take(QUESTION_MAX).read_to_end(&mut input);
    read.map_err(|e| failed(&e))?;
    let question = serde_json::from_slice(&input).map_err(|e| failed(&e))?;
    let verdicts = rego::evaluate_policy(question);
    let answer = serde_json::to_vec(&verdicts).map_err(|e| failed(&e))?;
    std::io::stdout().write_all(&answer).map_err(|e| failed(&e))
}
