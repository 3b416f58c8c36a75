#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::extract::State as Shared;
use axum::response::IntoResponse;
use axum::routing::post;
use http::{StatusCode, header};
use mintmark_proto::mintmark::raft::v1::{
    ChangeWitnesses, RaiseFormat, RecordDenial, SignCheckpoint,
};
use mintmark_proto::mintmark::state::v1::Checkpoint as SignedCheckpoint;
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::Address;
use mintmark_state::FORMAT_WITNESSES;
use mintmark_state::testing::{LOG_ORIGIN, log_signer};
use mintmark_tlog::Checkpoint;
use mintmark_tlog::cosignature::WitnessSigner;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::witness::{AddCheckpoint, CosignRefusal as No, TREE_SIZE_CONTENT_TYPE};

use super::*;
use crate::hashes::HashRecorder;
use crate::tail::CommittedLeaves as _;
use crate::tail::fake::FakeLog;
use crate::tests::{Server, machine};

/// Long enough for several rounds, in the time of tests.
const PATIENCE: Duration = Duration::from_secs(600);

/// How a witness behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    Good,
    Down,
    Slow,
    Garbage,
    WrongKey,
    Stranger,
    Fails,
    /// Reports a fork as defined in version 1.0.0 of the specification.
    FindsFork,
    /// Whatever it is asked, it has seen the log at another size.
    Restless,
}

#[derive(Debug)]
struct Fake {
    signer: WitnessSigner,
    log: NoteVerifier,
    manner: Mutex<Manner>,
    last: Mutex<Option<Checkpoint>>,
}

impl Fake {
    fn answer(&self, manner: Manner, body: &str) -> (StatusCode, &'static str, String) {
        let text = |status, body: &str| (status, "text/plain", format!("{body}\n"));
        match manner {
            Manner::Garbage => return text(StatusCode::OK, "<html>welcome</html>"),
            Manner::Stranger => return text(StatusCode::NOT_FOUND, "unknown log"),
            Manner::Fails => return text(StatusCode::BAD_GATEWAY, "upstream is away"),
            Manner::FindsFork => return text(StatusCode::CONFLICT, "another root"),
            Manner::Restless => {
                let request: AddCheckpoint = body.parse().unwrap();
                let size = u64::from(request.old_size == 0);
                return (
                    StatusCode::CONFLICT,
                    TREE_SIZE_CONTENT_TYPE,
                    format!("{size}\n"),
                );
            }
            _ => {}
        }
        let request: AddCheckpoint = body.parse().unwrap();
        let mut last = self.last.lock().unwrap();
        match request.check(std::slice::from_ref(&self.log), last.as_ref()) {
            Ok(checkpoint) => {
                *last = Some(checkpoint);
                let other = WitnessSigner::from_seed(self.signer.key().name(), &[99; 32]).unwrap();
                let signer = match manner {
                    Manner::WrongKey => &other,
                    _ => &self.signer,
                };
                let (line, _) = signer.cosign(&request.note, 1_000).unwrap();
                text(StatusCode::OK, &line.to_string())
            }
            Err(No::OldSizeMismatch { size }) => (
                StatusCode::CONFLICT,
                TREE_SIZE_CONTENT_TYPE,
                format!("{size}\n"),
            ),
            Err(refusal) => text(
                StatusCode::from_u16(refusal.status()).unwrap(),
                &refusal.to_string(),
            ),
        }
    }
}

async fn serve(Shared(fake): Shared<Arc<Fake>>, body: String) -> impl IntoResponse {
    let manner = *fake.manner.lock().unwrap();
    match manner {
        Manner::Slow => tokio::time::sleep(Duration::from_secs(20)).await,
        Manner::Down => std::future::pending().await,
        _ => {}
    }
    let (status, kind, body) = fake.answer(manner, &body);
    (status, [(header::CONTENT_TYPE, kind)], body)
}

/// A server whose log three witnesses cosign, of whom two are needed.
struct Site {
    host: Host,
    server: Server,
    fakes: Vec<Arc<Fake>>,
}

