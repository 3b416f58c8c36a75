//! Follows a job that the cluster performs, through any reachable server, and prints what changes.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::party_names::PartyNames;
use mintmark_cli_common::rotation_progress::{
    ADD_CAPACITY, awaited_parties, describe_step, is_missing_most_agents,
};
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, Member, Replacement, Status};
use tonic::transport::Channel;

use super::rotate::kind_name;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of consecutive polling failures. This allows enough time for the cluster to recover from losing its
/// leader.
const FAILURES_MAX: u32 = 60;

#[derive(Debug, Default)]
pub struct ProgressWatch {
    printed: Vec<String>,
}

impl ProgressWatch {
    pub async fn print_rotation(
        &mut self,
        channel: &Channel,
        members: &[Member],
        replacement: &Replacement,
    ) {
        let names = PartyNames::fetch(channel, members, &awaited_parties(replacement)).await;
        let paused = if replacement.paused { " (paused)" } else { "" };
        let lines = replacement.parts.iter().map(|part| {
            let step = describe_step(part, replacement, &names);
            format!("{}{paused}  {step}", kind_name(part.kind()))
        });
        let needs_attention = replacement.parts.iter().any(is_missing_most_agents);
        let advice = needs_attention
            .then(|| "most agents are missing: `mintmark doctor` shows how to proceed".to_owned());
        let is_too_slow = replacement.parts.iter().any(|part| part.agents_at_risk > 0);
        let warning = is_too_slow.then(|| format!("warning: {ADD_CAPACITY}"));
        self.print(lines.chain(advice).chain(warning).collect());
    }

    /// Prints the lines that the previous call did not have.
    pub fn print(&mut self, lines: Vec<String>) {
        for line in lines.iter().filter(|line| !self.printed.contains(line)) {
            print_note(line);
        }
        self.printed = lines;
    }
}

/// Waits for the polling interval, and then until a server returns its status.
pub async fn poll_status(context: &Context) -> Result<(Channel, Status), Failure> {
    let mut failures = 0;
    let failure = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match Box::pin(fetch_status(context)).await {
            Ok(fetched) => return Ok(fetched),
            Err(_) if failures < FAILURES_MAX => failures += 1,
            Err(failure) => break failure,
        }
    };
    let what = "no server reports the rotation's progress";
    let next = "the rotation resumes when the cluster has a quorum: see `mintmark cluster status`, \
         then `mintmark authority rotate --status`";
    Err(Failure::new(code::PROGRESS_UNAVAILABLE, what)
        .with_reason(failure.reason())
        .with_next_step(next))
}

pub async fn fetch_status(context: &Context) -> Result<(Channel, Status), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel.clone());
    let status = send_request("get the status", client.get_status(GetStatusRequest {})).await?;
    Ok((channel, status))
}
