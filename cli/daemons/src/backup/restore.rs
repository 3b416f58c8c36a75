//! `mintmark backup restore`: restores the cluster from a backup.

use std::path::PathBuf;
use std::time::Duration;

use ca_server::config::Config;
use ca_server::restore::{self, dry_run, source_cluster};
use clap::Args;
use mintmark_backup::content::VerifiedBackup;
use mintmark_backup::restore::ExaminedBackup;
use mintmark_backup::restore::denials::LostDenial;
use mintmark_backup::restore::log_copy::LostPeriod;
use mintmark_cli_common::context::Context;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::duration::DurationText;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_proto::code;
use mintmark_state::State;

use super::federation_notice::restore_notice;
use super::lost_denials::LostDenialsArgs;
use super::open_backup::BackupFileArgs;
use super::restore_report::{confirm_time_reset, print_restore_report, restore_failure};
use crate::credential_disk::with_credentials;
use crate::stopped_server::{give_files_to_service_user, load_stopped_server_config};

/// Arguments of `mintmark backup restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    opening: BackupFileArgs,
    /// Configuration file of the new server.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Handling of denials made after the backup.
    #[command(flatten)]
    lost: LostDenialsArgs,
    /// Restore even if a server of this cluster is still running.
    #[arg(long)]
    force: bool,
}

pub fn restore(args: RestoreArgs, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let context = &*with_credentials(context);
        let (path, lost) = (args.config, args.lost);
        let config = load_stopped_server_config(&path, context)?;
        let backup = args.opening.load_keys(context)?;
        backup.check_rereadable()?;
        let ExaminedBackup {
            verified,
            last_leaves,
        } = backup.verify().await?;
        let period = lost
            .read_log_copy(&verified.state, &config, &last_leaves, context)
            .await?;
        if backup.pin.is_none() {
            check_origin(&verified, &config, period.as_ref())?;
        }
        let restorable = restore::check_trust_domain(verified, &config)
            .map_err(|error| restore_failure(&error))?;
        let VerifiedBackup { state, pin, .. } = restorable.contents();
        if !args.force {
            let checked = check_no_server_runs(context, state, &config, *pin, None).await;
            checked.or_else(|refusal| lost.refuse_unless_dry_run(refusal))?;
        }
        confirm_time_reset(state, context.now(), lost.is_dry_run())?;
        let is_superseded = warn_of_later_authority(state, period.as_ref());
        if let Some(notice) = restore_notice(state, is_superseded, context.now()) {
            print_note(&notice);
        }
        let taken_epoch = period.as_ref().map_or(0, |period| period.last_epoch);
        if taken_epoch != 0 {
            print_note(
                "the cluster has already been restored since this backup was created. The `by hand` steps from that \
                 restore still apply",
            );
        }
        warn_of_writable_archive(&config);
        let retention = remove_unknown_retention(state, period.as_ref());
        // Operators delete their data after a successful dry run, so all checks that do not require an empty directory must
        // run before this point.
        if lost.is_dry_run() {
            let keys = api_key_ids(state);
            let mut denials = lost.selected_denials(period.as_ref(), &keys, context)?;
            denials.extend(retention);
            let report =
                dry_run::from_backup(&context.host, &config, restorable, &denials, taken_epoch)
                    .await;
            let report = report.map_err(|error| restore_failure(&error))?;
            return lost.print_summary(
                period.as_ref(),
                &report.manual_denials,
                keys.len(),
                context,
            );
        }
        let mut denials = lost.denials_to_repeat(
            period.as_ref(),
            state.last_command_time(),
            api_key_ids(state),
            context,
        )?;
        denials.extend(retention);
        let open = || backup.open();
        let report = restore::restore_from_backup(
            &context.host,
            &config,
            open,
            restorable,
            &denials,
            taken_epoch,
        );
        let report = Box::pin(report).await;
        give_files_to_service_user(&config, &path, context)?;
        let report = report.map_err(|error| restore_failure(&error))?;
        print_restore_report(&report, &path, context)
    })
}

