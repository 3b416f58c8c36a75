//! The output of `mintmark cluster status`.

use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_client::upgrade::UpgradeProgress;
use mintmark_doctor::cluster_probe::{CommitOutcome, ReplicationFigures};
use mintmark_proto::issuance::{CLUSTER_TIME_AHEAD_MAX_MS, IssuanceBlocker, blockers_of};
use mintmark_proto::mintmark::cluster::v1 as wire;

use super::settings;

pub fn describe(status: &wire::Status) -> Record {
    let commit = CommitOutcome::from_status(status);
    let settings = status.settings.clone().unwrap_or_default();
    let held_since = status
        .hold
        .as_ref()
        .map(|hold| format_unix_millis(hold.since_ms));
    let (audit_root, pin) = (
        hex::encode(&status.audit_root),
        hex::encode(&status.trust_domain_key_pin),
    );
    let other_parts = status.other_parts.iter().map(|part| {
        record! { "name": part.name; "api_address": part.api_address; "epoch": part.epoch }
    });
    let members = status.members.iter();
    let replication = members.clone().map(|one| {
        let figures = ReplicationFigures::of(one, status.leader);
        format!("{} {}: {figures}", one.node_id, one.name)
    });
    record! {
        "trust_domain": status.trust_domain => label("trust domain");
        "cluster_id": hex::encode(&status.cluster_id);
        "epoch": status.epoch;
        "node_id": status.node_id => label("answered by"), text(format!("node {} ({})", status.node_id, status.role));
        "role": status.role;
        "leader": status.leader;
        "term": status.term => label("term");
        "last_log_index": status.last_log_index;
        "applied_index": status.applied_index;
        _: format!("last {}, applied {}", status.last_log_index, status.applied_index) => label("log");
        "sealed": status.sealed => label("vault"), text(vault_line(status));
        "clock": status.clock => label("clock"), text(clock_line(status));
        "clock_offset_ms": status.clock_offset_ms;
        "cluster_time_ahead_ms": status.cluster_time_ahead_ms;
        "differing_members": status.differing_members;
        _: settings::config_lines(&settings) => label("settings");
        "bundle_sequence": status.bundle_sequence;
        _: format!("sequence {}", status.bundle_sequence) => label("bundle");
        "audit_size": status.audit_size;
        "audit_root": audit_root;
        _: format!("{} leaves, root {audit_root}", status.audit_size) => label("audit log");
        "trust_domain_key_pin": pin => label("join pin");
        _: Vec::from_iter(members.clone().map(|one| member_line(one, status))) => label("members");
        _: Vec::from_iter(replication) => label("replication");
        _: commit.to_string() => label("commit");
        "version": status.version => label("version");
        "started_at": format_unix_millis(status.started_at_ms) => label("started");
        "pq": settings::pq_name(&settings);
        "settings": settings::describe(&settings);
        "format": status.format;
        "understood_format": status.understood_format;
        "held_since": held_since => optional;
        "backed_up_at": format_optional_unix_millis(status.backed_up_at_ms) => optional;
        "backup_problem": status.backup_problem => omit_empty, label("backup"), text(backup_line(status));
        "other_parts": Vec::from_iter(other_parts) => omit_empty;
        "data_key_version": status.data_key_version;
        "data_key_outdated": status.data_key_outdated;
        "trust_domain_key_outdated": status.trust_domain_key_outdated;
        "trust_domain_key_waits_for": status.trust_domain_key_waits_for;
        "outdated_pins": status.outdated_pins;
        "commit": commit;
        "members": Vec::from_iter(members.map(|one| describe_member(one, status)));
        _: split_line(status) => optional_label("split");
        _: held_since.as_deref().map(hold_line) => optional_label("issuing");
        _: trust_domain_key_line(status) => optional_label("trust-domain key");
        _: upgrade_line(status) => optional_label("upgrade");
    }
}

fn describe_member(member: &wire::Member, status: &wire::Status) -> Record {
    let blockers = blockers_of(member, status);
    record! {
        "node_id": member.node_id;
        "name": member.name;
        "peer_address": member.peer_address;
        "api_address": member.api_address;
        "voter": member.voter;
        "non_voter": member.non_voter;
        "issuing": member.issuing && blockers.is_empty();
        "blockers": Vec::from_iter(blockers.iter().map(|one| one.id()));
        "leaving": member.leaving;
        "silent": member.silent;
        "problems": Vec::from_iter(blockers.iter().map(|one| one.description()));
        "kek_services": super::migrate_kek::service_names(member) => omit_empty;
        "understood_format": member.understood_format;
        _: ReplicationFigures::of(member, status.leader) => flatten;
    }
}

