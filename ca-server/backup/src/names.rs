//! File names of scheduled backups.
//!
//! A backup's file name identifies the cluster, the time and the server, so that servers never write to the same file
//! and each cluster can recognize its own backups.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use mintmark_audit::search::SearchIndex;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::SearchRequest;
use mintmark_state::State;

const PREFIX: &str = "mintmark-";
const SUFFIX: &str = ".age";
/// Maximum length of the trust domain in a name. File systems limit the whole name to 255 bytes.
const DOMAIN_MAX: usize = 128;
/// Number of cluster ID bytes included in a name, to distinguish clusters with the same trust domain.
const ID_BYTES: usize = 4;

/// The naming scheme of one server, for example `mintmark-example.org-1f2e3d4c-20270115T080000Z-1.age`.
#[derive(Debug, Clone)]
pub struct BackupNames {
    cluster: String,
    node_id: u64,
    other_members: Vec<u64>,
}

impl BackupNames {
    /// Returns this server's naming scheme, or `None` before the cluster is initialized.
    #[must_use]
    pub fn for_server(state: &State, node_id: u64) -> Option<Self> {
        let domain: String = state
            .trust_domain()?
            .as_str()
            .chars()
            .take(DOMAIN_MAX)
            .collect();
        let id = state.cluster_id()?;
        let id = hex::encode(id.get(..ID_BYTES)?);
        let members = state.servers().map(|server| server.node_id);
        Some(Self {
            cluster: format!("{PREFIX}{domain}-{id}-"),
            node_id,
            other_members: members.filter(|member| *member != node_id).collect(),
        })
    }

    /// Returns the name of a backup created at `now`.
    #[must_use]
    pub fn name_at(&self, now: Timestamp) -> String {
        let (cluster, node_id) = (&self.cluster, self.node_id);
        format!("{cluster}{}-{node_id}{SUFFIX}", stamp(now))
    }

    fn parts<'a>(&self, name: &'a str) -> Option<(Timestamp, &'a str)> {
        let rest = name.strip_prefix(&self.cluster)?.strip_suffix(SUFFIX)?;
        let (time, node_id) = rest.split_once('-')?;
        Some((time_in(time)?, node_id))
    }

    /// Returns true if a server of this cluster generated the name.
    #[must_use]
    pub fn belongs_to_cluster(&self, name: &str) -> bool {
        self.parts(name).is_some()
    }

    /// Returns true if this server or a former member generated the name.
    #[must_use]
    pub fn has_no_other_writer(&self, name: &str) -> bool {
        let writer = self
            .parts(name)
            .and_then(|(_, node_id)| node_id.parse().ok());
        writer.is_some_and(|writer| !self.other_members.contains(&writer))
    }

    /// Extracts the timestamp from a file name. Names in the release 0.2 format are also supported.
    #[must_use]
    pub fn parse_time(&self, name: &str) -> Option<Timestamp> {
        let time = self.parts(name).map(|(time, _)| time);
        time.or_else(|| older_time(name))
    }
}

/// Formats a time like `2026-12-21T17:48:41Z`, without the separators that some file systems reject.
fn stamp(at: Timestamp) -> String {
    let text = Timestamp::from_unix_secs(at.unix_secs()).to_string();
    text.replace(['-', ':'], "")
}

fn time_in(stamp: &str) -> Option<Timestamp> {
    if stamp.len() != "20261221T174841Z".len() || !stamp.is_ascii() {
        return None;
    }
    let part = |range: std::ops::Range<usize>| stamp.get(range).unwrap_or_default();
    let text = format!(
        "{}-{}-{}:{}:{}",
        part(0..4),
        part(4..6),
        part(6..11),
        part(11..13),
        part(13..16)
    );
    text.parse().ok()
}

/// Parses a name from release 0.2, which does not identify the cluster: `mintmark-20270115T080000Z.age`.
fn older_time(name: &str) -> Option<Timestamp> {
    time_in(name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?)
}

/// Recognizes backups from release 0.2, whose cluster can only be determined from the audit log.
#[derive(Debug)]
pub struct LegacyBackups {
    log: SearchIndex,
    known: BTreeMap<String, bool>,
}

/// Allowed difference between a file's timestamp and its audit event, to cover clock skew and commit latency.
const TIME_TOLERANCE: Duration = Duration::from_secs(30);

impl LegacyBackups {
    #[must_use]
    pub fn new(log: SearchIndex) -> Self {
        Self {
            log,
            known: BTreeMap::new(),
        }
    }

    /// Returns true if this cluster's audit log records a backup at the file's timestamp.
    pub async fn belongs_to_cluster(&mut self, name: &str) -> bool {
        let Some(made_at) = older_time(name) else {
            return false;
        };
        if let Some(is_own) = self.known.get(name) {
            return *is_own;
        }
        let query = SearchRequest {
            actions: vec!["backup.create".to_owned()],
            since_ms: made_at.saturating_sub(TIME_TOLERANCE).unix_millis(),
            until_ms: made_at.saturating_add(TIME_TOLERANCE).unix_millis(),
            ..SearchRequest::default()
        };
        let mut found = pin!(self.log.find(query.into(), false));
        match found.next().await {
            // Do not cache this result: the index may still be building.
            Some(Err(_)) => false,
            found => {
                self.known.insert(name.to_owned(), found.is_some());
                found.is_some()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(domain: &str, node_id: u64) -> BackupNames {
        BackupNames {
            cluster: format!("{PREFIX}{domain}-1f2e3d4c-"),
            node_id,
            other_members: vec![3 - node_id],
        }
    }

    #[test]
    fn a_name_tells_cluster_time_and_server() {
        let at = Timestamp::from_unix_secs(1_800_000_000);
        let (own, other) = (names("example.org", 1), names("test.example.org", 1));
        let name = own.name_at(at);
        assert_eq!(name, "mintmark-example.org-1f2e3d4c-20270115T080000Z-1.age");
        assert_eq!(own.parse_time(&name), Some(at));
        assert!(own.belongs_to_cluster(&name) && own.has_no_other_writer(&name));
        assert!(!other.belongs_to_cluster(&name));
        let colleague = names("example.org", 2);
        assert!(colleague.belongs_to_cluster(&name) && !colleague.has_no_other_writer(&name));
        assert_ne!(colleague.name_at(at), name);
    }

    #[test]
    fn names_of_the_older_release_are_known_and_other_files_have_no_time() {
        let names = names("example.org", 1);
        let older = "mintmark-20270115T080000Z.age";
        assert_eq!(
            names.parse_time(older),
            Some(Timestamp::from_unix_secs(1_800_000_000))
        );
        assert!(!names.belongs_to_cluster(older));
        for other in [
            "mintmark-.age",
            "notes.age",
            "mintmark-20270115T080000Z.age.part",
            "mintmark-example.org-1f2e3d4c-20270115T080000Z-1.age.part",
        ] {
            assert_eq!(names.parse_time(other), None, "{other}");
        }
    }
}
