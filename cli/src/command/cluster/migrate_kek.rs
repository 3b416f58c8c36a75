//! `mintmark cluster migrate-kek`: requests the migration, and reports each server's result.

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{
    GetStatusRequest, KekHealth, Member, MigrateKekRequest, MigrateKekResponse, Status,
};
use mintmark_records::format::FORMAT_KEK_CANCELLATION;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// Allows time for two key service timeouts, and for the result to reach the server being queried.
const WAIT_MAX: Duration = Duration::from_secs(90);
/// Servers probe each other every second, so one that has just restarted is still listed as unreachable.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const CANCEL: &str = "run `mintmark cluster migrate-kek --cancel`";
const CANCEL_DURING_UPGRADE: &str =
    "restore the previous `kek` section, and migrate to the previous key";
const UNVERIFIED: &str =
    "keep all keys, and run `mintmark doctor` on that machine before any restart";

/// Arguments of `mintmark cluster migrate-kek`.
#[derive(Debug, Args)]
pub struct MigrateKekArgs {
    /// Where to move the key-encryption key.
    #[arg(long, value_enum, required_unless_present = "cancel")]
    to: Option<Target>,
    /// Cancel the pending migration. Servers that have completed it keep their new key.
    #[arg(long, conflicts_with = "to")]
    cancel: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Target {
    /// All key services in `kek.services`. Each service wraps a separate copy of the key.
    KeyServices,
    /// The key file, credential or passphrase configured in `kek`.
    Local,
}

#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Done,
    Waiting,
    Unreachable,
    Failed(String),
}

/// Decides how long to wait for each server. Times count from the start of the migration.
#[derive(Default)]
struct Wait {
    last_reachable: BTreeMap<u64, Duration>,
}

impl Wait {
    fn continues(&mut self, node_id: u64, progress: &Progress, now: Duration) -> bool {
        let last_reachable = self.last_reachable.entry(node_id).or_default();
        if *progress != Progress::Unreachable {
            *last_reachable = now;
        }
        matches!(progress, Progress::Waiting | Progress::Unreachable)
            && now < WAIT_MAX.min(*last_reachable + RECONNECT_WAIT)
    }
}

pub async fn run(
    client: &mut ClusterClient<Channel>,
    args: &MigrateKekArgs,
    context: &Context,
) -> Result<(), Failure> {
    let can_cancel = get_status(client).await?.format >= FORMAT_KEK_CANCELLATION;
    // Release 0.4 would take a cancellation for a migration.
    if args.cancel && !can_cancel {
        let what = "`--cancel` is available only after the cluster's upgrade is finished";
        return Err(Failure::new(code::FORMAT, what).with_next_step(CANCEL_DURING_UPGRADE));
    }
    let how_to_cancel = if can_cancel {
        CANCEL
    } else {
        CANCEL_DURING_UPGRADE
    };
    let request = MigrateKekRequest {
        to_key_services: args.to == Some(Target::KeyServices),
        cancel: args.cancel,
    };
    let may_be_pending = |failure: Failure| {
        failure.with_next_step(format!(
            "keep all keys: the migration may be pending, which `mintmark doctor` shows. To cancel it, {how_to_cancel}"
        ))
    };
    let call = async |request| client.migrate_kek(request).await;
    let started =
        send_with_approval(context, "migrate the key-encryption key", request, call).await;
    let started = started.map_err(|failure| match failure.exit() {
        Exit::Timeout | Exit::Unavailable => may_be_pending(failure),
        _ => failure,
    })?;
    let members = wait_for_results(client, &started, request)
        .await
        .map_err(may_be_pending)?;
    check_results(&members, started.requested_at_ms, request, how_to_cancel)?;
    report(&members, args.cancel, context)
}

async fn get_status(client: &mut ClusterClient<Channel>) -> Result<Status, Failure> {
    send_request("get the status", client.get_status(GetStatusRequest {})).await
}

