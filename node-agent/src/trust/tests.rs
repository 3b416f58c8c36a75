#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_identity::bundle::BundleCertificate;
use std::time::Duration;

use mintmark_identity::{
    authority_key::AuthorityKey,
    entropy::SystemEntropy,
    svid::x509::{CaSubject, Serial, self_signed_authority},
    validity::Validity,
};
use mintmark_runtime::testing::disk::SimDisk;

use super::*;
use crate::testing::{at_second, test_trust_domain};

const KEPT: &str = "/data/bundle.json";
const GIVEN: &str = "/given";

/// A bundle with one authority that is valid for these seconds.
fn bundle(from: i64, seconds: u64) -> Bundle {
    let key = AuthorityKey::generate(false).unwrap();
    let validity = Validity::issued_at(at_second(from), Duration::from_secs(seconds));
    let serial = Serial::draw(&SystemEntropy);
    let der = self_signed_authority(
        &test_trust_domain(),
        &key,
        serial,
        validity,
        &CaSubject::default(),
    )
    .unwrap();
    let mut bundle = Bundle::empty(test_trust_domain());
    bundle.x509 = vec![BundleCertificate::parse(&der).unwrap()];
    bundle
}

fn disk(given: &[u8]) -> Arc<SimDisk> {
    let disk = SimDisk::new(1);
    disk.create_dir_all(Path::new("/data"), 0o700).unwrap();
    disk.write_atomic(Path::new(GIVEN), given, MODE_PUBLIC)
        .unwrap();
    Arc::new(disk)
}

fn open(
    disk: &Arc<SimDisk>,
    given: bool,
    pinned: bool,
    now: i64,
) -> Result<ServerTrust, TrustError> {
    let given = given.then_some(Path::new(GIVEN));
    let disk: Arc<dyn Disk> = Arc::<SimDisk>::clone(disk);
    let pin = pinned.then_some([1; 32]);
    let pins = PinStore::open(Arc::clone(&disk), Path::new("/data"), pin, at_second(now));
    ServerTrust::open(
        disk,
        test_trust_domain(),
        KEPT.into(),
        given,
        pins,
        at_second(now),
    )
}

fn own(trust: &ServerTrust) -> Bundle {
    trust.current_authorities().bundle().as_ref().clone()
}

fn in_bundle(bundle: &Bundle) -> Arc<ClusterAuthorities> {
    Arc::new(ClusterAuthorities::trusting_whole_bundle(Arc::new(
        bundle.clone(),
    )))
}

#[tokio::test]
async fn a_kept_bundle_outlives_the_configured_one_until_an_operator_gives_another() {
    let (given, told, another) = (bundle(50, 9_000), bundle(50, 9_000), bundle(50, 9_000));
    let disk = disk(&given.to_document());
    let trust = open(&disk, true, false, 100).unwrap();
    assert_eq!(own(&trust), given);
    assert_eq!(trust.update(in_bundle(&told)), BundleUpdateOutcome::New);
    assert!(trust.save().await);
    assert_eq!(
        own(&open(&disk, true, false, 100).unwrap()),
        told,
        "the old file undoes nothing"
    );
    assert_eq!(
        own(&open(&disk, false, false, 100).unwrap()),
        told,
        "nor is it needed any more"
    );
    disk.write_atomic(Path::new(GIVEN), &another.to_document(), MODE_PUBLIC)
        .unwrap();
    assert_eq!(own(&open(&disk, true, false, 100).unwrap()), another);
}

#[tokio::test]
async fn a_republished_bundle_does_not_lift_the_post_quantum_requirement() {
    let [first, second, third, unknown] = [(); 4].map(|()| bundle(50, 9_000));
    let strict = |roots: &Bundle| Arc::new((*in_bundle(roots)).clone().with_post_quantum(true));
    let disk = disk(&first.to_document());
    let restart_with = |roots: &Bundle| {
        disk.write_atomic(Path::new(GIVEN), &roots.to_document(), MODE_PUBLIC)
            .unwrap();
        open(&disk, true, false, 100).unwrap()
    };
    let mut trust = restart_with(&first);
    // The file follows the first rotation, and misses the second.
    for roots in [&second, &third] {
        trust.update(strict(roots));
        assert!(trust.save().await);
        trust = restart_with(&second);
        assert_eq!(trust.current_authorities(), strict(roots));
    }
    // A stranded agent can still be given other roots.
    let stranded = restart_with(&unknown);
    assert_eq!(stranded.current_authorities(), in_bundle(&unknown));
}

#[tokio::test]
async fn a_bundle_older_than_the_last_received_is_not_trusted() {
    let numbered = |sequence| Bundle {
        sequence: Some(sequence),
        ..bundle(50, 9_000)
    };
    let (given, first, second) = (numbered(900), numbered(7), numbered(8));
    let disk = disk(&given.to_document());
    let trust = open(&disk, true, false, 100).unwrap();
    let take = |trust: &ServerTrust, bundle: &Bundle| trust.update(in_bundle(bundle));
    assert_eq!(
        take(&trust, &first),
        BundleUpdateOutcome::New,
        "an operator's number is none"
    );
    assert_eq!(take(&trust, &second), BundleUpdateOutcome::New);
    assert_eq!(take(&trust, &first), BundleUpdateOutcome::Older);
    assert_eq!(take(&trust, &second), BundleUpdateOutcome::Same);
    assert_eq!(own(&trust), second);
    assert!(trust.save().await);
    let again = open(&disk, true, false, 100).unwrap();
    assert_eq!(
        take(&again, &first),
        BundleUpdateOutcome::Older,
        "nor after a restart"
    );
    assert_eq!(own(&again), second);
}

