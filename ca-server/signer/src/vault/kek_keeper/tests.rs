#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::path::Path;
use std::sync::Mutex;

use mintmark_key_services::testing::FakeKey;
use mintmark_key_services::{ErrorKind, KeyService};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{AdmitServer, MigrateKek, RaiseFormat};
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::testing::MemoryHost;
use mintmark_state::FORMAT_NEWEST;

use super::*;
use crate::OpenVaultError;
use crate::kek::durability::Durability;
use crate::kek::{KekError, KekSource};
use crate::testing::{START_TIME, TestSigner};

const FILE: &str = "/data/one.vault";
const LOCAL_KEY: &str = "/data/one.kek";
const MINUTE: Duration = Duration::from_secs(60);

fn machine(seed: u64) -> MemoryHost {
    let machine = MemoryHost::new(START_TIME, seed);
    let created = machine
        .disk
        .create_dir_all(Path::new("/data"), MODE_DIRECTORY);
    created.unwrap();
    machine
}

fn two_keys() -> [FakeKey; 2] {
    [FakeKey::wrapping("a"), FakeKey::wrapping("b")]
}

/// The services are named after their positions.
fn settings(keys: &[FakeKey]) -> KekSettings {
    let service = |(index, key): (usize, &FakeKey)| {
        let key: Arc<dyn KeyService> = Arc::new(key.clone());
        (index.to_string(), key)
    };
    KekSettings::new(
        KekSource::File(LOCAL_KEY.into()),
        keys.iter().enumerate().map(service).collect(),
    )
}

async fn open(host: &Host, keys: &[FakeKey]) -> Vault {
    let opened = Vault::open(host, Path::new(FILE), settings(keys)).await;
    opened.unwrap()
}

/// Returns true if the file on disk opens with these services or the local key.
async fn opens(host: &Host, keys: &[FakeKey]) -> bool {
    let vault = open(host, keys).await;
    vault.unseal_with_services().await.is_ok() && !vault.is_sealed()
}

async fn migrate(
    vault: &Vault,
    host: &Host,
    to_key_services: bool,
    keys: &[FakeKey],
) -> Result<(), ErrorKind> {
    let migration = KekMigration {
        to_key_services,
        requested_at_ms: 1,
        cancel: false,
    };
    vault.migrate(host, migration, &|| Ok(settings(keys))).await
}

