//! `mintmark authority rotate`: rotates authorities and reissues the SVIDs they signed.
//!
//! The rotation is performed by the cluster, so the command can be interrupted and rerun at any time.

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::party_names::PartyNames;
use mintmark_cli_common::record;
use mintmark_cli_common::rotation_progress::{awaited_parties, describe_step, phase_name};
use mintmark_client::approvals::{send_with_approval, send_with_approval_status};
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::DurationText;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::control_replacement_request::Order;
use mintmark_proto::mintmark::cluster::v1::replacement::{Part, Phase};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

use super::pods::{RootChange, fetch_pod_notices};
use super::progress::{ProgressWatch, fetch_status, poll_status};

/// Arguments of `mintmark authority rotate`.
#[derive(Debug, Args)]
pub struct RotateArgs {
    /// Authorities to rotate.
    #[arg(long, value_enum, default_value_t = AuthorityKindsArg::All)]
    kind: AuthorityKindsArg,
    /// Keep the old authorities in the bundle until everything they signed has expired, instead of tainting and
    /// revoking them. Recommended for routine rotations, because it cuts no requests.
    #[arg(long)]
    keep_old: bool,
    /// Skip agents and servers that delay a step for this long. Also applies to a running rotation. The default is 2m.
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["status", "pause", "abort"])]
    deadline: Option<DurationText>,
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
        status(client).await?.ok_or_else(no_manual_rotation_error)?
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
    // 0 would select the default, instead of being refused as too short.
    let deadline_seconds = args
        .deadline
        .as_ref()
        .map_or(0, |one| one.0.as_secs().max(1));
    let asked = wire::ReplaceAuthoritiesRequest {
        kinds: kinds.into_iter().map(i32::from).collect(),
        keep_old: args.keep_old,
        deadline_seconds,
    };
    let call = async |asked| client.replace_authorities(asked).await;
    let sent = send_with_approval_status(context, "rotate the authorities", asked, call).await;
    let (answer, was_approved) = sent?;
    let replacement = answer.replacement.ok_or_else(malformed)?;
    if !answer.started && !was_approved {
        print_note("this rotation is already in progress; showing its status");
        if replacement.parts.iter().any(is_x509_done) {
            print_note(
                "it has already replaced the X.509 authority. To replace that again, for example after a ban, run\n\
                 `mintmark authority rotate --abort`, and repeat this command",
            );
        }
    }
    if args.includes_x509() && !args.keep_old {
        print_note(
            "this rotation revokes the old X.509 authority, which cuts streams and long requests of workloads that enforce\n\
             revocation, as the Rust library does. For routine rotations, use `mintmark authority rotate --keep-old`",
        );
    }
    if deadline_seconds != 0 && replacement.deadline_seconds == 0 {
        print_note("warning: this server runs an older release, and ignored --deadline");
    }
    Ok(replacement)
}

fn is_x509_done(part: &Part) -> bool {
    part.kind() == AuthorityKind::X509 && part.phase() == Phase::Done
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
    let (mut now, mut watch) = (first, ProgressWatch::default());
    while now.ended_at_ms == 0 {
        let (channel, status) = poll_status(context).await?;
        match status.replacement {
            Some(next) if next.started_at_ms == started => now = next,
            Some(next) if next.started_at_ms > started => {
                return Err(unexpected_outcome_error(
                    "the rotation has ended, and another one was started",
                ));
            }
            // This server is not yet aware of the rotation.
            _ => {}
        }
        if now.ended_at_ms == 0 {
            watch.print_rotation(&channel, &status.members, &now).await;
        }
    }
    if now.aborted {
        return Err(unexpected_outcome_error("the rotation was aborted"));
    }
    show(&now, context).await
}

fn unexpected_outcome_error(how: &str) -> Failure {
    Failure::new(code::ROTATION_ABORTED, how)
}

