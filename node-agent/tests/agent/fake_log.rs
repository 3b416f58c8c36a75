//! The audit log of the fake servers, and how the agent verifies it.

use std::time::Duration;

use mintmark_proto::mintmark::{
    agent::v1::LeafPosition,
    audit::v1::{Issuance, Leaf},
};
use mintmark_tlog::{
    Checkpoint, Hash, leaf_hash,
    note::NoteSigner,
    offline::OfflineProof,
    tree::{empty_root, node_hash},
};
use node_agent::RunningAgent;
use prost::Message as _;
use tonic::Status;

use crate::{harness::*, health::probe, workload_api::fetch_jwt};

/// After so long, an SVID of an hour is renewed.
const HALF_LIFE: Duration = Duration::from_secs(1_800);

/// How a server hides that it signs outside the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trick {
    /// It names the leaf of something else.
    OtherLeaf,
    /// It names none.
    NoLeaf,
    /// It names one of the epoch before.
    OldEpoch,
}

/// Records issuances, unless a test makes them bypass the log.
#[derive(Debug, Default)]
pub struct FakeLog {
    leaves: Vec<Vec<u8>>,
    /// SVIDs of this kind are signed outside the log: `agent`, `x509` or `jwt`.
    pub bypass: Option<(&'static str, Trick)>,
    /// The number of requests for a leaf of another epoch.
    pub strays: usize,
    /// The number of requests for the log's key.
    pub key_asked: usize,
    /// The seed of the log's key.
    seed: [u8; 32],
}

/// How many leaves the left subtree of so many has.
fn split(count: usize) -> usize {
    1 << (count - 1).ilog2()
}

fn root(leaves: &[Vec<u8>]) -> Hash {
    match leaves {
        [] => empty_root(),
        [one] => leaf_hash(one),
        all => {
            let (left, right) = all.split_at(split(all.len()));
            node_hash(&root(left), &root(right))
        }
    }
}

fn path(leaves: &[Vec<u8>], index: usize) -> Vec<Hash> {
    if leaves.len() < 2 {
        return Vec::new();
    }
    let middle = split(leaves.len());
    let (left, right) = leaves.split_at(middle);
    let (mut path, sibling) = if index < middle {
        (path(left, index), root(right))
    } else {
        (path(right, index - middle), root(left))
    };
    path.push(sibling);
    path
}

impl FakeLog {
    fn signer(&self) -> NoteSigner {
        NoteSigner::from_seed("example.org/audit/1", &self.seed).unwrap()
    }

    /// Its public key.
    pub fn vkey(&mut self) -> String {
        self.key_asked += 1;
        self.signer().verifier().to_string()
    }

    /// Starts a new log with a different key, and the same number of unrelated leaves.
    fn replace(&mut self) {
        self.seed = [2; 32];
        self.key_asked = 0;
        self.leaves.fill(Leaf::default().encode_to_vec());
    }

    /// Records an issuance. Returns the leaf position that is reported to the agent.
    pub fn append(&mut self, epoch: u64, kind: &str, hash: [u8; 32]) -> Option<LeafPosition> {
        let trick = self.bypass.filter(|(bypassed, _)| *bypassed == kind);
        let trick = trick.map(|(_, trick)| trick);
        let index = self.leaves.len() as u64;
        let leaf = Leaf {
            version: 1,
            index,
            decision: "accepted".into(),
            issuance: trick.is_none().then(|| Issuance {
                svid_hash: hash.to_vec(),
                ..Issuance::default()
            }),
            ..Leaf::default()
        };
        self.leaves.push(leaf.encode_to_vec());
        let epoch = match trick {
            None | Some(Trick::OtherLeaf) => epoch,
            Some(Trick::NoLeaf) => return None,
            Some(Trick::OldEpoch) => epoch - 1,
        };
        Some(LeafPosition {
            epoch,
            leaf_index: index,
        })
    }

