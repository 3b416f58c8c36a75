//! `mintmark cluster`: members, roles, settings and authorities.

mod removal;
mod settings;
mod witnesses;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_client::upgrade::UpgradeProgress;
#[cfg(feature = "daemons")]
use mintmark_daemon_commands::{backup, recover};
use mintmark_doctor::cluster_probe::{CommitOutcome, ReplicationFigures, probing_status_request};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use serde::Serialize;

use self::removal::RemoveArgs;
use self::settings::{SettingsArgs, SettingsDocument};
use self::witnesses::WitnessesArgs;
use super::authority;

/// Commands about the cluster.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Test a commit, and show the members of the cluster and the state of the server that answers.
    #[command(
        after_help = "Examples:\n  mintmark cluster status\n  mintmark cluster status -o json"
    )]
    Status,
    /// Remove a server for good, whether it is running or lost.
    #[command(after_help = "\
A running server stops by itself, and its data cannot be used again. The cluster replaces its
authorities and the data key of its vault, because the removed server may still have them. To replace
a server that still runs, let the new one join first: `mintmark token server`.

If somebody broke into the server, add --compromised. Then the key by which servers recognise each other is
replaced as well. You can also do that later, when the server has left. See docs/runbooks/compromise.md.

Do not remove a server that is only down: start it again. The command is refused if the cluster would stop without the
server, because too few of the others answer.

Examples:
  mintmark cluster status
  mintmark cluster remove 3
  mintmark cluster remove 3 --compromised")]
    Remove(RemoveArgs),
    /// Finish an upgrade now, instead of a day after the last server was upgraded.
    #[command(after_help = "\
A new release may store data in a format that older ones cannot read. The cluster starts to use it a day after every
server runs the new release. Until then you can go back to the previous release. Afterwards, older servers can neither
start nor join.

Example:
  mintmark cluster finish-upgrade")]
    FinishUpgrade,
    /// Resume issuing after the servers' data was restored from an older copy.
    #[command(after_help = "\
When agents show certificates that the servers do not remember, the servers stop issuing, and say so in
`mintmark cluster status`. If you restored an older copy of their data on purpose, confirm it. Agents then return by
themselves.

What was banned, deleted or revoked after the copy is forgotten, unless you name a copy of the audit log. --dry-run shows
what it has.

Examples:
  mintmark cluster confirm-restore --audit /var/log/mintmark/audit.jsonl
  mintmark cluster confirm-restore --accept-lost-denials")]
    #[cfg(feature = "daemons")]
    ConfirmRestore(backup::LostDenialsArgs),
    /// Resume issuing after the servers' data was restored from an older copy.
    #[cfg(not(feature = "daemons"))]
    ConfirmRestore(crate::without_daemons::DaemonCommand),
    /// Make this server the only one of its cluster, after most of the others were lost for good.
    #[command(after_help = "\
Run this on the remaining server, while it is stopped. Changes that only the lost servers had are gone. Start the
server afterwards, and let new ones join with `mintmark token server`.

Example:
  mintmark cluster recover --config /etc/mintmark/server.toml --accept-lost-denials")]
    #[cfg(feature = "daemons")]
    Recover(recover::RecoverArgs),
    /// Make this server the only one of its cluster, after most of the others were lost for good.
    #[cfg(not(feature = "daemons"))]
    Recover(crate::without_daemons::DaemonCommand),
    /// Show the settings that hold for the whole cluster, and change those that you name.
    #[command(after_help = "\
The first server's file decided the settings when it created the cluster. Since then only this command changes them.

Examples:
  mintmark cluster settings
  mintmark cluster settings --ttl-x509-svid 30m --ttl-agent-svid 30m
  mintmark cluster settings --pq hybrid")]
    Settings(SettingsArgs),
    /// Show who cosigns the audit log, and change it.
    #[command(after_help = "\
A witness is somebody else who confirms that the audit log only grows, and that everybody sees the same one. A partner can run
one with the command `witness`. The file for --policy has the syntax of C2SP tlog-policy:

  witness partner partner.example/witness+1a2b3c4d+BA… https://witness.partner.example
  quorum partner

