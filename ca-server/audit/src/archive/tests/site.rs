//! A single server over real consensus, whose job the test runs one round at a time.

use std::sync::Arc;
use std::time::Duration;

use mintmark_archive::ArchivedLog;
use mintmark_archive::testing::MemoryStore;
use mintmark_proto::mintmark::cluster::v1::AuditArchiveHealth;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSettings, Finding, RaiseFormat, RecordFindings, SignCheckpoint,
};
use mintmark_proto::mintmark::state::v1::{Checkpoint as SignedCheckpoint, Settings};
use mintmark_runtime::Host;
use mintmark_state::testing::{local_actor, log_signer, next_epoch, server_actor};
use mintmark_state::{FINDINGS_MAX, FORMAT_AUDIT_ARCHIVE, FORMAT_NEWEST, State};
use mintmark_tlog::Checkpoint;
use mintmark_tlog::note::NoteSigner;

use crate::AuditLog;
use crate::archive::Archive;
use crate::archive::job::ArchiveJob;
use crate::archive::round::Round;
use crate::sink::DeliveryProgress;
use crate::tests::{Server, machine};

const INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Site {
    host: Host,
    pub server: Server,
    pub store: MemoryStore,
    pub audit: AuditLog,
    pub signer: NoteSigner,
    job: ArchiveJob,
}

impl Site {
    pub async fn before_upgrade() -> Self {
        let machine = machine();
        let (host, server, store) = (
            machine.host(),
            Server::start(&machine).await,
            MemoryStore::default(),
        );
        server
            .apply(Body::RaiseFormat(RaiseFormat {
                format: FORMAT_AUDIT_ARCHIVE - 1,
            }))
            .await;
        let audit = server.audit.clone();
        let job = ArchiveJob::new(&host, server.consensus.clone(), &audit);
        let mut site = Self {
            host,
            server,
            store: store.clone(),
            audit,
            signer: log_signer(),
            job,
        };
        site.restart_job(Some(&store));
        site
    }

    pub async fn upgrade(&self) {
        self.server
            .apply(Body::RaiseFormat(RaiseFormat {
                format: FORMAT_AUDIT_ARCHIVE,
            }))
            .await;
    }

    /// Starts with one full tile, and runs no round.
    pub async fn start() -> Self {
        let site = Self::before_upgrade().await;
        site.upgrade().await;
        site.fill_tile().await;
        site
    }

    /// Starts with a window, and with one tile archived and released.
    pub async fn released() -> Self {
        let mut site = Self::start().await;
        site.run(1).await;
        site.set(|settings| settings.keep_local_seconds = 1).await;
        assert_eq!(site.run(3).await.released, 256);
        site
    }

    pub async fn released_in_newest_format() -> Self {
        let (site, format) = (Self::released().await, FORMAT_NEWEST);
        site.server
            .apply(Body::RaiseFormat(RaiseFormat { format }))
            .await;
        site
    }

    /// Replaces the job with one that knows only the replicated state, like a new leader.
    pub fn restart_job(&mut self, store: Option<&MemoryStore>) {
        let archive = store
            .map(|store| Archive::new(Arc::new(store.clone()), "s3://logs".to_owned(), INTERVAL));
        self.audit.archive = archive.unwrap_or_default();
        self.job = self.new_job();
    }

    /// Starts the next epoch, as a restore does, and returns the name of its log.
    pub async fn restore(&mut self) -> String {
        let epoch = self.server.consensus.read(next_epoch);
        self.signer =
            NoteSigner::from_seed(&epoch.log_key.as_ref().unwrap().origin, &[8; 32]).unwrap();
        self.propose(Body::BeginEpoch(epoch)).await;
        self.server
            .consensus
            .read(|state| state.audit_log_name().to_owned())
    }

    pub fn make_read_only(&mut self) {
        self.audit.archive.is_read_only = true;
        self.job = self.new_job();
    }

    pub async fn propose(&self, body: Body) {
        let actor = if matches!(body, Body::ChangeSettings(_)) {
            local_actor()
        } else {
            server_actor(1)
        };
        let result = self
            .server
            .consensus
            .propose(body, actor, None)
            .await
            .unwrap()
            .result;
        assert_eq!(result.refusal, 0, "{}", result.detail);
    }