#[tokio::test]
async fn what_the_cache_held_before_a_statement_does_not_come_back_with_its_next_change() {
    let numbered = |sequence| {
        in_bundle(&Bundle {
            sequence: Some(sequence),
            ..bundle(50, 9_000)
        })
    };
    let (given, told, stated) = (numbered(1), numbered(2), numbered(3));
    let trust = open(&disk(&given.to_document()), true, false, 100).unwrap();
    let cache = AgentCache::new(AgentState::new(test_trust_domain()));
    let stop = CancellationToken::new();
    let entropy: Arc<dyn Entropy> = Arc::new(SystemEntropy);
    let mut replaced = trust.watch_bundle_changes();
    let following = trust
        .clone()
        .follow_cache(entropy, cache.clone(), stop.clone());
    let checking = async {
        cache.update(|state| state.cluster_authorities = Some(told));
        replaced.changed().await.unwrap();
        trust.update(Arc::clone(&stated));
        for _ in 0..3 {
            cache.update(|state| {
                state.entry_expiry_notified_until = state
                    .entry_expiry_notified_until
                    .saturating_add(Duration::from_secs(1))
            });
            tokio::task::yield_now().await;
        }
        stop.cancel();
    };
    tokio::join!(following, checking);
    assert_eq!(trust.current_authorities(), stated);
}

#[tokio::test]
async fn which_authorities_are_the_clusters_own_is_kept_with_the_bundle() {
    let root = bundle(50, 9_000);
    let disk = disk(&root.to_document());
    let trust = open(&disk, true, false, 100).unwrap();
    let listing = |authority: &[u8]| {
        let bundle = Arc::clone(in_bundle(&root).bundle());
        Arc::new(ClusterAuthorities::new(bundle, [authority]))
    };
    assert_eq!(trust.update(listing(b"first")), BundleUpdateOutcome::New);
    assert_eq!(
        trust.update(listing(b"second")),
        BundleUpdateOutcome::New,
        "the root is the same"
    );
    assert!(trust.save().await);
    let again = open(&disk, true, false, 100).unwrap();
    assert_eq!(again.current_authorities(), listing(b"second"));
}

#[tokio::test]
async fn an_expired_kept_bundle_is_of_no_use() {
    let (given, told) = (bundle(50, 9_000), bundle(50, 450));
    let disk = disk(&given.to_document());
    let trust = open(&disk, true, false, 100).unwrap();
    assert_eq!(trust.update(in_bundle(&told)), BundleUpdateOutcome::New);
    assert!(trust.save().await);
    assert!(trust.is_usable(at_second(500)));
    assert!(!trust.is_usable(at_second(501)));
    assert_eq!(own(&open(&disk, true, false, 501).unwrap()), given);
    assert!(matches!(
        open(&disk, false, false, 501),
        Err(TrustError::NoTrustAnchor)
    ));
    let pinned = open(&disk, false, true, 501).unwrap();
    assert!(
        !pinned.is_usable(at_second(501)),
        "a statement has to bring the bundle"
    );
}

#[test]
fn a_bundle_is_read_as_a_document_or_as_pem_and_nothing_else() {
    let given = bundle(50, 9_000);
    let text = pem::encode(
        pem::CERTIFICATE_LABEL,
        &given.x509.first().unwrap().certificate,
    );
    let read = open(&disk(text.as_bytes()), true, false, 100).unwrap();
    assert_eq!(own(&read).x509, given.x509);
    for bad in [
        b"".as_slice(),
        b"{}",
        br#"{"keys":[]}"#,
        b"hello",
        b"\xff\xfe",
        b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
        b"-----BEGIN CERTIFICATE-----\n",
    ] {
        let error = open(&disk(bad), true, true, 100).unwrap_err();
        assert!(error.to_string().starts_with("MM-2022"), "{error}");
    }
}

#[tokio::test]
async fn a_bundle_file_from_before_the_key_was_replaced_is_not_trusted_again() {
    let (stolen, later) = (bundle(50, 9_000), bundle(5_000, 9_000));
    let disk = disk(&stolen.to_document());
    let trust = open(&disk, true, true, 100).unwrap();
    let [before, after] = [1, 2].map(|key| {
        let mut state = AgentState::new(test_trust_domain());
        state.defaults.trust_domain_key_pin = vec![key; 32];
        state
    });
    trust
        .pins
        .follow_update(&before, &after, &[], at_second(200))
        .unwrap();
    trust.update(in_bundle(&bundle(200, 100)));
    assert!(trust.save().await);
    assert!(own(&open(&disk, true, true, 6_000).unwrap()).is_empty());
    disk.write_atomic(Path::new(GIVEN), &later.to_document(), MODE_PUBLIC)
        .unwrap();
    assert_eq!(own(&open(&disk, true, true, 6_000).unwrap()), later);
}
