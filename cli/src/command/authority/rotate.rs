//! `mintmark authority rotate`: rotates authorities and reissues the SVIDs they signed.
//!
//! The rotation is performed by the cluster, so the command can be interrupted and rerun at any time.

use std::time::Duration;

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::approvals::{send_with_approval, send_with_approval_status};
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::control_replacement_request::Order;
use mintmark_proto::mintmark::cluster::v1::replacement::{Part, Phase};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

/// Error code reported when no server is reachable. The rotation itself continues.
const SERVERS_UNREACHABLE_CODE: &str = "MM-3540";
/// The rotation was aborted while the command was waiting for it.
const ABORTED_CODE: &str = "MM-3541";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of consecutive polling failures. This allows enough time for the cluster to recover from losing its
/// leader.
const FAILURES_MAX: u32 = 60;
/// Maximum number of parties named in a progress line.
const NAMED_MAX: usize = 3;

/// Arguments of `mintmark authority rotate`.
#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Authorities to rotate.
    #[arg(long, value_enum, default_value_t = AuthorityKindsArg::All)]
    kind: AuthorityKindsArg,
    /// Keep the old authorities in the bundle until everything they signed has expired, instead of tainting and
    /// revoking them.
    #[arg(long)]
    keep_old: bool,
    /// Show progress until the rotation finishes.
    #[arg(long)]
    wait: bool,
    /// Show the status of the current or most recent rotation, without starting one.
    #[arg(long, conflicts_with_all = ["kind", "keep_old", "pause", "abort"])]
    status: bool,
    /// Pause the rotation. To resume, rerun the command that started it.
    #[arg(long, conflicts_with_all = ["kind", "keep_old", "wait", "abort"])]
    pause: bool,
    /// Abort the rotation without undoing completed steps.
    #[arg(long, conflicts_with_all = ["kind", "keep_old", "wait"])]
    abort: bool,
}

impl RotateArgs {
    pub fn includes_x509(&self) -> bool {
        !matches!(self.kind, AuthorityKindsArg::Jwt)
    }

    pub const fn starts_rotation(&self) -> bool {
        !(self.status || self.pause || self.abort)
    }
}

/// The kinds of authority to rotate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum AuthorityKindsArg {
    /// The X.509 authority.
    X509,
    /// The JWT authority.
    Jwt,
    /// Both X.509 and JWT authorities.
    All,
}

pub async fn run(
    client: &mut ClusterClient<Channel>,
    args: RotateArgs,
    context: &Context,
) -> Result<(), Failure> {
    let replacement = if args.status {
        status(client).await?.ok_or_else(nothing_yet)?
    } else if args.pause || args.abort {
        let order = if args.abort {
            Order::Abort
        } else {
            Order::Pause
        };
        let asked = wire::ControlReplacementRequest {
            order: order.into(),
        };
        let call = async |asked| client.control_replacement(asked).await;
        let answer = send_with_approval(context, "update the rotation", asked, call).await?;
        answer.replacement.ok_or_else(malformed)?
    } else {
        start(client, &args, context).await?
    };
    // The rotation may have been aborted before the response arrived. `--wait` must fail in that case too.
    let is_cut_off = replacement.aborted && !args.status;
    if args.wait && (replacement.ended_at_ms == 0 || is_cut_off) {
        return wait(replacement, context).await;
    }
    show(&replacement, context).await
}

async fn start(
    client: &mut ClusterClient<Channel>,
    args: &RotateArgs,
    context: &Context,
) -> Result<wire::Replacement, Failure> {
    let kinds = match args.kind {
        AuthorityKindsArg::X509 => vec![AuthorityKind::X509],
        AuthorityKindsArg::Jwt => vec![AuthorityKind::Jwt],
        AuthorityKindsArg::All => Vec::new(),
    };
    let asked = wire::ReplaceAuthoritiesRequest {
        kinds: kinds.into_iter().map(i32::from).collect(),
        keep_old: args.keep_old,
        deadline_seconds: 0,
    };
    let call = async |asked| client.replace_authorities(asked).await;
    let sent = send_with_approval_status(context, "rotate the authorities", asked, call).await;
    let (answer, was_approved) = sent?;
    if !answer.started && !was_approved {
        print_note("this rotation is already in progress; showing its status");
    }
    answer.replacement.ok_or_else(malformed)
}