async fn wait_for_results(
    client: &mut ClusterClient<Channel>,
    started: &MigrateKekResponse,
    request: MigrateKekRequest,
) -> Result<Vec<Member>, Failure> {
    let (started_at, mut wait) = (Instant::now(), Wait::default());
    loop {
        let mut members = get_status(client).await?.members;
        members.retain(|member| started.node_ids.contains(&member.node_id));
        let mut is_waiting = false;
        for member in &members {
            let progress = progress(member, started.requested_at_ms, request);
            is_waiting |= wait.continues(member.node_id, &progress, started_at.elapsed());
        }
        if !is_waiting {
            return Ok(members);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check_results(
    members: &[Member],
    requested_at_ms: i64,
    request: MigrateKekRequest,
    how_to_cancel: &str,
) -> Result<(), Failure> {
    let problems = members.iter().filter_map(|member| {
        let problem = match progress(member, requested_at_ms, request) {
            Progress::Done => return None,
            Progress::Waiting => "it has not reported a result yet".to_owned(),
            Progress::Unreachable => {
                "it is unreachable, and will continue when it reconnects".to_owned()
            }
            Progress::Failed(problem) => problem,
        };
        Some(about(member, &problem))
    });
    let problems: Vec<String> = problems.collect();
    if problems.is_empty() {
        return Ok(());
    }
    let mut next = "keep all keys, old and new. These servers retry automatically, or at once if you run the command \
        again, and `mintmark doctor` warns until they finish".to_owned();
    if !request.cancel {
        next = format!("{next}. To cancel the migration, {how_to_cancel}");
    }
    let subject = if request.cancel {
        "cancellation"
    } else {
        "migration"
    };
    let (failed, all) = (problems.len(), members.len());
    let what = format!("the {subject} is pending on {failed} of {all} servers");
    Err(Failure::new(code::KEK_MIGRATION_PENDING, what)
        .with_reason(problems.join("\n"))
        .with_next_step(next))
}

fn progress(member: &Member, requested_at_ms: i64, request: MigrateKekRequest) -> Progress {
    let superseded = || Progress::Failed("a later request has replaced this one".to_owned());
    match kek_health(member).filter(|kek| kek.migration_at_ms >= requested_at_ms) {
        None if member.silent => Progress::Unreachable,
        None => Progress::Waiting,
        Some(kek) if kek.migration_at_ms > requested_at_ms => superseded(),
        Some(kek) if !kek.migration_error.is_empty() => Progress::Failed(format!(
            "{}. Next, {}",
            kek.migration_error,
            next_step(member)
        )),
        Some(_) if request.cancel => Progress::Done,
        Some(kek)
            if kek.migration_cancelled || kek.copies.is_empty() == request.to_key_services =>
        {
            superseded()
        }
        Some(_) => Progress::Done,
    }
}

fn kek_health(member: &Member) -> Option<&KekHealth> {
    member.health.as_ref()?.kek.as_ref()
}

fn is_skipped(member: &Member) -> bool {
    kek_health(member).is_some_and(|kek| kek.migration_skipped)
}

fn about(member: &Member, text: &str) -> String {
    format!("{} {}: {text}", member.node_id, member.name)
}

fn next_step(member: &Member) -> &str {
    let step = kek_health(member).map(|kek| kek.migration_next_step.as_str());
    step.filter(|step| !step.is_empty()).unwrap_or(UNVERIFIED)
}

/// Returns one line if all servers give the same advice, and otherwise one for each.
fn next_steps(members: &[Member]) -> Vec<String> {
    match members.first().map(next_step) {
        Some(step) if members.iter().all(|one| next_step(one) == step) => vec![step.to_owned()],
        _ => members
            .iter()
            .map(|one| about(one, next_step(one)))
            .collect(),
    }
}

/// Returns the key services that wrap a member's KEK, according to the member's latest report.
pub(super) fn service_names(member: &Member) -> Vec<&str> {
    let kek = member.health.iter().flat_map(|health| &health.kek);
    let copies = kek.flat_map(|kek| &kek.copies);
    copies.map(|copy| copy.service.as_str()).collect()
}

fn report(members: &[Member], is_cancelled: bool, context: &Context) -> Result<(), Failure> {
    let line = |member: &Member| match service_names(member).as_slice() {
        [] if is_skipped(member) => about(
            member,
            "unchanged, still the key that it received at startup",
        ),
        [] => about(member, "local key"),
        names => about(member, &names.join(", ")),
    };
    let describe = |member: &Member| {
        record! { "node_id": member.node_id; "name": member.name; "kek_services": service_names(member) }
    };
    let is_unchanged = is_cancelled || members.iter().all(is_skipped);
    let title = if is_unchanged { "in use" } else { "migrated" };
    context.output.print_record(&record! {
        "servers": Vec::from_iter(members.iter().map(describe));
        _: Vec::from_iter(members.iter().map(line)) => label(title);
        "next_steps": next_steps(members) => label("next");
    })
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::cluster::v1::{Health, KekCopy};

    use super::*;

    #[test]
    fn a_rotation_that_was_cancelled_meanwhile_is_not_reported_as_done() {
        let is_done = |migration_at_ms, migration_cancelled| {
            let kek = Some(KekHealth {
                copies: vec![KekCopy::default()],
                migration_at_ms,
                migration_cancelled,
                ..KekHealth::default()
            });
            let member = Member {
                health: Some(Health {
                    kek,
                    ..Health::default()
                }),
                ..Member::default()
            };
            progress(
                &member,
                5,
                MigrateKekRequest {
                    to_key_services: true,
                    cancel: false,
                },
            ) == Progress::Done
        };
        assert!(is_done(5, false) && !is_done(5, true) && !is_done(6, false));
    }

    #[test]
    fn a_server_has_time_to_reconnect_whenever_it_becomes_unreachable() {
        let (mut wait, at) = (Wait::default(), Duration::from_secs);
        assert!(wait.continues(1, &Progress::Unreachable, at(4)));
        assert!(wait.continues(2, &Progress::Waiting, at(30)));
        assert!(!wait.continues(1, &Progress::Unreachable, at(30)));
        assert!(wait.continues(2, &Progress::Unreachable, at(34)));
        assert!(!wait.continues(2, &Progress::Unreachable, at(35)));
        assert!(!wait.continues(3, &Progress::Waiting, WAIT_MAX));
    }
}
