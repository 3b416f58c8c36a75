//! `mintmark cluster migrate-kek`: requests the migration, and reports each server's result.

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, Member, MigrateKekRequest};
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

/// Allows time for two key service timeouts, and for the result to reach the server being queried.
const WAIT_MAX: Duration = Duration::from_secs(90);
/// Servers probe each other every second, so one that has just restarted is still listed as unreachable.
const RECONNECT_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `mintmark cluster migrate-kek`.
#[derive(Debug, Args)]
pub struct MigrateKekArgs {
    /// Where to move the key-encryption key.
    #[arg(long, value_enum)]
    to: Target,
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
    let to_key_services = args.to == Target::KeyServices;
    let call = async |request| client.migrate_kek(request).await;
    let request = MigrateKekRequest { to_key_services };
    let started =
        send_with_approval(context, "migrate the key-encryption key", request, call).await?;
    let progress = |member: &Member| progress(member, started.requested_at_ms, to_key_services);
    let (started_at, mut wait) = (Instant::now(), Wait::default());
    let members = loop {
        let status = client.get_status(GetStatusRequest {});
        let mut members = send_request("follow the migration", status).await?.members;
        members.retain(|member| started.node_ids.contains(&member.node_id));
        let mut is_waiting = false;
        for member in &members {
            is_waiting |= wait.continues(member.node_id, &progress(member), started_at.elapsed());
        }
        if !is_waiting {
            break members;
        }
        sleep(POLL_INTERVAL).await;
    };
    let problems = members.iter().filter_map(|member| {
        let problem = match progress(member) {
            Progress::Done => return None,
            Progress::Waiting => "it has not reported a result yet".to_owned(),
            Progress::Unreachable => {
                "it is unreachable, and will migrate when it reconnects".to_owned()
            }
            Progress::Failed(problem) => problem,
        };
        Some(format!("{} {}: {problem}", member.node_id, member.name))
    });
    let problems: Vec<String> = problems.collect();
    if problems.is_empty() {
        return report(&members, to_key_services, context);
    }
    let (failed, all) = (problems.len(), members.len());
    let what = format!("the migration is incomplete on {failed} of {all} servers");
    Err(Failure::new("MM-3810", Exit::Failure, what)
        .with_reason(problems.join("\n"))
        .with_next_step(
            "keep the previous key and its settings, which these servers still use. Fix the problem, then run the command again",
        ))
}

fn progress(member: &Member, requested_at_ms: i64, to_key_services: bool) -> Progress {
    let kek = member
        .health
        .as_ref()
        .and_then(|health| health.kek.as_ref());
    match kek.filter(|kek| kek.migration_at_ms >= requested_at_ms) {
        None if member.silent => Progress::Unreachable,
        None => Progress::Waiting,
        Some(kek) if !kek.migration_error.is_empty() => {
            Progress::Failed(kek.migration_error.clone())
        }
        Some(kek) if kek.copies.is_empty() == to_key_services => {
            Progress::Failed("a later migration has reversed this one".to_owned())
        }
        Some(_) => Progress::Done,
    }
}

/// Returns the key services that wrap a member's KEK, according to the member's latest report.
pub(super) fn service_names(member: &Member) -> Vec<&str> {
    let kek = member.health.iter().flat_map(|health| &health.kek);
    let copies = kek.flat_map(|kek| &kek.copies);
    copies.map(|copy| copy.service.as_str()).collect()
}

fn report(members: &[Member], to_key_services: bool, context: &Context) -> Result<(), Failure> {
    let line = |member: &Member| {
        let protection = match to_key_services {
            true => service_names(member).join(", "),
            false => "local key".to_owned(),
        };
        format!("{} {}: {protection}", member.node_id, member.name)
    };
    let describe = |member: &Member| {
        record! { "node_id": member.node_id; "name": member.name; "kek_services": service_names(member) }
    };
    let next = match to_key_services {
        true => {
            "the local keys no longer unseal the vaults: delete the old key files and passphrases"
        }
        false => "remove `kek.services` from each server's configuration",
    };
    context.output.print_record(&record! {
        "servers": Vec::from_iter(members.iter().map(describe));
        _: Vec::from_iter(members.iter().map(line)) => label("migrated");
        _: next => label("next");
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