async fn status(client: &mut ClusterClient<Channel>) -> Result<Option<wire::Replacement>, Failure> {
    let asked = client.get_status(wire::GetStatusRequest {});
    Ok(send_request("get the status", asked).await?.replacement)
}

/// Polls any reachable server until the rotation ends.
async fn wait(first: wire::Replacement, context: &Context) -> Result<(), Failure> {
    print_note(
        "Ctrl-C stops only this command. The rotation continues: follow it with `mintmark authority rotate \
         --status`, or abort it\nwith `mintmark authority rotate --abort`",
    );
    let started = first.started_at_ms;
    let (mut now, mut failures) = (first, 0);
    let mut told: Vec<String> = Vec::new();
    while now.ended_at_ms == 0 {
        let lines = progress(&now);
        for line in lines.iter().filter(|line| !told.contains(line)) {
            print_note(line);
        }
        told = lines;
        tokio::time::sleep(POLL_INTERVAL).await;
        match look(context).await {
            Ok(Some(next)) if next.started_at_ms == started => (now, failures) = (next, 0),
            Ok(Some(next)) if next.started_at_ms > started => {
                return Err(ended_otherwise(
                    "the rotation has ended, and another one was started",
                ));
            }
            // This server is not yet aware of the rotation.
            Ok(_) => {}
            Err(_) if failures < FAILURES_MAX => failures += 1,
            Err(failure) => {
                let what = "no server reports the rotation's progress";
                let next = "the rotation resumes when the cluster has a quorum: see `mintmark cluster status`, \
                     then `mintmark authority rotate --status`";
                return Err(
                    Failure::new(SERVERS_UNREACHABLE_CODE, Exit::Unavailable, what)
                        .with_reason(failure.reason())
                        .with_next_step(next),
                );
            }
        }
    }
    if now.aborted {
        return Err(ended_otherwise("the rotation was aborted"));
    }
    show(&now, context).await
}

async fn look(context: &Context) -> Result<Option<wire::Replacement>, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    status(&mut ClusterClient::new(channel)).await
}

fn ended_otherwise(how: &str) -> Failure {
    Failure::new(ABORTED_CODE, Exit::Conflict, how)
}

fn nothing_yet() -> Failure {
    let what = "no manual rotation has been started yet";
    Failure::new("MM-3542", Exit::NotFound, what)
}

fn malformed() -> Failure {
    invalid_response_error("the server's response contains no rotation")
}

/// Returns the unreachable servers that are blocking a running rotation.
async fn blocking_servers(replacement: &wire::Replacement, context: &Context) -> Vec<wire::Member> {
    if state_name(replacement) != "running" {
        return Vec::new();
    }
    // The rotation status has already been fetched, so it is still displayed if this request fails.
    let Ok(channel) = context.args.connect_server(&context.host).await else {
        return Vec::new();
    };
    let mut client = ClusterClient::new(channel);
    let status = send_request(
        "get the status",
        client.get_status(wire::GetStatusRequest {}),
    )
    .await;
    let mut members = status.map(|status| status.members).unwrap_or_default();
    members.retain(|member| {
        let name = format!("server/{}", member.node_id);
        let mut parts = replacement.parts.iter();
        member.silent && parts.any(|part| part.waiting_for.contains(&name))
    });
    members
}

async fn show(replacement: &wire::Replacement, context: &Context) -> Result<(), Failure> {
    let blocking = Box::pin(blocking_servers(replacement, context)).await;
    let blocked_by: Vec<&str> = blocking.iter().map(|one| one.name.as_str()).collect();
    let state = state_name(replacement);
    let parts = replacement.parts.iter();
    let record = record! {
        "state": state => label("rotation");
        "started_at": format_unix_millis(replacement.started_at_ms) => label("started");
        "ended_at": format_optional_unix_millis(replacement.ended_at_ms) => optional, optional_label("ended");
        "keep_old": replacement.keep_old;
        "parts": Vec::from_iter(parts.clone().map(describe_part));
        "blocked_by": blocked_by => omit_empty;
    };
    let progress = parts
        .clone()
        .map(|part| (kind_name(part.kind()), doing(part, replacement)));
    let (expected, next) = if let Some(wire::Member { name, node_id, .. }) = blocking.first() {
        let next = format!(
            "start {name}. Only if it is permanently lost, remove it: `mintmark cluster remove {node_id}`"
        );
        let names = blocked_by.join(", ");
        (Some(format!("unknown: no response from {names}")), next)
    } else {
        let end = parts.map(|part| part.expected_by_ms).max();
        let end = end.filter(|_| state == "running").map(format_unix_millis);
        (
            end.map(|end| format!("to finish by {end}")),
            next(replacement),
        )
    };
    let outlook = record! {
        _: expected => optional_label("expected");
        _: next => label("next");
    };
    context
        .output
        .print_record(&record.and_lines(progress).and(outlook))
}