    pub async fn set(&self, change: impl FnOnce(&mut Settings)) {
        let mut settings = self
            .server
            .consensus
            .read(|state| state.settings().unwrap().clone());
        change(&mut settings);
        self.propose(Body::ChangeSettings(ChangeSettings {
            expected_revision: settings.revision,
            settings: Some(settings),
        }))
        .await;
    }

    /// Appends findings, which also advance detection past the end of the tile.
    pub async fn fill_tile(&self) {
        let consensus = &self.server.consensus;
        let end = (consensus.read(State::audit_size) + 1).next_multiple_of(256);
        while consensus.read(State::detection_next_leaf) < end {
            let findings = vec![Finding::default(); FINDINGS_MAX.min(50)];
            let next_leaf = consensus.read(State::audit_size);
            self.propose(Body::RecordFindings(RecordFindings {
                next_leaf,
                findings,
            }))
            .await;
        }
    }

    pub fn new_job(&mut self) -> ArchiveJob {
        self.audit.delivery_progress = DeliveryProgress::default();
        ArchiveJob::new(&self.host, self.server.consensus.clone(), &self.audit)
    }

    pub async fn sign_checkpoint(&self) {
        let head = self.audit.leaves.head();
        if self.server.consensus.read(|state| {
            state
                .latest_checkpoint()
                .is_some_and(|last| last.size == head.size)
        }) {
            return;
        }
        let text = Checkpoint {
            origin: self.signer.verifier().name().to_owned(),
            size: head.size,
            root: head.root,
        }
        .to_text();
        let checkpoint = Some(SignedCheckpoint {
            size: head.size,
            root: head.root.to_vec(),
            note: self.signer.sign(&text).unwrap().to_string(),
            signed_at_ms: self.host.clock.now().unix_millis(),
        });
        self.propose(Body::SignCheckpoint(SignCheckpoint { checkpoint }))
            .await;
    }

    pub async fn run(&mut self, rounds: u32) -> AuditArchiveHealth {
        for _ in 0..rounds {
            self.sign_checkpoint().await;
            tokio::time::sleep(INTERVAL).await;
            let _ = self.job.run_round().await;
        }
        self.audit
            .archive_health(&self.server.consensus)
            .unwrap_or_default()
    }

    pub fn round(&self) -> Box<Round> {
        Round::new(&self.host, &self.server.consensus, &self.audit).unwrap()
    }

    /// Runs a follower's round, and returns the first event that the follower needs.
    pub async fn follow(&mut self) -> u64 {
        let round = self.round();
        let _ = self.job.follow(&round).await;
        self.audit.delivery_progress.first_undelivered()
    }

    /// Asserts that the job comes to rest, and that the store alone then proves every event that was not dropped.
    pub async fn assert_settles(&mut self, store: &MemoryStore) -> AuditArchiveHealth {
        let health = self.run(4).await;
        assert!(
            health.problem.is_empty() && health.damaged.is_empty(),
            "{health:?}"
        );
        let requests = store.requests();
        assert_eq!(self.run(1).await, health);
        assert_eq!(store.requests(), requests, "an idle log causes requests");
        self.assert_proves(store, &health).await;
        health
    }

    pub async fn assert_proves(&self, store: &MemoryStore, health: &AuditArchiveHealth) {
        let log = ArchivedLog::open(Arc::new(store.clone()), None)
            .await
            .unwrap();
        let note = log.read("checkpoint").await.unwrap().unwrap();
        let checkpoint =
            Checkpoint::open(std::str::from_utf8(&note).unwrap(), self.signer.verifier()).unwrap();
        assert_eq!(
            (checkpoint.size, health.archived),
            (health.size, health.size)
        );
        let tiles = log.verified(&checkpoint).await.unwrap();
        for index in health.dropped / 256..health.size.div_ceil(256) {
            tiles.hash_tile(0, index).await.unwrap();
            tiles.bundle(index).await.unwrap();
        }
    }
}