fn stored(host: &Host) -> serde_json::Value {
    serde_json::from_slice(&host.disk.read(Path::new(FILE)).unwrap()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn any_one_copy_opens_a_new_vault_which_has_no_local_key() {
    let (host, keys) = (machine(1).host(), two_keys());
    assert!(!open(&host, &keys).await.is_sealed());
    assert!(!host.disk.exists(Path::new(LOCAL_KEY)).unwrap());
    for lost in &keys {
        lost.fail_with(Some(ErrorKind::KeyNotFound));
        assert!(opens(&host, &keys).await);
        lost.fail_with(None);
    }
    keys[0].fail_with(Some(ErrorKind::Unavailable));
    keys[1].fail_with(Some(ErrorKind::KeyDisabled));
    let error = open(&host, &keys).await.unseal_with_services().await;
    let error = error.unwrap_err().to_string();
    assert!(
        error.contains("MM-1460") && error.contains("MM-1464"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn no_vault_is_created_unless_every_service_works() {
    let (host, keys) = (machine(1).host(), two_keys());
    keys[1].fail_with(Some(ErrorKind::PermissionDenied));
    let opened = Vault::open(&host, Path::new(FILE), settings(&keys)).await;
    assert!(matches!(
        opened,
        Err(OpenVaultError::Kek(KekError::Service { name, .. })) if name == "1"
    ));
    assert!(!host.disk.exists(Path::new(FILE)).unwrap());
}

#[tokio::test(start_paused = true)]
async fn the_service_refuses_a_copy_in_the_file_of_another_server() {
    let (one, other, keys) = (machine(1).host(), machine(2).host(), two_keys());
    open(&one, &keys).await;
    open(&other, &keys).await;
    let mut file = stored(&one);
    file["public"] = stored(&other)["public"].take();
    let text = file.to_string();
    let written = one
        .disk
        .write_atomic(Path::new(FILE), text.as_bytes(), MODE_SECRET);
    written.unwrap();
    let error = open(&one, &keys).await.unseal_with_services().await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("MM-1467"), "{error}");
    // That would mean that the service had released the KEK.
    assert!(!error.contains("newer format"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn after_a_migration_only_the_new_protection_opens_the_vault() {
    let (host, keys) = (machine(1).host(), two_keys());
    let vault = open(&host, &[]).await;
    let fields = |host: &Host| -> Vec<String> {
        stored(host).as_object().unwrap().keys().cloned().collect()
    };
    let local_fields = fields(&host);

    migrate(&vault, &host, true, &keys).await.unwrap();
    assert!(host.disk.exists(Path::new(LOCAL_KEY)).unwrap());
    assert!(!opens(&host, &[]).await);
    assert!(opens(&host, &keys).await);

    // A running server needs no old key to leave it.
    keys[0].fail_with(Some(ErrorKind::KeyNotFound));
    keys[1].fail_with(Some(ErrorKind::KeyNotFound));
    host.disk.remove_file(Path::new(LOCAL_KEY)).unwrap();
    migrate(&vault, &host, false, &keys).await.unwrap();
    assert!(opens(&host, &[]).await);
    assert_eq!(fields(&host), local_fields);
    assert_eq!(stored(&host)["format"], 1);
    assert_eq!(open(&host, &[]).await.public_key(), vault.public_key());

    let before = stored(&host);
    migrate(&vault, &host, false, &[]).await.unwrap();
    assert_eq!(stored(&host), before);
}

#[tokio::test(start_paused = true)]
async fn a_service_that_wraps_but_does_not_unwrap_changes_nothing() {
    let (host, keys) = (machine(1).host(), two_keys());
    let vault = open(&host, &[]).await;
    let before = stored(&host);
    keys[1].set_delay(MINUTE);
    let replace_between_the_calls = async {
        sleep(MINUTE + MINUTE / 2).await;
        keys[1].replace_key();
    };
    let (migrated, ()) = tokio::join!(
        migrate(&vault, &host, true, &keys),
        replace_between_the_calls
    );
    assert!(migrated.is_err());
    assert_eq!(stored(&host), before);
    let error = vault.kek_health().migration_error;
    assert!(error.starts_with("kek.services.1: MM-146"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_at_any_operation_of_a_migration_leaves_a_vault_that_opens() {
    let keys = two_keys();
    for (to_key_services, seed) in [true, false].into_iter().cycle().zip(0..8) {
        for cut in 0.. {
            let mut machine = machine(seed);
            let host = machine.host();
            let vault = open(&host, if to_key_services { &[] } else { &keys }).await;
            let operation = machine.disk.operations().total() + cut;
            machine.disk.cut_power_at_operation(operation);
            let migrated = migrate(&vault, &host, to_key_services, &keys).await;
            if machine.disk.is_alive() {
                assert!(migrated.is_ok() && cut > 0);
                break;
            }
            machine.disk = machine.disk.restart();
            let host = machine.host();
            assert!(opens(&host, &keys).await, "seed {seed}, cut {cut}");
            assert_eq!(open(&host, &keys).await.public_key(), vault.public_key());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sealed_vault_backs_off_and_keeps_the_time_of_the_first_failure() {
    let (host, keys) = (machine(1).host(), two_keys());
    open(&host, &keys).await;
    keys[0].fail_with(Some(ErrorKind::Unavailable));
    keys[1].fail_with(Some(ErrorKind::WrongCredentials));
    let before = [keys[0].calls(), keys[1].calls()];
    let (vault, unsealed) = (open(&host, &keys).await, Mutex::new(0));
    let on_unsealed = || *unsealed.lock().unwrap() += 1;
    let mut watching = Box::pin(vault.watch_copies(&host, &on_unsealed));

    timeout(MINUTE * 60, &mut watching).await.unwrap_err();
    assert!(vault.is_sealed());
    assert!((60..130).contains(&(keys[0].calls() - before[0])));
    assert!((12..30).contains(&(keys[1].calls() - before[1])));
    let copies = vault.kek_health().copies;
    assert_eq!(copies[0].cause, "unavailable");
    assert_eq!(copies[1].cause, "wrong_credentials");
    assert_eq!(copies[0].failing_since_ms, START_TIME.unix_millis());

    keys[0].fail_with(None);
    keys[1].fail_with(None);
    timeout(MINUTE * 6, &mut watching).await.unwrap_err();
    assert!(!vault.is_sealed());
    assert_eq!(*unsealed.lock().unwrap(), 1);
    assert!(
        vault
            .kek_health()
            .copies
            .iter()
            .all(|copy| copy.error.is_empty())
    );
}

#[tokio::test(start_paused = true)]
async fn an_unseal_check_starts_no_call_that_it_would_abandon() {
    let (host, keys) = (machine(1).host(), two_keys());
    let vault = open(&host, &keys).await;
    let before = keys[1].calls();
    keys[0].set_delay(MINUTE);
    let check = vault.check_unseal(&host, &|| Ok(settings(&keys))).await;
    assert_eq!((&*check.key, keys[1].calls()), ("kek.services.0", before));
}

#[tokio::test(start_paused = true)]
async fn a_slow_service_does_not_delay_another() {
    let (host, keys) = (machine(1).host(), two_keys());
    open(&host, &keys).await;
    keys[0].set_delay(MINUTE * 60);
    let vault = open(&host, &keys).await;
    timeout(MINUTE, vault.watch_copies(&host, &|| {}))
        .await
        .unwrap_err();
    assert!(!vault.is_sealed());
}

#[tokio::test(start_paused = true)]
async fn each_copy_is_checked_once_a_day_and_a_failure_does_not_seal() {
    let (host, keys) = (machine(1).host(), two_keys());
    let vault = open(&host, &keys).await;
    let before = keys[0].calls();
    let mut watching = Box::pin(vault.watch_copies(&host, &|| {}));
    timeout(CHECK_INTERVAL * 3 + MINUTE, &mut watching)
        .await
        .unwrap_err();
    assert_eq!(keys[0].calls() - before, 3);

    keys[1].fail_with(Some(ErrorKind::KeyDisabled));
    timeout(CHECK_INTERVAL, &mut watching).await.unwrap_err();
    let copies = vault.kek_health().copies;
    assert_eq!([&*copies[0].cause, &*copies[1].cause], ["", "key_disabled"]);
    assert!(!vault.is_sealed());
}

#[tokio::test(start_paused = true)]
async fn a_committed_migration_is_retried_until_it_succeeds_and_then_never_repeated() {
    let (server, keys) = (TestSigner::issuing(false).await, two_keys());
    let format = FORMAT_NEWEST;
    server
        .apply(Body::RaiseFormat(RaiseFormat { format }))
        .await;
    let record = server.consensus.read(|state| state.server(1).cloned());
    let keeper = server.signer.kek.clone();
    let load = || Ok(settings(&keys));
    let mut running = Box::pin(keeper.run(load, || {}, CancellationToken::new()));

    keys[0].fail_with(Some(ErrorKind::Unavailable));
    let to_key_services = true;
    server
        .apply(Body::MigrateKek(MigrateKek {
            to_key_services,
            cancel: false,
        }))
        .await;
    // A record from before the request must not cancel it.
    let stale = AdmitServer {
        server: record,
        ..AdmitServer::default()
    };
    server.apply(Body::AdmitServer(stale)).await;
    timeout(MINUTE / 20, &mut running).await.unwrap_err();
    let health = server.signer.seal.kek_health();
    assert!(health.migration_error.contains("MM-1460"), "{health:?}");

    keys[0].fail_with(None);
    timeout(MINUTE / 5, &mut running).await.unwrap_err();
    let health = server.signer.seal.kek_health();
    assert_eq!((health.copies.len(), &*health.migration_error), (2, ""));
    let calls = keys[0].calls();
    timeout(MINUTE / 5, &mut running).await.unwrap_err();
    assert_eq!(keys[0].calls(), calls);
    let restarted = open(&server.host, &keys).await.kek_health();
    assert_eq!(restarted.migration_at_ms, health.migration_at_ms);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_migration_is_not_retried() {
    let (server, keys) = (TestSigner::issuing(false).await, two_keys());
    let format = FORMAT_NEWEST;
    server
        .apply(Body::RaiseFormat(RaiseFormat { format }))
        .await;
    let (keeper, before) = (server.signer.kek.clone(), stored(&server.host));
    let mut running = Box::pin(keeper.run(|| Ok(settings(&keys)), || {}, CancellationToken::new()));
    keys[0].fail_with(Some(ErrorKind::Unavailable));
    for cancel in [false, true] {
        server
            .apply(Body::MigrateKek(MigrateKek {
                to_key_services: !cancel,
                cancel,
            }))
            .await;
        timeout(MINUTE / 20, &mut running).await.unwrap_err();
        assert_eq!(
            server.signer.seal.kek_health().migration_error.is_empty(),
            cancel
        );
    }
    keys[0].fail_with(None);
    timeout(MINUTE / 2, &mut running).await.unwrap_err();
    assert_eq!(stored(&server.host), before);
}

#[test]
fn servers_that_share_a_key_path_end_up_with_one_key() {
    let (host, directory) = (Host::os(), tempfile::tempdir().unwrap());
    let (path, start) = (directory.path().join("kek"), std::sync::Barrier::new(4));
    let create = || {
        start.wait();
        let source = KekSource::File(path.clone());
        source
            .create_if_absent(&*host.disk, &*host.entropy)
            .unwrap();
        host.disk.read(&path).unwrap()
    };
    let keys = std::thread::scope(|scope| {
        let servers = [(); 4].map(|()| scope.spawn(create));
        servers.map(|server| server.join().unwrap())
    });
    assert!(keys.iter().all(|key| *key == keys[0]));
}

#[test]
fn a_link_beside_the_vault_is_not_stored_with_it() {
    let (host, directory) = (Host::os(), tempfile::tempdir().unwrap());
    let [file, link, vault] = ["file", "link", "vault"].map(|name| directory.path().join(name));
    let disk = &*host.disk;
    disk.write_atomic(&file, &[1; 32], MODE_SECRET).unwrap();
    disk.replace_with_link(&link, &file).unwrap();
    let durability = |path| settings(&[]).durability(&KekSource::File(path), disk, &vault);
    assert_eq!(durability(file), Durability::Durable);
    assert_eq!(durability(link), Durability::NeedsConfirmation);
}
