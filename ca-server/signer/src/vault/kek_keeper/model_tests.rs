//! Runs migrations, cancellations, restarts, power cuts, outages and key losses in random order.
//!
//! The operator follows the advice that the server prints, deletes every key that it calls obsolete, and never checks
//! that an original exists. It confirms only files that are originals.
//! The oracle decrypts the vault with the originals, which the server cannot see.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mintmark_identity::entropy::{SeededEntropy, draw_bytes, draw_u64};
use mintmark_key_services::ErrorKind;
use mintmark_key_services::testing::FakeKey;
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::testing::disk::DiskOperation;
use mintmark_runtime::testing::{MemoryHost, sample_or_exhaustive};

use super::*;
use crate::kek::{KekServices, KekSource, PassphraseCost, PassphraseSource, SealedKeyPair};
use crate::testing::START_TIME;

const VAULT: &str = "/data/vault.key";
/// The original of each local key, and the place where the server reads it.
const LOCAL_KEYS: [(&str, &str); 8] = [
    ("/data/kek", "/data/kek"),
    ("/etc/kek", "/etc/kek"),
    ("/etc/passphrase", "/etc/passphrase"),
    ("/store/kek", "/credentials/kek"),
    ("/store/passphrase", "/credentials/passphrase"),
    ("/store/variable", "/environment/variable"),
    ("/store/secret", "/pod/secret"),
    ("/store/scratch", "/pod/scratch"),
];
const KEY_FILE: usize = 0;
const OUTSIDE_FILE: usize = 1;
const SECRET: usize = 6;
const SCRATCH_FILE: usize = 7;

#[derive(Debug, Clone, Copy)]
struct Config {
    local: usize,
    tables: [bool; 2],
}

struct World {
    machine: MemoryHost,
    random: SeededEntropy,
    services: [FakeKey; 2],
    outages: [bool; 2],
    config: Config,
    vault: Option<Vault>,
    request: KekMigration,
    /// Whether the request was reported as complete, after which it must have no further effect.
    is_complete: bool,
    history: Vec<String>,
    durable_files: Vec<PathBuf>,
    /// Presents copied passphrases as ordinary files.
    disguises_copies: bool,
}

impl World {
    async fn new(seed: u64) -> Self {
        let mut world = Self {
            machine: MemoryHost::new(START_TIME, seed),
            random: SeededEntropy::new(!seed),
            services: ["0", "1"].map(FakeKey::wrapping),
            outages: [false; 2],
            config: Config {
                local: KEY_FILE,
                tables: [false; 2],
            },
            vault: None,
            request: KekMigration::default(),
            is_complete: true,
            durable_files: vec!["/etc/passphrase".into()],
            disguises_copies: false,
            history: vec![format!("seed {seed}")],
        };
        (0..LOCAL_KEYS.len()).for_each(|key| world.create_key(key));
        world.edit_config();
        world.start(true).await;
        world
    }

    fn draw(&self, choices: usize) -> usize {
        (draw_u64(&self.random) % choices as u64) as usize
    }

    fn read(&self, path: &str) -> Option<Vec<u8>> {
        self.machine.disk.read(Path::new(path)).ok()
    }

    fn put(&self, path: &str, content: Option<Vec<u8>>) {
        let (disk, path) = (&self.machine.disk, Path::new(path));
        disk.create_dir_all(path.parent().unwrap(), MODE_DIRECTORY)
            .unwrap();
        match content {
            Some(content) => disk.write_atomic(path, &content, MODE_SECRET).unwrap(),
            None => disk.remove_file(path).unwrap_or_default(),
        }
    }

    fn create_key(&self, key: usize) {
        self.put(
            LOCAL_KEYS[key].0,
            Some(hex::encode(draw_bytes::<32>(&self.random)).into()),
        );
    }

    fn edit_config(&mut self) {
        self.config = Config {
            local: self.draw(LOCAL_KEYS.len()),
            tables: [self.draw(4) > 0, self.draw(2) > 0],
        };
        self.history.push(format!("{:?}", self.config));
    }