Examples:
  mintmark cluster witnesses
  mintmark cluster witnesses --policy witnesses.policy
  mintmark cluster witnesses --mode strict --limit 30m")]
    Witnesses(WitnessesArgs),
    /// List the authorities and their states, as `mintmark authority list` does.
    #[command(after_help = "Example:\n  mintmark cluster authorities -o wide")]
    Authorities(ConsistencyArgs),
}

#[derive(Serialize)]
struct StatusDocument {
    trust_domain: String,
    cluster_id: String,
    epoch: u64,
    node_id: u64,
    role: String,
    leader: u64,
    term: u64,
    last_log_index: u64,
    applied_index: u64,
    sealed: bool,
    clock: String,
    clock_offset_ms: i64,
    cluster_time_ahead_ms: u64,
    differing_members: u64,
    bundle_sequence: u64,
    audit_size: u64,
    audit_root: String,
    trust_domain_key_pin: String,
    version: String,
    started_at: String,
    pq: &'static str,
    settings: SettingsDocument,
    format: u32,
    understood_format: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    held_since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backed_up_at: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    backup_problem: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_parts: Vec<OtherPartDocument>,
    #[serde(skip)]
    upgrade: UpgradeProgress,
    data_key_version: u32,
    data_key_outdated: bool,
    trust_domain_key_outdated: bool,
    trust_domain_key_waits_for: Vec<String>,
    outdated_pins: Vec<String>,
    commit: CommitOutcome,
    members: Vec<MemberDocument>,
}

#[derive(Serialize)]
struct UpgradeDocument {
    format: u32,
}

#[derive(Serialize)]
struct MemberDocument {
    node_id: u64,
    name: String,
    peer_address: String,
    api_address: String,
    voter: bool,
    /// A permanent non-voter, as opposed to a learner that is awaiting promotion.
    non_voter: bool,
    issuing: bool,
    leaving: bool,
    silent: bool,
    /// Problems that prevent it from issuing.
    problems: Vec<&'static str>,
    understood_format: u32,
    #[serde(flatten)]
    figures: ReplicationFigures,
}

#[derive(Serialize)]
struct OtherPartDocument {
    name: String,
    api_address: String,
    epoch: u64,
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
            let document = status_document(status);
            context
                .output
                .print_item(&document, &status_fields(&document))
        }
        ClusterCommand::Remove(args) => removal::run(&mut connect().await?, &args, context).await,
        ClusterCommand::FinishUpgrade => {
            let mut client = connect().await?;
            let call = async |asked| client.finish_upgrade(asked).await;
            let asked = wire::FinishUpgradeRequest {};
            let finished = send_with_approval(context, "finish the upgrade", asked, call).await?;
            let format = finished.format;
            let fields = [
                ("format", format.to_string()),
                (
                    "finished",
                    "servers of the older release can neither start nor join any more".to_owned(),
                ),
            ];
            context
                .output
                .print_item(&UpgradeDocument { format }, &fields)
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
        ClusterCommand::Settings(args) => settings::run(&mut connect().await?, args, context).await,
        ClusterCommand::Witnesses(args) => {
            witnesses::run(&mut connect().await?, args, context).await
        }
        ClusterCommand::Authorities(freshness) => {
            authority::list_authorities(&mut connect().await?, freshness, context).await
        }
    }
}

