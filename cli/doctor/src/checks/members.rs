//! Pure checks of the health that each server reports to its peers, so that problems are visible from any machine.
//!
//! Each finding identifies the server that it applies to. Problems already reported in the responding server's own
//! status (`cluster`) are not repeated.

use mintmark_proto::issuance::{IssuanceBlocker, is_disk_full};
use mintmark_proto::mintmark::cluster::v1::{Health, Member, Status, Trouble};

use super::daemon::{with_expiry_advice, with_panic_advice};
use super::{audit_disk, credentials, issuance, kek_copies, replication};
use crate::finding::{Finding, KEK_LOCATION_HINT, Severity};

/// A disk is considered nearly full when less than 1/N of it is free. The `MintmarkDiskNearlyFull` alert uses the same
/// threshold.
const NEARLY_FULL_DIVISOR: u64 = 10;

/// Returns the findings for all reachable servers.
pub(crate) fn member_findings(status: &Status) -> Vec<Finding> {
    let there = status.members.iter().filter(|member| !member.silent);
    // Servers on one machine may have the same name.
    let label = |member: &Member| {
        let mut others = status
            .members
            .iter()
            .filter(|one| one.node_id != member.node_id);
        if others.any(|other| other.name == member.name) {
            format!("{} ({})", member.name, member.api_address)
        } else {
            member.name.clone()
        }
    };
    let of = |member: &Member| {
        let is_own = member.node_id == status.node_id;
        let found = member
            .health
            .as_ref()
            .map(|health| of_health(health, is_own));
        let found = found.unwrap_or_default().into_iter();
        found
            .chain(issuance::finding(member, status))
            .chain(replication::findings(member, status))
            .chain(audit_disk::finding(member, status))
            .map(|finding| finding.about(&label(member)))
            .collect::<Vec<_>>()
    };
    there.flat_map(of).collect()
}

fn of_health(health: &Health, is_own: bool) -> Vec<Finding> {
    // `notices` already reports the responding server's backups.
    let troubles = health.troubles.iter();
    let troubles = troubles.filter(|trouble| !is_own || trouble.id != "backup");
    let troubles = troubles.filter(|trouble| IssuanceBlocker::from_trouble(trouble).is_none());
    let troubles = troubles.filter(|trouble| !super::notices::is_cluster_wide(trouble));
    let mut found: Vec<Finding> = troubles.map(failed_job_finding).collect();
    found.extend(check_disk_space(
        health.disk_free_bytes,
        health.disk_size_bytes,
    ));
    found.extend(audit_event_findings(health));
    found.extend(kek_copies::findings(health));
    found.extend(credentials::findings(health));
    if is_own {
        return found;
    }
    if health.sealed {
        found.push(sealed_vault_finding(Some(health), KEK_LOCATION_HINT));
    }
    if health.clock == "skewed" {
        let found_here = wrong_clock_finding(health.clock_offset_ms);
        let fix = format!("{} # on that machine", found_here.fix);
        found.push(found_here.fix(fix));
    }
    found
}

/// Reports audit events that a server cannot read. The server detects corruption only when it reads the affected
/// events.
fn audit_event_findings(health: &Health) -> impl Iterator<Item = Finding> {
    let (missing, lost) = (health.missing_audit_events, health.lost_audit_events);
    let missing = (missing > 0).then(|| {
        let what = format!("audit events are missing or damaged on this server: {missing}");
        Finding::new("audit-events", Severity::Warning, what)
            .with_reason("its backups and audit sinks wait for them; SVIDs are still issued")
            .fix("keep all servers running while it fetches them. Unless the server is new or was offline, check its disk")
    });
    let lost = (lost > 0).then(|| {
        let what = format!("audit events are lost on all servers: {lost}");
        Finding::new("audit-events", Severity::Warning, what)
            .with_reason("they were corrupted on disk, and only their hashes remain; the log still verifies")
            .fix("check the disks, and keep the older backups and audit copies that still contain these events")
    });
    missing.into_iter().chain(lost)
}