    fn source(&self, path: &str) -> KekSource {
        let cost = PassphraseCost {
            memory_kib: 8,
            passes: 1,
            lanes: 1,
        };
        let source = match path.rsplit_once('/').unwrap() {
            ("/data" | "/etc", "kek") => return KekSource::File(path.into()),
            (_, "kek" | "secret") => return KekSource::SystemdCredential(path.into()),
            _ if self.disguises_copies => PassphraseSource::File(path.into()),
            (_, "variable") => PassphraseSource::InMemory(self.read(path).map(Into::into)),
            ("/etc" | "/pod", _) => PassphraseSource::File(path.into()),
            _ => PassphraseSource::SystemdCredential(path.into()),
        };
        KekSource::Passphrase { source, cost }
    }

    fn settings(&self, config: Config) -> KekSettings {
        let mut services = KekServices::new();
        for index in (0..2).filter(|index| config.tables[*index]) {
            services.insert(index.to_string(), Arc::new(self.services[index].clone()));
        }
        KekSettings {
            durable_files: self.durable_files.clone(),
            ..KekSettings::new(self.source(LOCAL_KEYS[config.local].1), services)
        }
    }

    fn set_outages(&mut self, outages: [bool; 2]) {
        self.outages = outages;
        for (service, is_down) in self.services.iter().zip(outages) {
            service.fail_with(is_down.then_some(ErrorKind::Unavailable));
        }
    }

    /// Returns true if the originals of these keys decrypt the vault file.
    async fn opens_with(&self, config: Config) -> bool {
        let (disk, services) = (&self.machine.disk, self.settings(config).services);
        let file = SealedKeyPair::read(disk, Path::new(VAULT))
            .unwrap()
            .unwrap();
        matches!(
            file.open(disk, &self.source(LOCAL_KEYS[config.local].0)),
            Ok(Some(_))
        ) || file.open_copy("0", &services).await.is_ok()
            || file.open_copy("1", &services).await.is_ok()
    }

    /// Returns a configuration that unseals the server once all outages have ended.
    async fn working_config(&mut self) -> Option<Config> {
        let (outages, mut found) = (self.outages, None);
        self.set_outages([false; 2]);
        for local in 0..LOCAL_KEYS.len() {
            let config = Config {
                local,
                tables: [true; 2],
            };
            if self.opens_with(config).await {
                found = Some(config);
                break;
            }
        }
        self.set_outages(outages);
        found
    }

    /// A restarted container keeps its copy of a Secret; only a new pod gets a new one.
    async fn start(&mut self, new_pod: bool) {
        for (original, copy) in LOCAL_KEYS {
            if new_pod || !copy.starts_with("/pod") {
                self.put(copy, self.read(original));
            }
        }
        let (host, settings) = (self.machine.host(), self.settings(self.config));
        self.vault = Vault::open(&host, Path::new(VAULT), settings).await.ok();
    }

    async fn unseals(&self) -> bool {
        let Some(vault) = &self.vault else {
            return false;
        };
        vault.unseal_with_services().await.is_ok() && !vault.is_sealed()
    }

    async fn restart(&mut self, new_pod: bool) {
        self.history.push(format!("restart, new pod: {new_pod}"));
        self.machine.disk = self.machine.disk.restart();
        self.start(new_pod).await;
        if !self.unseals().await {
            self.history.push("sealed".into());
            if self.vault.is_some() {
                self.run_keeper().await;
            }
            self.config = self.working_config().await.expect("the vault is lost");
            self.set_outages([false; 2]);
            self.start(true).await;
            assert!(self.unseals().await);
        }
        self.run_keeper().await;
    }

