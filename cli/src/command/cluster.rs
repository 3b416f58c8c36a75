//! `mintmark cluster`: members, roles, settings and authorities.

mod compromise;
mod migrate_kek;
pub mod post_quantum;
mod removal;
pub mod settings;
mod status;
mod witnesses;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands::{backup, recover};
use mintmark_doctor::cluster_probe::probing_status_request;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;

use self::migrate_kek::MigrateKekArgs;
use self::removal::RemoveArgs;
use self::settings::SettingsArgs;
use self::witnesses::WitnessesArgs;
use super::authority;

/// Subcommands of `mintmark cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the cluster's servers and health, and test that it can commit a write.
    #[command(
        after_help = "Examples:\n  mintmark cluster status\n  mintmark cluster status -o json"
    )]
    Status,
    /// Remove a server permanently, whether it is running or lost.
    #[command(after_help = "\
A running server stops automatically, and its data cannot be used again. The cluster rotates its
authorities and the data key of its vault, because the removed server may still hold them. To replace
a running server, add the new one first with `mintmark token server`.

If the server was compromised, add --compromised to also revoke its authorities and the trust-domain key
within five minutes. Unused join tokens, pending requests and other operators' sessions become void.
Nodes that are offline meanwhile need the new pin, and a server that stays down is removed too.
This also works after the server has been removed. See `mintmark help runbooks/compromise`.

If a server is only temporarily down, restart it instead. The command fails if the remaining reachable servers would not
form a quorum.

Examples:
  mintmark cluster status
  mintmark cluster remove 3
  mintmark cluster remove 3 --compromised --wait")]
    Remove(RemoveArgs),
    /// Finish an upgrade now, instead of a day after the last server was upgraded.
    #[command(after_help = "\
A new release may store data in a format that older ones cannot read. The cluster starts to use it a day after every
server runs the new release. Until then, you can roll back to the previous release. Afterwards, older servers can neither
start nor join.

Example:
  mintmark cluster finish-upgrade")]
    FinishUpgrade,
    /// Move every server's key-encryption key into key services, or back to a local key.
    #[command(after_help = "\
First edit `kek` in each server's configuration file. Each server reads that section again, and reseals its vault. A
server switches to key services only after each of them has wrapped and unwrapped the new key. Run the command again
after you add or remove a key service. A credential, Secret or environment variable replaces the previous key only after
a restart has proved it, and a file outside `keys_dir` only once it is listed in `kek.durable_files`. An incomplete
migration stays pending until it succeeds or you cancel it. See `mintmark help guides/auto-unseal`.

Examples:
  mintmark cluster migrate-kek --to key-services
  mintmark cluster migrate-kek --to local
  mintmark cluster migrate-kek --cancel")]
    MigrateKek(MigrateKekArgs),
    /// Resume issuing after the servers' data was restored from an older copy.
    #[command(after_help = "\
When agents present certificates that the servers have no record of, the servers stop issuing and report it in
`mintmark cluster status`. If you deliberately restored an older copy of their data, confirm it with this command. Agents
then reconnect automatically.

Bans, deletions and revocations that this data lacks are lost unless you pass a copy of the audit log with --audit.
Preview them with --dry-run.

Examples:
  mintmark cluster confirm-restore --audit /var/log/mintmark/audit.jsonl
  mintmark cluster confirm-restore --accept-lost-denials")]
    #[cfg(feature = "daemons")]
    ConfirmRestore(backup::LostDenialsArgs),
    /// Resume issuing after the servers' data was restored from an older copy.
    #[cfg(not(feature = "daemons"))]
    ConfirmRestore(crate::without_daemons::DaemonCommand),
    /// Recover from a permanent loss of quorum by making this server the only member of the cluster.
    #[command(after_help = "\
Stop the remaining server and run this on it. Changes that were not replicated to it are lost. Then start the
server, and add new ones with `mintmark token server`.

Example:
  mintmark cluster recover --config /etc/mintmark/server.toml --accept-lost-denials")]
    #[cfg(feature = "daemons")]
    Recover(recover::RecoverArgs),
    /// Recover from a permanent loss of quorum by making this server the only member of the cluster.
    #[cfg(not(feature = "daemons"))]
    Recover(crate::without_daemons::DaemonCommand),
    /// Show or change the cluster-wide settings.
    #[command(after_help = "\
The first server's configuration file provides the initial settings. Editing that file later has no effect on them.

Examples:
  mintmark cluster settings
  mintmark cluster settings --x509-svid-ttl 30m --agent-svid-ttl 30m
  mintmark cluster settings --pq hybrid")]
    Settings(Box<SettingsArgs>),
    /// Show or change the witnesses that cosign the audit log.
    #[command(after_help = "\
A witness is a third party that confirms that the audit log is append-only, and that all readers see the same log. A
partner can run one with the `witness run` command. The --policy file uses the C2SP tlog-policy format:

  witness partner partner.example/witness+1a2b3c4d+BA… https://witness.partner.example
  quorum partner

Examples:
  mintmark cluster witnesses
  mintmark cluster witnesses --policy witnesses.policy
  mintmark cluster witnesses --mode strict --timeout 30m")]
    Witnesses(WitnessesArgs),
    /// List the authorities and their states, as `mintmark authority list` does.
    #[command(hide = true)]
    Authorities(ConsistencyArgs),
}

/// Runs `mintmark cluster …`.
pub async fn run(command: ClusterCommand, context: &Context) -> Result<(), Failure> {
    // Recovery runs while the server is stopped, so not every command connects.
    let connect = async || {
        let channel = context.args.connect_server(&context.host).await;
        channel.map(ClusterClient::new)
    };
    match command {
        ClusterCommand::Status => {
            let mut client = connect().await?;
            let status = send_request(
                "get the status",
                client.get_status(probing_status_request()),
            )
            .await?;
            context.output.print_record(&status::describe(&status))
        }
        ClusterCommand::Remove(args) => removal::run(&mut connect().await?, &args, context).await,
        ClusterCommand::MigrateKek(args) => {
            migrate_kek::run(&mut connect().await?, &args, context).await
        }
        ClusterCommand::FinishUpgrade => {
            let mut client = connect().await?;
            let call = async |asked| client.finish_upgrade(asked).await;
            let asked = wire::FinishUpgradeRequest {};
            let finished = send_with_approval(context, "finish the upgrade", asked, call).await?;
            context.output.print_record(&record! {
                "format": finished.format => label("format");
                _: "servers that run the older release can no longer start or join" => label("finished");
            })
        }
        #[cfg(feature = "daemons")]
        ClusterCommand::ConfirmRestore(lost) => {
            recover::confirm_restore(&mut connect().await?, &lost, context).await
        }
        #[cfg(feature = "daemons")]
        ClusterCommand::Recover(args) => recover::recover(args, context).await,
        #[cfg(not(feature = "daemons"))]
        ClusterCommand::ConfirmRestore(args) => Err(args.refuse("cluster confirm-restore")),
        #[cfg(not(feature = "daemons"))]
        ClusterCommand::Recover(args) => Err(args.refuse("cluster recover")),
        ClusterCommand::Settings(args) => settings::run(*args, context).await,
        ClusterCommand::Witnesses(args) => {
            witnesses::run(&mut connect().await?, args, context).await
        }
        ClusterCommand::Authorities(freshness) => {
            authority::list_authorities(&mut connect().await?, freshness, context).await
        }
    }
}
