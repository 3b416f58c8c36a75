//! Checks that the store contains this cluster's archive before anything is written to it or concluded from it.
//!
//! An unmounted volume and a mistyped URL look like an empty archive. Once events are archived, an empty store is
//! therefore an outage, unless all of those events have expired. Only the operator can abandon an archive. A lifecycle
//! rule also deletes or freezes the markers, so the log's checkpoints identify the archive as well.

use std::collections::BTreeMap;

use mintmark_archive::layout::{CLUSTER, DESCRIPTION, LogDescription, join};
use mintmark_archive::{ArchivedLog, ObjectError};
use mintmark_proto::mintmark::raft::v1::RecordAuditArchive;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_state::{FORMAT_AUDIT_ARCHIVE, State, keeps_for_a_time};

use super::health::other_reports;
use super::round::{Round, RoundError};

impl Round {
    /// Fails if the cluster cannot record an archive.
    pub(super) fn check_archiving_is_allowed(&self) -> Result<(), RoundError> {
        let problem = if self.audit.archive.is_read_only {
            "`audit.archive.read_only` is set, so nothing is archived; remove it unless this is a restore drill"
        } else if self.consensus.read(State::format_version) < FORMAT_AUDIT_ARCHIVE {
            "archiving starts when the cluster's upgrade to this release is complete; run `mintmark cluster finish-upgrade`"
        } else if keeps_for_a_time(&self.settings) {
            "archiving cannot start while a retention period is set, because archived events cannot be erased; run \
             `mintmark cluster settings --audit-keep-issuances forever --audit-keep-denials forever \
             --audit-keep-changes forever`, and use --audit-keep-archive instead"
        } else {
            return Ok(());
        };
        Err(RoundError::Archive(problem.to_owned()))
    }

    /// Marks the store as this cluster's and this epoch's. Returns true if the log's directory is new.
    pub(super) async fn claim(&self, follows: &BTreeMap<String, u64>) -> Result<bool, RoundError> {
        let store = self.store()?;
        if !self.has_marker().await? {
            if self.expects_objects() && !self.has_recorded_log().await? {
                return Err(
                    self.no_archive("if the archive has moved, copy all of its objects there")
                );
            }
            store.create(CLUSTER, self.marker().into()).await?;
            // Another cluster may have been faster.
            self.confirm_ownership().await?;
        }
        let path = join(&self.log, DESCRIPTION);
        let own = LogDescription {
            origin: self.key.name().to_owned(),
            vkey: self.key.to_string(),
            parts: self.parts.clone(),
            follows: follows.clone(),
        };
        let mut content = match store.get(&path).await {
            Err(ObjectError::Unreadable { .. }) => return Ok(false),
            content => content?,
        };
        let is_new = content.is_none();
        if is_new {
            self.confirm_ownership().await?;
            store.create(&path, own.to_string().into()).await?;
            content = store.get(&path).await?;
        }
        match content.as_deref().and_then(LogDescription::parse) {
            Some(found) if found.origin == own.origin && found.vkey == own.vkey => Ok(is_new),
            _ => Err(self.foreign_object(&path, "log")),
        }
    }

    /// Fails unless the store is this cluster's archive. A volume can be unmounted at any time, so this follows the
    /// reads on which a decision is based.
    pub(super) async fn confirm_ownership(&self) -> Result<(), RoundError> {
        if self.has_marker().await? || self.has_recorded_log().await? {
            return Ok(());
        }
        Err(self.no_archive("all servers must use the same bucket or shared directory"))
    }

    fn marker(&self) -> String {
        format!("cluster-id {}\n", hex::encode(self.cluster_id))
    }

    async fn has_marker(&self) -> Result<bool, RoundError> {
        match self.store()?.get_if_readable(CLUSTER).await? {
            Some(content) if content != self.marker() => {
                Err(self.foreign_object(CLUSTER, "cluster"))
            }
            content => Ok(content.is_some()),
        }
    }

    fn expects_objects(&self) -> bool {
        self.storage.archived > self.storage.dropped
            && self
                .expiry_cutoff_ms()
                .is_none_or(|cutoff| cutoff <= self.storage.archived_at_ms)
    }

    async fn has_recorded_log(&self) -> Result<bool, RoundError> {
        let (store, Some(part)) = (self.store()?, self.storage.parts.last()) else {
            return Ok(false);
        };
        let description = join(&part.log, DESCRIPTION);
        if store.get_if_readable(&description).await?.is_some() {
            return Ok(true);
        }
        // If the archive vanishes during a round, that round can leave one unrecorded checkpoint in its place.
        let sizes = ArchivedLog::checkpoint_sizes(&*store, &part.log).await?;
        Ok(sizes.len() > 1 || sizes.iter().any(|size| *size <= self.storage.archived))
    }

    /// Returns true if the operator has removed the archive from every server, and allows drops without a window.
    pub(super) fn should_abandon_archive(&self) -> bool {
        let members = self.consensus.watch_status().borrow().members.len();
        let reports =
            other_reports(&self.consensus).chain(self.audit.archive_health(&self.consensus));
        !self.storage.parts.is_empty()
            && self.settings.drop_unarchived
            && self.settings.keep_local_seconds == 0
            && reports
                .map(|report| report.url.is_empty())
                .eq(std::iter::repeat_n(true, members))
    }

    pub(super) async fn abandon_archive(&mut self) -> Result<(), RoundError> {
        let record = RecordAuditArchive {
            log: self.log.clone(),
            restart: true,
            ..RecordAuditArchive::default()
        };
        self.propose(Body::RecordAuditArchive(record)).await?;
        tracing::warn!(
            first_available = self.storage.dropped,
            "abandoned the audit archive"
        );
        Ok(())
    }

    fn no_archive(&self, advice: &str) -> RoundError {
        let url = &self.audit.archive.url;
        RoundError::Archive(format!(
            "{url} does not contain the cluster's audit archive; check the URL and any mount; {advice}"
        ))
    }

    fn foreign_object(&self, path: &str, kind: &str) -> RoundError {
        let url = &self.audit.archive.url;
        RoundError::Archive(format!(
            "{url}/{path} belongs to another {kind}; give each cluster its own URL, or delete that object if it is corrupt"
        ))
    }
}