fn no_manual_rotation_error() -> Failure {
    let what = "no manual rotation has been started yet";
    Failure::new(code::NO_ROTATION, what)
}

fn malformed() -> Failure {
    invalid_response_error("the server's response contains no rotation")
}

/// Returns the unreachable servers that are blocking a running rotation.
fn blocking_servers(
    replacement: &wire::Replacement,
    mut members: Vec<wire::Member>,
) -> Vec<wire::Member> {
    let is_running = state_name(replacement) == "running";
    members.retain(|member| {
        let name = format!("server/{}", member.node_id);
        let mut parts = replacement.parts.iter();
        is_running && member.silent && parts.any(|part| part.waiting_for.contains(&name))
    });
    members
}

async fn show(replacement: &wire::Replacement, context: &Context) -> Result<(), Failure> {
    let (mut names, mut blocking, mut pods) = (PartyNames::default(), Vec::new(), Vec::new());
    // The rotation status has already been fetched, so it is still displayed if this request fails.
    if let Ok((channel, status)) = Box::pin(fetch_status(context)).await {
        names = PartyNames::fetch(&channel, &status.members, &awaited_parties(replacement)).await;
        blocking = blocking_servers(replacement, status.members);
        if replacement.parts.iter().any(is_x509_done) && !replacement.keep_old {
            let since = Timestamp::from_unix_millis(replacement.ended_at_ms);
            let change = RootChange::Rotated((replacement.ended_at_ms != 0).then_some(since));
            pods = fetch_pod_notices(channel, change, context).await;
        }
    }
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
    let progress = parts.clone().map(|part| {
        (
            kind_name(part.kind()),
            describe_step(part, replacement, &names),
        )
    });
    let has_deadline = parts.clone().any(|part| part.deadline_ms != 0);
    let end = parts.map(|part| part.expected_by_ms).max();
    let end = end.filter(|_| state == "running").map(format_unix_millis);
    let expected = end.map(|end| format!("to finish by {end}"));
    let (expected, next) = if let Some(wire::Member { name, node_id, .. }) = blocking.first() {
        let next = format!(
            "start {name}. Only if it is permanently lost, remove it: `mintmark cluster remove {node_id}`"
        );
        let end = expected
            .as_deref()
            .filter(|_| has_deadline)
            .unwrap_or("unknown");
        (
            Some(format!("{end}: no response from {}", blocked_by.join(", "))),
            next,
        )
    } else {
        (expected, next(replacement))
    };
    let outlook = record! {
        _: expected => optional_label("expected");
        _: next => label("next");
    };
    context
        .output
        .print_record(&record.and_lines(progress).and(outlook).and_lines(pods))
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
        "waiting_count": part.waiting_count.max(part.waiting_for.len() as u64);
        "awaits_capacity": part.awaits_capacity;
        "deadline": format_optional_unix_millis(part.deadline_ms) => optional;
        "expected_by": format_unix_millis(part.expected_by_ms);
    }
}

fn next(replacement: &wire::Replacement) -> String {
    let mut parts = replacement.parts.iter();
    let is_tainted =
        parts.any(|part| part.kind() == AuthorityKind::X509 && part.phase() == Phase::Taint);
    match state_name(replacement) {
        "running" => "follow it with `mintmark authority rotate --status --wait`",
        "paused" => "resume it with the command that started it, or abort it with `mintmark authority rotate --abort`",
        "aborted" if is_tainted => {
            "a tainted authority stays tainted: agents continue to renew the SVIDs it signed. It is removed from \
             the bundle when\nthe last of them expires, or when you revoke it: see `mintmark authority list`"
        }
        "aborted" => {
            "authorities that were not replaced yet stay active. The remaining steps follow the normal schedule: \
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

pub fn kind_name(kind: AuthorityKind) -> &'static str {
    match kind {
        AuthorityKind::Unspecified => "unknown",
        kind => mintmark_records::authority::authority_kind_name(kind),
    }
}