fn describe_part(part: &Part) -> Record {
    record! {
        "kind": kind_name(part.kind());
        "phase": phase_name(part.phase());
        "successor": part.successor;
        "replaced": part.replaced;
        "agents": part.agents;
        "agents_done": part.agents_done;
        "waiting_for": part.waiting_for;
        "expected_by": format_unix_millis(part.expected_by_ms);
    }
}

/// Formats the progress, one line per kind of authority.
fn progress(replacement: &wire::Replacement) -> Vec<String> {
    let paused = if replacement.paused { " (paused)" } else { "" };
    let line = |part: &Part| {
        let doing = doing(part, replacement);
        format!("{}{paused}  {doing}", kind_name(part.kind()))
    };
    replacement.parts.iter().map(line).collect()
}

/// Describes the current phase for one kind of authority, and what it is waiting for.
fn doing(part: &Part, replacement: &wire::Replacement) -> String {
    if replacement.aborted && part.phase() != Phase::Done {
        return format!("stopped in phase {}", phase_name(part.phase()));
    }
    let done = format!("{} of {} agents", part.agents_done, part.agents);
    let what = match part.phase() {
        Phase::Prepare => "prepare: creating a new authority".to_owned(),
        Phase::Activate => format!("activate: {done} trust the new authority"),
        Phase::Taint if part.kind() == AuthorityKind::X509 => {
            format!("taint: {done} have renewed the old authority's SVIDs")
        }
        Phase::Taint => format!(
            "taint: the old authority's last token expires at {}",
            format_unix_millis(part.expected_by_ms)
        ),
        Phase::Done if replacement.keep_old => "done: the new authority is active".to_owned(),
        Phase::Done => "done: the old authority is no longer in use".to_owned(),
        Phase::Unspecified => "unknown".to_owned(),
    };
    if part.waiting_for.is_empty() {
        return what;
    }
    let named: Vec<_> = part.waiting_for.iter().take(NAMED_MAX).cloned().collect();
    let more = match part.waiting_for.len().saturating_sub(NAMED_MAX) {
        0 => "",
        _ => " and others",
    };
    format!("{what}; waiting for {}{more}", named.join(", "))
}

fn next(replacement: &wire::Replacement) -> String {
    let mut parts = replacement.parts.iter();
    let is_tainted = parts.any(|part| part.phase() == Phase::Taint);
    match state_name(replacement) {
        "running" => "follow it with `mintmark authority rotate --status --wait`",
        "paused" => "resume it with the command that started it, or abort it with `mintmark authority rotate --abort`",
        "aborted" if is_tainted => {
            "a tainted authority stays tainted: agents continue to renew the SVIDs it signed. It is removed from \
             the bundle when\nthe last of them expires, or when you revoke it: see `mintmark authority list`"
        }
        "aborted" => {
            "the old authorities stay active. Any prepared authority is activated on the normal schedule: \
             see\n`mintmark authority list`"
        }
        _ if replacement.keep_old => {
            "the old authorities are removed from the bundle when all of their SVIDs have expired"
        }
        _ => {
            "replace external copies of the bundle with the output of `mintmark bundle show`, and reissue\nany \
             SVIDs that you minted manually"
        }
    }
    .to_owned()
}

fn state_name(replacement: &wire::Replacement) -> &'static str {
    match replacement {
        one if one.aborted => "aborted",
        one if one.ended_at_ms != 0 => "finished",
        one if one.paused => "paused",
        _ => "running",
    }
}

fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Unspecified => "unknown",
        Phase::Prepare => "prepare",
        Phase::Activate => "activate",
        Phase::Taint => "taint",
        Phase::Done => "done",
    }
}

pub fn kind_name(kind: AuthorityKind) -> &'static str {
    match kind {
        AuthorityKind::Unspecified => "unknown",
        kind => mintmark_records::authority::authority_kind_name(kind),
    }
}
