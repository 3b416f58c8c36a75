//! Reports cloned nodes and the problems that agents report, with one finding for each kind of problem.

use std::collections::BTreeMap;

use mintmark_cli_common::agent_presence::node_name;
use mintmark_cli_common::summary::summarize;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{AgentSight, FindAgentsRequest};
use mintmark_proto::node_health::NodeProblemKind;
use tonic::transport::Channel;

use super::daemon::{with_expiry_advice, with_panic_advice};
use crate::finding::{Finding, Severity};

pub const ATTESTOR_OUTAGE_EFFECT: &str =
    "open streams keep their identities, but new callers that may need these selectors get none";

pub(super) async fn findings(channel: Channel) -> Result<Vec<Finding>, Failure> {
    let listed = fetch_all(move |token| fetch_page(channel.clone(), token)).await;
    let agents = match listed {
        // Such a release has no reports.
        Err(failure) if failure.is_unknown_method() => Vec::new(),
        listed => listed?,
    };
    let mut by_kind = BTreeMap::<_, Vec<String>>::new();
    for agent in agents.iter().filter(|agent| !agent.departed) {
        for (kind, text) in agent.problems() {
            by_kind
                .entry(kind)
                .or_default()
                .push(format!("{}: {text}", node_name(agent)));
        }
    }
    let findings = by_kind
        .into_iter()
        .map(|(kind, nodes)| finding(kind, summarize(&nodes, "; ")));
    Ok(findings.collect())
}

async fn fetch_page(
    channel: Channel,
    page_token: String,
) -> Result<(Vec<AgentSight>, String), Failure> {
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let request = FindAgentsRequest {
        only_with_problems: true,
        page_token,
        ..FindAgentsRequest::default()
    };
    // A local read also works without a quorum.
    let page = Consistency::Local.send_request("find agents", request, |request| {
        client.find_agents(request)
    });
    let mut page = page.await?;
    let agents = Vec::from_iter(page.agents.into_iter().filter_map(|one| one.sight));
    // An older server ignores the filter, and has no reports on later pages either.
    if agents.iter().all(|agent| agent.problems().is_empty()) {
        page.next_page_token.clear();
    }
    Ok((agents, page.next_page_token))
}

/// Adds the effect and the remedy to a problem. It is only a warning, so that no node can fail a check of the cluster.
pub fn finding(kind: NodeProblemKind, what: String) -> Finding {
    match kind {
        NodeProblemKind::Clock => Finding::new("node-clocks", Severity::Warning, what)
            .with_reason("the node may reject new SVIDs and the servers' certificates as expired or not valid yet")
            .fix("timedatectl set-ntp true # on the node"),
        NodeProblemKind::Attestor => Finding::new("node-attestors", Severity::Warning, what)
            .with_reason(ATTESTOR_OUTAGE_EFFECT)
            .fix("restore this dependency on the node, but leave the agent running: a restart closes the open streams"),
        NodeProblemKind::Storage => Finding::new("node-storage", Severity::Warning, what)
            .with_reason("the agent serves from memory, but it delays CA rotations and may fail at its next start")
            .fix("repair the disk or the directory on the node, and leave the agent running: it saves its state again"),
        NodeProblemKind::ResponseSize => Finding::new("node-responses", Severity::Warning, what)
            .with_reason("a client with the default limit rejects the whole response, and gets no SVIDs")
            .fix("narrow the selectors so that the workload matches fewer entries, or raise the client's receive limit"),
        NodeProblemKind::Panic => with_panic_advice(Finding::new("node-panics", Severity::Warning, what)),
        NodeProblemKind::Expiry => with_expiry_advice(Finding::new("node-expiry", Severity::Warning, what)),
        NodeProblemKind::Cloned => Finding::new("node-clones", Severity::Warning, what)
            .with_reason("each renewal by one copy locks the others out, so their workloads lose their SVIDs")
            .fix("stop the agent on each copy, and join it as a new node: see `mintmark help runbooks/node-problems`"),
    }
}
