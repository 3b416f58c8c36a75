//! Recovers a cluster after losing servers or data.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ca_server::config::Config;
use ca_server::restore;
use clap::Args;
use mintmark_backup::restore::RestoreReport;
use mintmark_backup::restore::denials::LostDenial;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::LocalBoxFuture;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::signin::v1::ListKeysRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use tonic::transport::Channel;

use crate::backup::restore_report::{
    confirm_time_reset, print_restore_report, restore_failure, with_remaining_steps,
};
use crate::backup::{LostDenialsArgs, api_key_ids, check_no_server_runs};
use crate::credential_disk::with_credentials;
use crate::stopped_server::{give_files_to_service_user, load_stopped_server_config};

/// Arguments of `mintmark cluster recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Configuration file of the remaining server.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Flags that control the handling of denials recorded only on the lost servers.
    #[command(flatten)]
    pub lost: LostDenialsArgs,
    /// Continue even if another server of this cluster is still running.
    #[arg(long)]
    pub force: bool,
}

/// Runs `mintmark cluster recover`.
pub fn recover(args: RecoverArgs, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let context = &*with_credentials(context);
        let config = load_stopped_server_config(&args.config, context)?;
        let report = from_survivor(&args, &config, context).await;
        give_files_to_service_user(&config, &args.config, context)?;
        match report? {
            Some(report) => print_restore_report(&report, &args.config, context),
            None => Ok(()),
        }
    })
}

/// Returns no report for a dry run, which prints its own table.
async fn from_survivor(
    args: &RecoverArgs,
    config: &Config,
    context: &Context,
) -> Result<Option<RestoreReport>, Failure> {
    let found = restore::inspect_survivor(&context.host, config).await;
    let found = found.map_err(|error| restore_failure(&error))?;
    let (state, lost) = (&found.state, &args.lost);
    let period = lost
        .read_log_copy(state, config, &BTreeMap::new(), context)
        .await?;
    if !args.force {
        let checked =
            check_no_server_runs(context, state, config, found.pin, Some(found.node_id)).await;
        checked.or_else(|refusal| lost.refuse_unless_dry_run(refusal))?;
    }
    confirm_time_reset(state, context.now(), lost.is_dry_run())?;
    if lost.is_dry_run() {
        let keys = api_key_ids(state);
        let denials = lost.selected_denials(period.as_ref(), &keys, context)?;
        drop(found);
        let report = restore::dry_run::from_survivor(&context.host, config, &denials).await;
        let report = report.map_err(|error| restore_failure(&error))?;
        lost.print_summary(period.as_ref(), &report.manual_denials, keys.len(), context)?;
        return Ok(None);
    }
    let denials = lost.denials_to_repeat(
        period.as_ref(),
        state.last_command_time(),
        api_key_ids(state),
        context,
    )?;
    drop(found);
    let report = restore::restore_from_survivor(&context.host, config, &denials);
    let report = Box::pin(report).await;
    report.map(Some).map_err(|error| restore_failure(&error))
}

/// Runs `mintmark cluster confirm-restore`.
pub fn confirm_restore<'a>(
    client: &'a mut ClusterClient<Channel>,
    lost_denials_args: &'a LostDenialsArgs,
    context: &'a Context,
) -> LocalBoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let status = client.get_status(wire::GetStatusRequest {});
        let status = send_request("get the status", status).await?;
        let since = status
            .hold
            .map_or(status.started_at_ms, |hold| hold.since_ms);
        let channel = context.args.connect_server(&context.host).await?;
        let size = status.audit_size;
        let period = lost_denials_args
            .read_log_copy_with_server(channel.clone(), size, context)
            .await?;
        let keys = match period {
            Some(_) => Vec::new(),
            None => keys_at(channel).await?,
        };
        if lost_denials_args.is_dry_run() {
            let denials = lost_denials_args.selected_denials(period.as_ref(), &keys, context)?;
            let manual = preview(client, denials).await?;
            return lost_denials_args.print_summary(period.as_ref(), &manual, keys.len(), context);
        }
        let since = Timestamp::from_unix_millis(since);
        let denials = lost_denials_args.denials_to_repeat(period.as_ref(), since, keys, context)?;
        let denials = denials.into_iter().map(wire::LostDenial::from);
        let asked = wire::ConfirmRestoreRequest {
            denials: denials.collect(),
        };
        let call = async |asked| client.confirm_restore(asked).await;
        let confirmed = send_with_approval(context, "confirm the restore", asked, call).await?;
        let left = confirmed.by_hand.into_iter().map(LostDenial::from);
        let left: Vec<_> = left.collect();
        let applied = confirmed.applied_denials;
        let result = record! {
            "epoch": confirmed.epoch => label("epoch");
            "applied_denials": applied => label("revocations"), text(format!("{applied} reapplied"));
        };
        let next = "agents reconnect automatically: see `mintmark agent list`";
        context
            .output
            .print_record(&with_remaining_steps(result, &left, next))
    })
}

/// Queries the server for the denials that it would be unable to replay exactly. Servers running release 0.3 do not
/// support this query.
async fn preview(
    client: &mut ClusterClient<Channel>,
    denials: Vec<LostDenial>,
) -> Result<Vec<LostDenial>, Failure> {
    let denials = denials.into_iter().map(Into::into).collect();
    let asked = client.preview_restore(wire::ConfirmRestoreRequest { denials });
    let by_hand = match asked.await {
        Ok(response) => response.into_inner().by_hand,
        Err(status) if status.code() == tonic::Code::Unimplemented => Vec::new(),
        Err(status) => return Err(Failure::from_status("preview the restore", &status)),
    };
    Ok(by_hand.into_iter().map(LostDenial::from).collect())
}

/// Lists the IDs of a running cluster's API keys.
async fn keys_at(server: Channel) -> Result<Vec<String>, Failure> {
    let mut client = SignInClient::new(server);
    let asked = client.list_keys(ListKeysRequest {});
    let keys = send_request("list the API keys", asked).await?.keys;
    Ok(keys.into_iter().map(|key| key.id).collect())
}
