#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::{
    authority_key::AuthorityKey,
    bundle::Bundle,
    cluster_trust::ClusterAuthorities,
    entropy::SystemEntropy,
    statement::{sign_revocation, trust_domain_key_pin},
    svid::x509::{
        CaCertificate, CaSubject, Serial, peer_certificate::UNLIMITED_VALIDITY,
        self_signed_authority,
    },
};
use mintmark_runtime::{disk::MODE_PUBLIC, testing::disk::SimDisk};

use super::*;
use crate::testing::{at_second, test_trust_domain};

struct Key {
    pin: TrustDomainKeyPin,
    revocation: KeyRevocation,
}

fn keys<const N: usize>() -> [Key; N] {
    [(); N].map(|()| {
        let key = AuthorityKey::generate(true).unwrap();
        let (serial, subject) = (Serial::draw(&SystemEntropy), CaSubject::default());
        let certificate = self_signed_authority(
            &test_trust_domain(),
            &key,
            serial,
            UNLIMITED_VALIDITY,
            &subject,
        )
        .unwrap();
        let pin = trust_domain_key_pin(&CaCertificate::parse(&certificate).unwrap()).unwrap();
        let signatures = sign_revocation(&key, &pin).unwrap();
        let revocation = KeyRevocation {
            pin: pin.to_vec(),
            certificate,
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
        };
        Key { pin, revocation }
    })
}

fn statement(key: &Key, position: (u64, u64)) -> VerifiedStatement {
    let bundle = Arc::new(Bundle::empty(test_trust_domain()));
    VerifiedStatement {
        trust: Arc::new(ClusterAuthorities::trusting_whole_bundle(bundle)),
        position,
        pin: key.pin,
        log_vkey: String::new(),
        lists_authorities: true,
        server_time: None,
    }
}

struct Node {
    disk: Arc<dyn Disk>,
    pins: PinStore,
    state: AgentState,
}

impl Node {
    fn start(disk: Arc<dyn Disk>, configured: Option<&Key>) -> Self {
        let (data_dir, pin) = (Path::new("/data"), configured.map(|key| key.pin));
        disk.create_dir_all(data_dir, 0o700).unwrap();
        let pins = PinStore::open(Arc::clone(&disk), data_dir, pin, at_second(1));
        let state = AgentState::new(test_trust_domain());
        Self { disk, pins, state }
    }

    fn connected(key: &Key) -> Self {
        let mut node = Self::start(Arc::new(SimDisk::new(1)), Some(key));
        assert!(node.receives(key, &[]));
        node
    }

    async fn restart(&mut self, configured: Option<&Key>) {
        self.pins.save().await.unwrap();
        *self = Self::start(Arc::clone(&self.disk), configured);
    }

    /// Returns true if the update is accepted.
    fn receives(&mut self, announced: &Key, revoked: &[&Key]) -> bool {
        let mut after = self.state.clone();
        after.defaults.trust_domain_key_pin = announced.pin.to_vec();
        let revocations: Vec<_> = revoked.iter().map(|key| key.revocation.clone()).collect();
        let followed = self
            .pins
            .follow_update(&self.state, &after, &revocations, at_second(2));
        followed.map(|()| self.state = after).is_ok()
    }

    fn accepts(&self, key: &Key) -> bool {
        self.pins.accept_statement(&statement(key, (9, 9))).is_ok()
    }
}

#[tokio::test]
async fn a_revoked_key_is_refused_whatever_is_configured() {
    let [first, second, third] = &keys();
    let mut node = Node::connected(first);
    assert!(node.receives(third, &[first, second]));
    for configured in [Some(first), Some(second), None, Some(third), Some(first)] {
        node.restart(configured).await;
        for stolen in [first, second] {
            assert!(!node.accepts(stolen) && !node.receives(stolen, &[]));
            assert!(!node.pins.adopt_new_cluster(&statement(stolen, (9, 9))));
        }
        assert!(node.accepts(third) && node.receives(third, &[]));
    }
}