fn backup_line(status: &wire::Status) -> String {
    let last = format_optional_unix_millis(status.backed_up_at_ms);
    let last = last.unwrap_or_else(|| "none yet".to_owned());
    match status.backup_problem.as_str() {
        "" => last,
        problem => format!("{last}; the last attempt failed: {problem}"),
    }
}

fn hold_line(since: &str) -> String {
    format!(
        "nothing since {since}: agents have seen a newer state than the servers have. If you intentionally \
         restored an older copy of the servers' data, run `mintmark cluster confirm-restore --audit FILE`"
    )
}

fn member_line(member: &wire::Member, status: &wire::Status) -> String {
    let mut flags = vec![match (member.voter, member.non_voter) {
        (true, _) => "voter",
        (false, true) => "non-voter",
        (false, false) => "learner",
    }];
    let blockers = blockers_of(member, status);
    let can_issue = member.issuing && blockers.is_empty() && status.commit_probe.is_some();
    flags.extend(can_issue.then_some("issuing"));
    flags.extend((member.node_id == status.leader).then_some("leader"));
    flags.extend(member.leaving.then_some("leaving"));
    flags.extend(blockers.into_iter().map(IssuanceBlocker::description));
    let (id, name, address) = (member.node_id, &member.name, &member.api_address);
    format!("{id} {name} at {address} ({})", flags.join(", "))
}

fn vault_line(status: &wire::Status) -> String {
    let is_open = if status.sealed {
        "sealed: this server cannot issue SVIDs"
    } else {
        "open"
    };
    if status.data_key_outdated {
        // Key rotation is deferred while an upgrade is in progress.
        return format!("{is_open}; a removed server had its data key, so key rotation is pending");
    }
    is_open.to_owned()
}

/// Returns the status line for a trust-domain key rotation, if one is in progress.
fn trust_domain_key_line(status: &wire::Status) -> Option<String> {
    status.trust_domain_key_outdated.then(|| {
        let waits_for = &status.trust_domain_key_waits_for;
        if waits_for.is_empty() {
            return "is being replaced".to_owned();
        }
        format!(
            "will be replaced once these servers are reachable: {}",
            waits_for.join(", ")
        )
    })
}

/// Returns the status line for a split cluster, or `None` if the cluster is not split.
fn split_line(status: &wire::Status) -> Option<String> {
    let part = status.other_parts.first()?;
    let wire::OtherPart {
        name, api_address, ..
    } = part;
    let what = if part.epoch > status.epoch {
        "has continued without this server, so stop this server"
    } else {
        "is still running although this cluster continued without it, so stop that server"
    };
    Some(format!(
        "{name} at {api_address} {what}: see `mintmark doctor`"
    ))
}

/// Returns the status line for an upgrade, if one is in progress.
fn upgrade_line(status: &wire::Status) -> Option<String> {
    match UpgradeProgress::from_status(status) {
        UpgradeProgress::Finished => None,
        UpgradeProgress::ReadyForFormatVersion(format) => Some(format!(
            "all servers support format {format}; the cluster upgrades from format {} within a day, or \
             immediately with `mintmark cluster finish-upgrade`",
            status.format
        )),
        UpgradeProgress::WaitingForServers(servers) => Some(format!(
            "waiting for {}: upgrade them, and start any that are down",
            servers.join(", ")
        )),
    }
}

/// Describes the server's clock, and whether issuance is blocked by the clock or by the cluster time.
fn clock_line(status: &wire::Status) -> String {
    let mut line = format!(
        "{}, {} ms from the voters' median",
        status.clock, status.clock_offset_ms
    );
    if status.clock == "skewed" {
        line.push_str("; this server cannot lead or issue SVIDs");
    }
    if status.cluster_time_ahead_ms > CLUSTER_TIME_AHEAD_MAX_MS {
        let seconds = status.cluster_time_ahead_ms / 1_000;
        line.push_str(&format!(
            "; the cluster's time is {seconds} s ahead, so issuance is paused: see `mintmark doctor`"
        ));
    }
    if status.differing_members > 0 {
        line.push_str(&format!(
            "; the state of {} members differs from this server's",
            status.differing_members
        ));
    }
    line
}