    /// Attempts the request if the keeper would.
    async fn run_keeper(&mut self) {
        let (vault, settings) = (self.vault.as_ref().unwrap(), self.settings(self.config));
        let before = vault.kek_health();
        if before.migration_error.is_empty()
            && before.migration_at_ms >= self.request.requested_at_ms
        {
            return;
        }
        assert!(!self.is_complete, "a completed request runs again");
        let (host, load) = (self.machine.host(), || Ok(settings.clone()));
        self.is_complete = vault.migrate(&host, self.request, &load).await.is_ok();
        let after = vault.kek_health();
        assert_eq!(after.migration_error.is_empty(), self.is_complete);
        self.history.push(format!(
            "{}: {}",
            after.migration_error, after.migration_next_step
        ));
    }

    async fn submit(&mut self, to_key_services: bool, cancel: bool) {
        self.request = KekMigration {
            to_key_services,
            cancel,
            requested_at_ms: self.request.requested_at_ms + 1,
        };
        self.history.push(format!("{:?}", self.request));
        self.is_complete = false;
        self.run_keeper().await;
    }

    /// Does what the server's last report says, until it has no more to say or the operator gives up.
    async fn follow_advice(&mut self) {
        for _ in 0..4 {
            let advice = self
                .vault
                .as_ref()
                .unwrap()
                .kek_health()
                .migration_next_step;
            let (original, path) = LOCAL_KEYS[self.config.local];
            if advice.contains("`kek.durable_files`") && original == path {
                self.durable_files.push(path.into());
                self.submit(false, false).await;
                assert!(self.is_complete, "the confirmation failed");
            } else if advice.contains("set `kek.file`") {
                self.config.local = KEY_FILE;
                self.submit(false, false).await;
                assert!(self.is_complete, "the rescue failed");
            } else if advice.contains("then restart") {
                let staged = self.config.local;
                self.restart(self.draw(2) == 0).await;
                assert!(
                    !self.is_complete || self.config.local == staged,
                    "the migration completed under another key"
                );
                if self.is_complete && self.config.local > 2 {
                    self.history.push("proved by a restart".into());
                }
            } else if advice.contains("delete the old local keys")
                || advice.contains("the only key")
            {
                return self.delete_obsolete_keys(&advice).await;
            } else {
                return assert!(
                    advice.contains("`mintmark doctor`"),
                    "unknown advice: {advice}"
                );
            }
        }
    }

    async fn delete_obsolete_keys(&mut self, advice: &str) {
        for (original, copy) in LOCAL_KEYS {
            if !advice.contains(&format!("keep {},", self.source(copy))) {
                self.put(original, None);
            }
        }
        if advice.contains("remove `kek.services`") {
            self.config.tables = [false; 2];
            self.services.iter().for_each(FakeKey::replace_key);
        }
        assert!(
            self.opens_with(self.config).await,
            "a working key was given up for one that does not work"
        );
        assert_eq!(self.read("/data/vault.key.staged"), None);
    }

    async fn check_doctor(&mut self) {
        let (host, settings) = (self.machine.host(), self.settings(self.config));
        let check = self
            .vault
            .as_ref()
            .unwrap()
            .check_unseal(&host, &|| Ok(settings.clone()))
            .await;
        if check.problem.is_empty() && !check.unverified {
            assert!(self.opens_with(self.config).await, "{check:?}");
        } else if self.config.local <= 2 && !check.unverified {
            assert!(!self.opens_with(self.config).await, "{check:?}");
        }
    }

    async fn migrate_on_failing_disk(&mut self) {
        let disk = &self.machine.disk;
        match self.draw(2) {
            0 => disk.cut_power_at_operation(disk.operations().total() + self.draw(24) as u64),
            _ => disk.fail_after(DiskOperation::SyncFolder, self.draw(3) as u64),
        }
        self.submit(self.draw(2) == 0, false).await;
        self.machine.disk.clear_planned_faults();
        if !self.machine.disk.is_alive() {
            self.history.push("power cut".into());
            self.restart(true).await;
        }
    }

