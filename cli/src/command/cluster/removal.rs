//! `mintmark cluster remove`.
//!
//! The command reports how the removal affects the quorum and federation partners. It never prompts for confirmation,
//! because it is also used in scripts.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{RemoveServerRequest, RemoveServerResponse};
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use tonic::transport::Channel;

use super::compromise;
use crate::command::federation::partners::{AuthorityChange, announce_to_operator};

/// Arguments of `mintmark cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Node ID of the server, from `mintmark cluster status`.
    #[arg(value_name = "NODE_ID", value_parser = clap::value_parser!(u64).range(1..))]
    node_id: u64,
    /// Revoke the server's keys without waiting for offline nodes, void unused join tokens, and list the manual steps.
    #[arg(long)]
    compromised: bool,
    /// Show progress until the compromised keys are revoked.
    #[arg(long, requires = "compromised")]
    wait: bool,
    /// Remove the server even if too few other servers are reachable. It stops issuing immediately, and leaves the
    /// cluster once they are back online.
    #[arg(long)]
    force: bool,
}

pub async fn run(
    client: &mut ClusterClient<Channel>,
    args: &RemoveArgs,
    context: &Context,
) -> Result<(), Failure> {
    let RemoveArgs {
        node_id,
        compromised,
        force,
        wait,
    } = *args;
    let change = if compromised {
        AuthorityChange::Compromise(AuthorityKind::X509)
    } else {
        AuthorityChange::Planned
    };
    announce_to_operator(context.args.connect_server(&context.host).await?, change).await;
    let asked = RemoveServerRequest {
        node_id,
        compromised,
        force,
    };
    let call = async |asked| client.remove_server(asked).await;
    let removed = send_with_approval(context, "remove the server", asked, call).await?;
    let steps = if compromised {
        Box::pin(compromise::follow(node_id, &removed, wait, context)).await?
    } else {
        vec![("next", removal_status_text(&removed).to_owned())]
    };
    let record = record! {
        "node_id": node_id => label("removed"), text(format!("node {node_id}"));
        "has_left": removed.has_left || wait;
        "pinned_agents": removed.pinned_agents => omit_empty;
        "staying_voters": removed.staying_voters;
        _: quorum_warning(removed.staying_voters) => optional_label("left");
    };
    context.output.print_record(&record.and_lines(steps))
}

/// Returns a warning if too few voters remain to tolerate a failure.
fn quorum_warning(voters: u32) -> Option<&'static str> {
    match voters {
        1 => Some(
            "one voting server: if it fails, the cluster stops. Add another: `mintmark token server`",
        ),
        2 => Some(
            "two voting servers: if either fails, the cluster stops. Add another: `mintmark token server`",
        ),
        _ => None,
    }
}

fn removal_status_text(removed: &RemoveServerResponse) -> &'static str {
    if removed.has_left {
        "it was removed, and the cluster is rotating its authorities: see `mintmark authority list`. An \
             authority from an offline CA stays active until you import a successor"
    } else {
        compromise::NOT_LEFT_YET
    }
}