fn status_document(status: wire::Status) -> StatusDocument {
    let upgrade = UpgradeProgress::from_status(&status);
    let commit = CommitOutcome::from_status(&status);
    let settings = SettingsDocument::from(&status.settings.unwrap_or_default());
    StatusDocument {
        trust_domain: status.trust_domain,
        cluster_id: hex::encode(status.cluster_id),
        epoch: status.epoch,
        node_id: status.node_id,
        role: status.role,
        leader: status.leader,
        term: status.term,
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        sealed: status.sealed,
        clock: status.clock,
        clock_offset_ms: status.clock_offset_ms,
        cluster_time_ahead_ms: status.cluster_time_ahead_ms,
        differing_members: status.differing_members,
        bundle_sequence: status.bundle_sequence,
        audit_size: status.audit_size,
        audit_root: hex::encode(status.audit_root),
        trust_domain_key_pin: hex::encode(status.trust_domain_key_pin),
        version: status.version,
        started_at: format_unix_millis(status.started_at_ms),
        format: status.format,
        understood_format: status.understood_format,
        held_since: status.hold.map(|hold| format_unix_millis(hold.since_ms)),
        backed_up_at: format_optional_unix_millis(status.backed_up_at_ms),
        backup_problem: status.backup_problem,
        other_parts: status.other_parts.into_iter().map(Into::into).collect(),
        upgrade,
        commit,
        data_key_version: status.data_key_version,
        data_key_outdated: status.data_key_outdated,
        trust_domain_key_outdated: status.trust_domain_key_outdated,
        trust_domain_key_waits_for: status.trust_domain_key_waits_for,
        outdated_pins: status.outdated_pins,
        pq: settings.pq,
        settings,
        members: status
            .members
            .into_iter()
            .map(|member| MemberDocument {
                problems: problems(&member),
                figures: ReplicationFigures::of(&member, status.leader),
                non_voter: member.non_voter,
                node_id: member.node_id,
                name: member.name,
                peer_address: member.peer_address,
                api_address: member.api_address,
                voter: member.voter,
                issuing: member.issuing,
                leaving: member.leaving,
                silent: member.silent,
                understood_format: member.understood_format,
            })
            .collect(),
    }
}

/// Describes a server's problems. The last report of an unreachable server is ignored, since it may be outdated.
fn problems(member: &wire::Member) -> Vec<&'static str> {
    if member.silent {
        return vec!["does not answer"];
    }
    let health = member.health.clone().unwrap_or_default();
    let problems = [
        (health.sealed, "sealed"),
        (health.clock == "skewed", "its clock is wrong"),
        (health.stale, "out of contact with the quorum"),
    ];
    let present = problems.into_iter().filter(|(is_so, _)| *is_so);
    present.map(|(_, words)| words).collect()
}

impl From<wire::OtherPart> for OtherPartDocument {
    fn from(part: wire::OtherPart) -> Self {
        Self {
            name: part.name,
            api_address: part.api_address,
            epoch: part.epoch,
        }
    }
}

fn status_fields(status: &StatusDocument) -> Vec<(&'static str, String)> {
    let members = status.members.iter();
    let members: Vec<String> = members.map(|one| member_line(one, status)).collect();
    let figures = |one: &MemberDocument| format!("{} {}: {}", one.node_id, one.name, one.figures);
    let figures: Vec<String> = status.members.iter().map(figures).collect();
    let mut fields = vec![
        ("trust domain", status.trust_domain.clone()),
        (
            "answered by",
            format!("node {} ({})", status.node_id, status.role),
        ),
        ("term", status.term.to_string()),
        (
            "log",
            format!(
                "last {}, applied {}",
                status.last_log_index, status.applied_index
            ),
        ),
        ("vault", vault_line(status)),
        ("clock", clock_line(status)),
        ("settings", status.settings.lines.clone()),
        ("bundle", format!("sequence {}", status.bundle_sequence)),
        (
            "audit log",
            format!("{} leaves, root {}", status.audit_size, status.audit_root),
        ),
        ("join pin", status.trust_domain_key_pin.clone()),
        ("members", members.join("\n")),
        ("replication", figures.join("\n")),
        ("commit", status.commit.to_string()),
        ("version", status.version.clone()),
        ("started", status.started_at.clone()),
    ];
    let backup = status.backed_up_at.clone();
    let mut backup = backup.unwrap_or_else(|| "none yet".to_owned());
    if !status.backup_problem.is_empty() {
        backup.push_str(&format!(
            "; the last attempt failed: {}",
            status.backup_problem
        ));
    }
    fields.push(("backup", backup));
    fields.extend(split_line(status).map(|line| ("split", line)));
    let held = status.held_since.as_ref().map(|since| {
        format!(
            "nothing since {since}: agents remember a later state than the servers have. If an older copy of the servers' \
             data was restored on purpose, run `mintmark cluster confirm-restore --audit FILE`"
        )
    });
    fields.extend(held.map(|line| ("issuing", line)));
    fields.extend(trust_domain_key_line(status).map(|line| ("trust-domain key", line)));
    fields.extend(upgrade_line(status).map(|line| ("upgrade", line)));
    fields
}