    fn lose_key(&mut self) {
        self.history.push("a key is lost".into());
        match self.draw(4) {
            0 => self.put(LOCAL_KEYS[self.config.local].0, None),
            1 => self.create_key(self.config.local),
            2 => self.services[self.draw(2)].replace_key(),
            _ => self.services.iter().for_each(FakeKey::replace_key),
        }
    }

    async fn step(&mut self) {
        let was_safe = self.working_config().await.is_some();
        match self.draw(16) {
            0 | 1 => return self.lose_key(),
            2 => self.set_outages([self.draw(3) == 0, self.draw(3) == 0]),
            3..=5 => self.edit_config(),
            6 | 7 => {
                let missing =
                    (0..LOCAL_KEYS.len()).filter(|key| self.read(LOCAL_KEYS[*key].0).is_none());
                missing.for_each(|key| self.create_key(key));
            }
            8 | 9 if was_safe => self.restart(self.draw(2) == 0).await,
            10 if was_safe => self.migrate_on_failing_disk().await,
            11 => {
                let before = self.read(VAULT);
                self.submit(false, true).await;
                assert_eq!(self.read(VAULT), before);
            }
            12 => self.run_keeper().await,
            _ => {
                self.submit(self.draw(3) == 0, false).await;
                if self.draw(3) > 0 {
                    self.follow_advice().await;
                }
            }
        }
        assert!(
            !was_safe || self.working_config().await.is_some(),
            "a working key was given up"
        );
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.history.join("\n"));
        }
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a working key was given up")]
async fn the_model_catches_a_server_that_trusts_a_copy() {
    for seed in 0..40 {
        let mut world = Box::pin(World::new(seed)).await;
        world.disguises_copies = true;
        world.durable_files = LOCAL_KEYS.map(|(_, copy)| copy.into()).into();
        for _ in 0..30 {
            Box::pin(world.step()).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_operator_who_follows_the_advice_never_loses_the_vault() {
    let mut unseen = BTreeSet::from([
        "proved by a restart",
        "then restart",
        "`kek.durable_files`",
        "do not restart this server",
        "keep the current key",
        "the server is sealed",
        "the local key has changed",
        "power cut",
        "delete the old local keys",
    ]);
    for seed in 0..sample_or_exhaustive(40, 500) {
        let mut world = Box::pin(World::new(seed)).await;
        for _ in 0..30 {
            Box::pin(world.step()).await;
            world.check_doctor().await;
        }
        unseen.retain(|event| !world.history.iter().any(|line| line.contains(event)));
    }
    assert!(unseen.is_empty(), "no seed reached {unseen:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restart_proves_only_a_credential_that_it_delivered() {
    for key in [SECRET, SCRATCH_FILE] {
        let mut world = Box::pin(World::new(0)).await;
        for local in [KEY_FILE, key] {
            world.config.local = local;
            Box::pin(world.submit(false, false)).await;
        }
        for (local, new_pod) in [(key, false), (KEY_FILE, true), (key, false), (key, true)] {
            assert!(!world.is_complete);
            world.config.local = local;
            Box::pin(world.restart(new_pod)).await;
        }
        assert_eq!(world.is_complete, key == SECRET);
    }
}

#[tokio::test(start_paused = true)]
async fn confirming_the_previous_file_allows_the_restart_that_proves_a_credential() {
    let mut world = Box::pin(World::new(0)).await;
    world.durable_files = vec!["/etc/kek".into()];
    world.config.local = OUTSIDE_FILE;
    Box::pin(world.submit(false, false)).await;
    assert!(world.is_complete);
    world.config.local = SECRET;
    for (confirmed, expected) in [
        (None, "if \"/etc/kek\""),
        (Some("/etc/kek"), "then restart"),
    ] {
        world.durable_files = confirmed.into_iter().map(PathBuf::from).collect();
        Box::pin(world.submit(false, false)).await;
        let health = world.vault.as_ref().unwrap().kek_health();
        assert!(health.migration_next_step.contains(expected), "{health:?}");
    }
    Box::pin(world.restart(true)).await;
    assert!(world.is_complete);
}
