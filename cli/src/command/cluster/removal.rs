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

use crate::command::federation::partners::{AuthorityChange, announce_to_operator};

/// Arguments of `mintmark cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Node ID of the server, from `mintmark cluster status`.
    #[arg(value_name = "NODE_ID", value_parser = clap::value_parser!(u64).range(1..))]
    node_id: u64,
    /// Treat the server's keys as compromised, and also rotate the trust domain key.
    #[arg(long)]
    compromised: bool,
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
    } = *args;
    let change = match compromised {
        true => AuthorityChange::Compromise(AuthorityKind::X509),
        false => AuthorityChange::Planned,
    };
    announce_to_operator(context.args.connect_server(&context.host).await?, change).await;
    let asked = RemoveServerRequest {
        node_id,
        compromised,
        force,
    };
    let call = async |asked| client.remove_server(asked).await;
    let removed = send_with_approval(context, "remove the server", asked, call).await?;
    let update_pins = (!removed.pinned_agents.is_empty()).then(|| {
        format!(
            "these agents pin the trust-domain key. Once `mintmark cluster status` shows a new `join pin`, set \
             it as trust_domain_key in their configurations:\n{}",
            removed.pinned_agents.join("\n")
        )
    });
    context.output.print_record(&record! {
        "node_id": node_id => label("removed"), text(format!("node {node_id}"));
        "has_left": removed.has_left;
        "pinned_agents": removed.pinned_agents => omit_empty;
        "staying_voters": removed.staying_voters;
        _: quorum_warning(removed.staying_voters) => optional_label("left");
        _: outlook(&removed, compromised) => label("next");
        _: update_pins => optional_label("then");
    })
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

fn outlook(removed: &RemoveServerResponse, compromised: bool) -> &'static str {
    match (removed.has_left, compromised) {
        (true, true) => {
            "rotate all authorities that it had access to: `mintmark authority rotate --wait`"
        }
        (true, false) => {
            "it was removed, and the cluster is rotating its authorities: see `mintmark authority list`. An \
             authority from an offline CA stays active until you import a successor"
        }
        (false, _) => {
            "it will be removed once a majority of the other servers is reachable: see `mintmark cluster status`"
        }
    }
}