fn member_line(member: &MemberDocument, status: &StatusDocument) -> String {
    let leads = if member.node_id == status.leader {
        ", leader"
    } else {
        ""
    };
    let votes = match (member.voter, member.non_voter) {
        (true, _) => "voter",
        (false, true) => "non-voter",
        (false, false) => "learner",
    };
    let is_proven = matches!(status.commit, CommitOutcome::Committed { .. });
    let issues = if member.issuing && is_proven {
        ", issuing"
    } else {
        ""
    };
    let leaves = if member.leaving { ", leaving" } else { "" };
    let problems = member.problems.iter();
    let problems: String = problems.map(|problem| format!(", {problem}")).collect();
    format!(
        "{} {} at {} ({votes}{issues}{leads}{leaves}{problems})",
        member.node_id, member.name, member.api_address
    )
}

fn vault_line(status: &StatusDocument) -> String {
    let is_open = if status.sealed {
        "sealed: this server does not issue"
    } else {
        "open"
    };
    if status.data_key_outdated {
        // The key is not replaced until an upgrade is finished.
        return format!(
            "{is_open}; a server that was removed has had its data key, which is to be replaced"
        );
    }
    is_open.to_owned()
}

/// Returns a line only while the trust-domain key is being replaced.
fn trust_domain_key_line(status: &StatusDocument) -> Option<String> {
    status.trust_domain_key_outdated.then(|| {
        let waits_for = &status.trust_domain_key_waits_for;
        if waits_for.is_empty() {
            return "is being replaced".to_owned();
        }
        format!(
            "is being replaced, as soon as these servers answer: {}",
            waits_for.join(", ")
        )
    })
}

/// Returns a line only while the cluster is split.
fn split_line(status: &StatusDocument) -> Option<String> {
    let part = status.other_parts.first()?;
    let OtherPartDocument {
        name, api_address, ..
    } = part;
    let what = if part.epoch > status.epoch {
        "has gone on without this server, so this one has to be stopped"
    } else {
        "runs although this cluster went on without it, so that one has to be stopped"
    };
    Some(format!(
        "{name} at {api_address} {what}: see `mintmark doctor`"
    ))
}

/// Returns a line only during an upgrade.
fn upgrade_line(status: &StatusDocument) -> Option<String> {
    match &status.upgrade {
        UpgradeProgress::Finished => None,
        UpgradeProgress::ReadyForFormatVersion(format) => Some(format!(
            "every server can read format {format}; the cluster changes to it from {} within a day, or now with `mintmark \
             cluster finish-upgrade`",
            status.format
        )),
        UpgradeProgress::WaitingForServers(servers) => Some(format!(
            "waits for {}: upgrade them, and start those that are down",
            servers.join(", ")
        )),
    }
}

/// Describes the clock, and whether it or the cluster's time blocks issuance.
fn clock_line(status: &StatusDocument) -> String {
    let mut line = format!(
        "{}, {} ms from the voters' median",
        status.clock, status.clock_offset_ms
    );
    if status.clock == "skewed" {
        line.push_str("; this server neither leads nor issues");
    }
    if status.cluster_time_ahead_ms > 5_000 {
        let seconds = status.cluster_time_ahead_ms / 1_000;
        line.push_str(&format!(
            "; the cluster's time is {seconds} s ahead, and no server issues until the clocks have caught up"
        ));
    }
    if status.differing_members > 0 {
        line.push_str(&format!(
            "; the state of {} members differs from this one's",
            status.differing_members
        ));
    }
    line
}