#[tokio::test]
async fn stolen_keys_can_neither_name_a_successor_nor_revoke_the_genuine_key() {
    let [stolen, genuine, mut forged] = keys();
    let mut node = Node::connected(&stolen);
    assert!(!node.accepts(&forged));
    assert!(node.receives(&genuine, &[&stolen]));
    node.restart(None).await;
    assert!(!node.receives(&forged, &[]) && !node.receives(&forged, &[&stolen]));
    assert!(!node.pins.adopt_new_cluster(&statement(&forged, (9, 9))));
    forged.revocation.pin = genuine.pin.to_vec();
    assert!(!node.receives(&forged, &[&forged]));
    forged.revocation.certificate = genuine.revocation.certificate.clone();
    assert!(!node.receives(&forged, &[&forged]));
    assert!(node.accepts(&genuine));
}

#[tokio::test]
async fn a_new_pin_repairs_a_node_whatever_an_impostor_has_announced() {
    let [stolen, genuine, forged] = &keys();
    let proofs: [&[&Key]; 3] = [&[], &[stolen], &[stolen, forged]];
    let updates = || {
        [stolen, genuine, forged]
            .into_iter()
            .flat_map(|key| proofs.map(|all| (key, all)))
    };
    for (first, second) in updates().flat_map(|first| updates().map(move |second| (first, second)))
    {
        let mut node = Node::connected(stolen);
        assert!(node.accepts(stolen));
        node.receives(first.0, first.1);
        node.receives(second.0, second.1);
        // The change is applied again until a server has confirmed it.
        for _ in 0..2 {
            node.restart(Some(genuine)).await;
            assert!(node.pins.is_pin_changing());
            assert_eq!(node.pins.min_position(), (0, 0));
        }
        assert!(node.receives(genuine, &[stolen]));
        node.restart(Some(genuine)).await;
        assert!(!node.pins.is_pin_changing());
        assert!(node.accepts(genuine) && !node.accepts(stolen) && !node.accepts(forged));
    }
}

#[tokio::test]
async fn new_roots_move_an_unpinned_agent_without_a_cache_to_a_recreated_cluster() {
    let [stolen, former, recreated] = &keys();
    let mut node = Node::connected(stolen);
    assert!(node.receives(former, &[stolen]) && node.accepts(former));
    node.restart(None).await;
    node.pins.record_new_roots();
    node.restart(None).await;
    assert!(!node.receives(stolen, &[]));
    for _ in 0..2 {
        assert!(node.receives(recreated, &[]));
        assert_eq!(node.pins.pin(), Some(recreated.pin));
        assert_eq!(node.pins.min_position(), (0, 0));
    }
    node.restart(None).await;
    assert!(!node.receives(former, &[]), "the exception has ended");
}

#[tokio::test]
async fn a_cluster_that_signs_no_revocations_is_followed_only_forward() {
    let [old, new] = &keys();
    let mut node = Node::connected(old);
    assert!(node.receives(new, &[]));
    node.restart(Some(old)).await;
    assert!(node.accepts(new) && !node.accepts(old) && !node.receives(old, &[]));

    let mut enrolled = Node::start(Arc::new(SimDisk::new(1)), Some(new));
    assert!(enrolled.accepts(new) && enrolled.receives(old, &[]));
    assert!(enrolled.accepts(new) && enrolled.receives(new, &[]));
}

#[tokio::test]
async fn the_file_of_release_0_5_is_kept_up_to_date_and_is_the_fallback() {
    let [old, new] = &keys();
    let mut node = Node::connected(old);
    assert!(node.receives(new, &[old]) && node.accepts(new));
    node.pins.save().await.unwrap();
    let (disk, record) = (node.disk, Path::new("/data/trust-domain-keys.json"));
    let written = disk.read(Path::new("/data/trust-domain-key.json")).unwrap();
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&written).unwrap(),
        serde_json::json!({"trust_domain_key": hex::encode(new.pin), "epoch": 9, "sequence": 9})
    );
    disk.write_atomic(record, b"{", MODE_PUBLIC).unwrap();
    assert!(!Node::start(Arc::clone(&disk), Some(old)).accepts(old));
    disk.remove_file(record).unwrap();
    let upgraded = Node::start(disk, Some(new)).pins;
    assert!(!upgraded.is_pin_changing() && upgraded.min_position() == (9, 9));
}