    /// A proof as servers of this epoch give it.
    pub fn prove(&mut self, epoch: u64, leaf: LeafPosition) -> Result<String, Status> {
        if leaf.epoch != epoch {
            self.strays += 1;
            return Err(Status::not_found("no such leaf"));
        }
        let signer = self.signer();
        let checkpoint = Checkpoint {
            origin: signer.verifier().name().to_owned(),
            size: self.leaves.len() as u64,
            root: root(&self.leaves),
        };
        let at = usize::try_from(leaf.leaf_index).unwrap();
        let proof = OfflineProof {
            extra: self.leaves[at].clone(),
            index: leaf.leaf_index,
            hashes: path(&self.leaves, at),
            checkpoint: signer.sign(&checkpoint.to_text()).unwrap().to_string(),
        };
        Ok(proof.to_string())
    }
}

/// An agent in a cluster that was restored once.
async fn agent(bypass: Option<(&'static str, Trick)>) -> (Bed, RunningAgent) {
    let mut bed = Bed::new().await;
    bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
    bed.world.with(|inner| {
        inner.epoch = 2;
        inner.log.bypass = bypass;
    });
    let agent = bed.start().await;
    (bed, agent)
}

/// The same with a workload that has its SVID.
async fn agent_with_workload(bypass: Option<(&'static str, Trick)>) -> (Bed, RunningAgent) {
    let (bed, agent) = agent(bypass).await;
    bed.world.put_entry(entry("a", "/a"));
    wait_state(&agent, |state| state.svids.len() == 1).await;
    (bed, agent)
}

/// Whether the agent has counted so many SVIDs `in` or `outside` the log.
async fn has_counted(agent: &RunningAgent, place: &str, count: usize) -> bool {
    let sample = format!("mintmark_agent_svids_{place}_log_total {count}\n");
    probe(agent, "/metrics").await.contains(&sample)
}

pub async fn counted(agent: &RunningAgent, place: &str, count: usize) {
    let counting = async {
        while !has_counted(agent, place, count).await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(counting).await;
}

#[tokio::test(start_paused = true)]
async fn the_first_certificate_and_the_first_token_are_looked_up_in_the_audit_log() {
    let (bed, agent) = agent_with_workload(None).await;
    fetch_jwt(&bed, &["b"], "").await.unwrap();
    counted(&agent, "in", 2).await;
    assert!(has_counted(&agent, "outside", 0).await);
}

#[tokio::test(start_paused = true)]
async fn an_svid_outside_the_log_is_noticed_whatever_the_server_says_of_its_place() {
    for trick in [Trick::OtherLeaf, Trick::NoLeaf, Trick::OldEpoch] {
        let (_bed, agent) = agent_with_workload(Some(("x509", trick))).await;
        counted(&agent, "outside", 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_outside_the_log_is_noticed() {
    let (bed, agent) = agent_with_workload(Some(("jwt", Trick::OtherLeaf))).await;
    fetch_jwt(&bed, &["b"], "").await.unwrap();
    counted(&agent, "outside", 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_svid_of_the_agents_own_outside_the_log_is_noticed() {
    let (bed, agent) = agent(Some(("agent", Trick::OtherLeaf))).await;
    bed.clock.advance(HALF_LIFE);
    bed.world.republish_bundle();
    counted(&agent, "outside", 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_svid_from_just_before_a_restore_is_not_reported() {
    let (bed, agent) = agent_with_workload(None).await;
    counted(&agent, "in", 1).await;
    fetch_jwt(&bed, &["b"], "").await.unwrap();
    bed.world.with(|inner| inner.epoch = 3);
    wait_world(&bed.world, |inner| inner.log.strays > 0).await;
    // A report would follow at once; a longer wait would only make a wrong success rarer.
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(has_counted(&agent, "outside", 0).await);
}

#[tokio::test(start_paused = true)]
async fn after_another_restore_from_the_same_back_up_the_agent_learns_the_new_key_of_the_log() {
    let (bed, agent) = agent_with_workload(None).await;
    counted(&agent, "in", 1).await;
    bed.world.with(|inner| inner.log.replace());
    fetch_jwt(&bed, &["b"], "").await.unwrap();
    counted(&agent, "in", 2).await;
    assert!(has_counted(&agent, "outside", 0).await);
}

#[tokio::test(start_paused = true)]
async fn an_svid_from_just_before_another_restore_from_the_same_back_up_is_not_reported() {
    let (bed, agent) = agent_with_workload(None).await;
    counted(&agent, "in", 1).await;
    fetch_jwt(&bed, &["b"], "").await.unwrap();
    bed.world.with(|inner| inner.log.replace());
    wait_world(&bed.world, |inner| inner.log.key_asked > 0).await;
    // As above.
    tokio::time::sleep(Duration::from_millis(150)).await;
    assert!(has_counted(&agent, "outside", 0).await);
}