impl Site {
    async fn new() -> Self {
        let machine = machine();
        let (host, server) = (machine.host(), Server::start(&machine).await);
        let format = FORMAT_WITNESSES;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let log = server.consensus.read(|state| state.log_verifier().cloned());
        let (tasks, (_, watch)) = (&server.tasks, drain());
        let mut fakes = Vec::new();
        let mut policy = String::new();
        for seed in 1..=3_u8 {
            let fake = Arc::new(Fake {
                signer: WitnessSigner::from_seed(&format!("k{seed}"), &[seed; 32]).unwrap(),
                log: log.clone().unwrap(),
                manner: Mutex::new(Manner::Good),
                last: Mutex::default(),
            });
            let address = Address::parse(&format!("w{seed}:80")).unwrap();
            let listener = host.network.listen(&address).await.unwrap();
            let router = Router::new()
                .route("/log/add-checkpoint", post(serve))
                .with_state(Arc::clone(&fake));
            let (owner, drain) = (tasks.clone(), watch.clone());
            tasks.spawn("witness", async move {
                HttpServer::new(router).serve(listener, &owner, drain).await;
            });
            let key = fake.signer.key();
            policy.push_str(&format!("witness w{seed} {key} http://w{seed}/log/\n"));
            fakes.push(fake);
        }
        policy.push_str("group all 2 w1 w2 w3\nquorum all\n");
        let hashes = server.audit.hashes().clone();
        start_cosigning(&host, server.consensus.clone(), hashes, tasks);
        let change = ChangeWitnesses {
            policy: Some(policy.into_bytes()),
            ..ChangeWitnesses::default()
        };
        let change = command::Body::ChangeWitnesses(change);
        server.apply(change).await;
        Self {
            host,
            server,
            fakes,
        }
    }

    fn set(&self, witness: usize, manner: Manner) {
        *self.fakes.get(witness).unwrap().manner.lock().unwrap() = manner;
    }

    /// Adds a leaf, and signs a checkpoint.
    async fn grow(&self) -> u64 {
        let denial = command::Body::RecordDenial(RecordDenial::default());
        self.server.apply(denial).await;
        let checkpoint = self.read(|state| Checkpoint {
            origin: LOG_ORIGIN.to_owned(),
            size: state.audit_size(),
            root: state.audit_root(),
        });
        let note = log_signer().sign(&checkpoint.to_text()).unwrap();
        let record = SignedCheckpoint {
            size: checkpoint.size,
            root: checkpoint.root.to_vec(),
            note: note.to_string(),
            signed_at_ms: self.host.clock.now().unix_millis(),
        };
        let sign = SignCheckpoint {
            checkpoint: Some(record),
        };
        self.server.apply(command::Body::SignCheckpoint(sign)).await;
        checkpoint.size
    }

    fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        self.server.consensus.read(look)
    }

    async fn until(&self, what: &str, is_so: impl Fn(&State) -> bool) {
        let waiting = async {
            while !self.read(&is_so) {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        if tokio::time::timeout(PATIENCE, waiting).await.is_err() {
            let found = self.read(|state| format!("{:?}", state.witness_status()));
            panic!("{what}: {found}");
        }
    }

    async fn cosigned(&self, size: u64) {
        let has_quorum = |state: &State| state.witness_status().unwrap().quorum_size >= size;
        self.until("a quorum cosigns", has_quorum).await;
    }

    fn problem_of(&self, witness: usize) -> String {
        self.read(|state| {
            let reports = &state.witness_status().unwrap().witnesses;
            reports.get(witness).unwrap().problem.clone()
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_witness_that_fails_holds_up_nobody_and_its_fault_is_told() {
    let site = Site::new().await;
    let size = site.grow().await;
    site.cosigned(size).await;
    for (manner, said) in [
        (Manner::Down, "does not answer"),
        (Manner::Slow, "does not answer"),
        (Manner::Garbage, "without a right cosignature"),
        (Manner::WrongKey, "without a right cosignature"),
        (Manner::Stranger, "add the key of the log"),
        (Manner::Fails, "502 Bad Gateway"),
        (Manner::Restless, "at the same time"),
        (Manner::FindsFork, "another history"),
    ] {
        site.set(2, manner);
        let size = site.grow().await;
        site.cosigned(size).await;
        let told = |state: &State| {
            let reports = &state.witness_status().unwrap().witnesses;
            reports.get(2).unwrap().problem.contains(said)
        };
        site.until(&format!("{manner:?}"), told).await;
        assert_eq!(site.problem_of(0), "");
        site.set(2, Manner::Good);
        let well = |state: &State| {
            let reports = &state.witness_status().unwrap().witnesses;
            reports.get(2).unwrap().problem.is_empty()
        };
        site.until("it is back", well).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_witness_that_forgot_or_saw_more_is_asked_from_where_it_is() {
    let site = Site::new().await;
    let size = site.grow().await;
    site.cosigned(size).await;
    // Without the third, the others have to be right.
    site.set(2, Manner::Down);
    *site.fakes.first().unwrap().last.lock().unwrap() = None;
    let size = site.grow().await;
    site.cosigned(size).await;
    assert_eq!(site.problem_of(0), "");
}

#[tokio::test(start_paused = true)]
async fn a_witness_with_another_history_is_told_from_one_that_is_late() {
    let site = Site::new().await;
    let size = site.grow().await;
    site.cosigned(size).await;
    let fake = site.fakes.first().unwrap();
    fake.last.lock().unwrap().as_mut().unwrap().root = [7; 32];
    site.grow().await;
    let told = |state: &State| {
        let reports = &state.witness_status().unwrap().witnesses;
        reports.first().unwrap().problem.contains("another history")
    };
    site.until("the fork is told", told).await;
}

#[tokio::test(start_paused = true)]
async fn a_log_that_rests_is_cosigned_again_and_a_missing_quorum_is_seen() {
    let site = Site::new().await;
    let size = site.grow().await;
    site.cosigned(size).await;
    tokio::time::sleep(Duration::from_secs(1_200)).await;
    let missing = |site: &Site| {
        let now = site.host.clock.now();
        site.read(|state| state.quorum_missing_duration(now))
            .unwrap()
    };
    assert!(missing(&site) < Duration::from_secs(90), "it is fresh");
    site.set(0, Manner::Down);
    site.set(1, Manner::Fails);
    tokio::time::sleep(Duration::from_secs(1_200)).await;
    assert!(missing(&site) > Duration::from_secs(1_000));
    assert!(site.problem_of(1).contains("502"));
}

#[tokio::test(start_paused = true)]
async fn a_witness_catches_up_through_the_archive_but_needs_a_reset_after_a_drop() {
    let (site, log) = (Site::new().await, FakeLog::new(10));
    let fake = site.fakes.first().unwrap();
    let client =
        WitnessClient::new(&site.host, fake.signer.key().clone(), "http://w1/log/").unwrap();
    let hashes = HashStore::open(Arc::clone(&site.host.disk), "/hashes.redb".as_ref()).unwrap();
    let hashes = hashes.with_released_tiles(Some(log.clone()));
    let cosign = async |old_size| {
        HashRecorder::new(log.clone(), hashes.clone())
            .catch_up()
            .await
            .unwrap();
        let head = log.head();
        let checkpoint = Checkpoint {
            origin: LOG_ORIGIN.to_owned(),
            size: head.size,
            root: head.root,
        };
        let note = log_signer().sign(&checkpoint.to_text()).unwrap();
        client.cosign(&hashes, note, head.size, old_size).await
    };
    cosign(0).await.unwrap();
    log.append(290);
    log.release(256);
    cosign(10).await.unwrap();
    assert_eq!(log.archive.requests(), 1);
    log.append(300);
    log.drop_before(512);
    assert!(matches!(
        cosign(300).await,
        Err(CosignError::BehindDroppedEvents(300))
    ));
    *fake.last.lock().unwrap() = None;
    cosign(300).await.unwrap();
}