/// The restored server cannot distinguish a quiet production cluster from a lost one.
fn warn_of_writable_archive(config: &Config) {
    if let Some(archive) = &config.audit_archive
        && !archive.read_only
    {
        print_note(&format!(
            "the restored server will write to {}. If this is a drill, add `read_only = true` to [audit.archive] \
             before you start it",
            archive.url
        ));
    }
}

/// Without a copy of the log, the backup's retention period could delete events that an operator later decided to keep.
fn remove_unknown_retention(state: &State, lost_period: Option<&LostPeriod>) -> Option<LostDenial> {
    let retention = Duration::from_secs(state.settings()?.keep_archive_seconds);
    if retention.is_zero() || lost_period.is_some() {
        return None;
    }
    print_note(&format!(
        "the restore removes the archive's retention period, which may have been lengthened after the backup. If it \
         was not, set it again with `mintmark cluster settings --audit-keep-archive {retention}`",
        retention = DurationText(retention)
    ));
    Some(LostDenial::archive_retention_removal())
}

pub fn api_key_ids(state: &State) -> Vec<String> {
    state.api_keys().map(|key| key.id.to_string()).collect()
}

/// Rejects a backup unless its cluster of origin can be independently verified. Anyone who knows the backup public key
/// can use it to encrypt a backup of their own cluster.
fn check_origin(
    verified: &VerifiedBackup,
    config: &Config,
    lost_period: Option<&LostPeriod>,
) -> Result<(), Failure> {
    let pin = hex::encode(verified.pin);
    if let Some(join) = &config.join
        && join.pin != verified.pin
    {
        let what = "the backup does not belong to the configured cluster";
        let known = hex::encode(join.pin);
        return Err(Failure::new(code::BACKUP_FOREIGN, what)
            .with_reason(format!("it was sealed by the key with pin {pin}, but `join.pin` is {known}"))
            .with_next_step(format!(
                "restore a backup of the configured cluster. If its key has since been replaced, and the \
                 backup's pin is correct, add --pin {pin}"
            )));
    }
    if config.join.is_some() || lost_period.is_some_and(|period| period.overlaps_known_log) {
        return Ok(());
    }
    let what = "cannot verify that this backup belongs to your cluster";
    Err(Failure::new(code::BACKUP_UNVERIFIED, what)
        .with_reason(format!(
            "it was sealed by the trust-domain key with pin {pin}, and an attacker who knows the backup public \
             key can create a backup of another cluster"
        ))
        .with_next_step(format!(
            "compare the pin with `trust_domain_key` in an agent's configuration, or `join.pin` in a server's. \
             If they match, rerun the command with --pin {pin}"
        )))
}

/// Warns if agents may hold SVIDs that the restored cluster cannot verify, and returns true if so.
fn warn_of_later_authority(state: &State, lost_period: Option<&LostPeriod>) -> bool {
    let later = lost_period.and_then(|period| period.last_activated_authority.as_ref());
    let later = later.filter(|later| state.authority(&later.id).is_none());
    if let Some(later) = later {
        print_note(&format!(
            "the backup is older than authority {}, which has been active since {}. The restored server accepts \
             its SVIDs once an agent has reported that authority",
            later.id, later.at
        ));
    }
    later.is_some()
}

/// Fails if another server of the cluster is running and is at least as up to date.
pub async fn check_no_server_runs(
    context: &Context,
    state: &State,
    config: &Config,
    pin: TrustDomainKeyPin,
    except_node_id: Option<u64>,
) -> Result<(), Failure> {
    let living = source_cluster::find_live_servers(
        &context.host,
        state,
        &config.trust_domain,
        pin,
        except_node_id,
    )
    .await;
    let Some(first) = living.first() else {
        return Ok(());
    };
    let what = format!(
        "the cluster is still running: {} is reachable at {}",
        first.name, first.address
    );
    Err(Failure::new(code::SERVER_STILL_RUNNING, what)
        .with_reason("restoring would create two clusters with the same identities")
        .with_next_step(
            "if the cluster has lost its quorum, stop every remaining server, including non-voters, and rerun \
             this command. If it still has a quorum, join a new server instead: `mintmark token server`",
        ))
}