pub(crate) fn sealed_vault_finding(health: Option<&Health>, kek_location_hint: &str) -> Finding {
    let kek = health.and_then(|health| health.kek.as_ref());
    let (what, fix) = if kek.is_some_and(|kek| !kek.copies.is_empty()) {
        (
            "the server is sealed: no key service has unwrapped its key-encryption key",
            "fix any one of the `key-service` findings: the server then unseals automatically. Do not restart \
             the other servers",
        )
    } else {
        ("the key-encryption key is missing", kek_location_hint)
    };
    Finding::new("vault", Severity::Critical, what)
        .with_reason("this server replicates the log, but cannot issue SVIDs")
        .fix(fix)
}

pub(crate) fn wrong_clock_finding(offset_ms: i64) -> Finding {
    let what = format!("the clock is off by {offset_ms} ms");
    Finding::new("clock", Severity::Critical, what)
        .with_reason("this server cannot become leader or issue SVIDs")
        .fix("timedatectl set-ntp true")
}

/// Returns true if a server's disk has no room for further writes.
pub(crate) fn has_full_disk(health: &Health) -> bool {
    is_disk_full(health.disk_free_bytes, health.disk_size_bytes)
}

/// Returns a finding if a disk is full or nearly full.
pub fn check_disk_space(free_bytes: u64, total_bytes: u64) -> Option<Finding> {
    if free_bytes >= total_bytes / NEARLY_FULL_DIVISOR {
        return None;
    }
    if is_disk_full(free_bytes, total_bytes) {
        return Some(full_disk_finding(
            "free some space on it without deleting anything in the server's data directory, or shrink the \
             audit log (`mintmark help runbooks/full-disk`)",
        ));
    }
    let percent = free_bytes
        .saturating_mul(100)
        .checked_div(total_bytes)
        .unwrap_or(0);
    let what = format!("the server's data disk has only {percent}% left");
    Some(
        Finding::new("disk-space", Severity::Warning, what)
            .with_reason("a server stops when its disk is full")
            .fix("free some space on it without deleting anything in the server's data directory"),
    )
}

pub fn full_disk_finding(fix: impl Into<String>) -> Finding {
    let what = "the server's data disk is full";
    Finding::new("disk-space", Severity::Critical, what)
        .with_reason(
            "a server stops when its disk is full, and can be restarted once there is free space; no data is lost",
        )
        .fix(fix)
}

/// Returns the finding for a problem that a server's background job reported.
pub fn failed_job_finding(trouble: &Trouble) -> Finding {
    if let Some(finding) =
        super::limits::finding(trouble).or_else(|| super::backups::finding(trouble))
    {
        return finding;
    }
    if let Some(finding) = super::authorities::upstream_finding(trouble) {
        return finding;
    }
    let what = trouble.what.as_str();
    let (id, severity, why, fix) = match trouble.id.as_str() {
        "panic" => return with_panic_advice(Finding::new("panics", Severity::Warning, what)),
        "expiry" => return with_expiry_advice(Finding::new("expiry", Severity::Warning, what)),
        "audit-sink" => (
            "audit sinks",
            Severity::Warning,
            "issuance continues, and nothing is lost: the server sends the remaining events when the receiver accepts them",
            "fix the reported problem, at the receiver or under `audit` in the server's configuration; the server retries automatically",
        ),
        "agent-pruning" => (
            "agent-pruning",
            Severity::Warning,
            "agents of terminated VMs stay attested until they are pruned; nothing else is affected",
            "fix the reported problem; the server retries automatically",
        ),
        "peer-key" => (
            "peer-keys",
            Severity::Warning,
            "the server keeps its previous peer key and certificate, which still work",
            "unseal the server, or make its `keys_dir` and `data_dir` writable; it retries automatically",
        ),
        "kubernetes-watch" => (
            "kubernetes-watch",
            Severity::Warning,
            "existing entries keep working, but new pods get no entries or Pod Certificates, and deleted pods keep their entries",
            "fix the reported problem in the Kubernetes API or the servers' RBAC rules; the server retries automatically",
        ),
        "kubernetes-resource" => (
            "kubernetes-resource",
            Severity::Warning,
            "existing entries and federations stay as they were, but new pods that the resource selects may get no identity",
            "correct the resource with `kubectl edit`, or revert its last change; deleting it withdraws its identities",
        ),
        "kubernetes-cluster" => (
            "kubernetes-cluster",
            Severity::Warning,
            "the cluster keeps its entries, and other clusters are not affected; this server may be unable to attest its nodes",
            "check that the cluster's API is up, and repeat the steps from `mintmark kubernetes show NAME` for this server; it retries automatically",
        ),
        "detection-rules" => (
            "detection rules",
            Severity::Warning,
            "the other rules still work, and nothing else is affected",
            "correct the file in the `detections_dir` of the server's configuration, then restart the server; \
             `mintmark audit detect --rules FILE` validates it first",
        ),
        "bundle-endpoint" => (
            "federation",
            Severity::Warning,
            "other trust domains cannot fetch the trust bundle from this server, so they miss its new authorities",
            "fix the files set in `federation.certificate` and `federation.key` in the server's configuration; \
             the server reloads them automatically",
        ),
        "openid-listener" => (
            "issuer",
            Severity::Warning,
            "external services cannot fetch this cluster's keys here, and reject its JWT-SVIDs once their caches expire",
            "fix the files set in `openid.certificate` and `openid.key` in the server's configuration; the \
             server reloads them automatically",
        ),
        // An unknown problem from a newer server.
        _ => ("server", Severity::Warning, "", "fix the reported problem"),
    };
    Finding::new(id, severity, what).with_reason(why).fix(fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the findings for another server with this health.
    fn found(change: fn(&mut Health), silent: bool) -> Vec<(&'static str, Severity)> {
        let mut health = Health {
            clock: "good".to_owned(),
            disk_free_bytes: 50,
            disk_size_bytes: 100,
            ..Health::default()
        };
        change(&mut health);
        let member = Member {
            node_id: 2,
            name: "ca2".to_owned(),
            silent,
            health: Some(health),
            ..Member::default()
        };
        let status = Status {
            node_id: 1,
            members: vec![member],
            ..Status::default()
        };
        let found = member_findings(&status);
        let is_useful = |one: &Finding| one.about == "ca2" && !one.fix.is_empty();
        assert!(found.iter().all(is_useful));
        found.iter().map(|one| (one.id, one.severity)).collect()
    }

    #[test]
    fn what_is_wrong_with_another_server_is_found_with_its_name() {
        use Severity::{Critical, Warning};
        assert_eq!(found(|_| {}, false), []);
        assert_eq!(found(|h| h.sealed = true, false), [("vault", Critical)]);
        assert_eq!(found(|h| h.sealed = true, true), [], "that is of the past");
        assert_eq!(
            found(|h| h.clock = "skewed".into(), false),
            [("clock", Critical)]
        );
        assert_eq!(
            found(|h| h.disk_free_bytes = 9, false),
            [("disk-space", Warning)]
        );
        assert_eq!(
            found(|h| h.disk_free_bytes = 0, false),
            [("disk-space", Critical)]
        );
        assert_eq!(found(|h| h.disk_size_bytes = 0, false), [], "not known");
        let unreadable = [("audit-events", Warning)];
        assert_eq!(found(|h| h.missing_audit_events = 512, false), unreadable);
        assert_eq!(found(|h| h.lost_audit_events = 512, false), unreadable);
        let all_troubles = |health: &mut Health| {
            let ids = [
                "audit-sink",
                "upstream",
                "upstream-ends",
                "backup",
                "detection-rules",
                "bundle-endpoint",
                "openid-listener",
                "invented-later",
            ];
            let trouble = |id: &str| Trouble {
                id: id.to_owned(),
                what: "it fails".to_owned(),
            };
            health.troubles = ids.map(trouble).to_vec();
        };
        let troubles = found(all_troubles, false);
        let expected = [
            ("audit sinks", Warning),
            ("upstream", Critical),
            ("upstream", Warning),
            ("backup-failed", Warning),
            ("detection rules", Warning),
            ("federation", Warning),
            ("issuer", Warning),
            ("server", Warning),
        ];
        assert_eq!(troubles, expected);
    }
}
