//! Generated histories of a backup directory, with wrong clocks, failures, damaged files and little space.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;
use std::path::Path;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{SeededEntropy, draw_u64};
use mintmark_runtime::disk::{Disk, DiskLock, DiskSpace, MODE_SECRET, StoreBackend};
use mintmark_runtime::testing::disk::{DiskOperation, SimDisk};
use mintmark_signer::VaultError;
use mintmark_state::testing::TestCluster;
use tokio::sync::mpsc;

use super::*;
use crate::create::BackupChunk;

const HOUR: i64 = 3_600;
const PERIOD: i64 = 12 * HOUR;
const YEAR: i64 = 365 * 24 * HOUR;
const PROBATION_PERIODS: usize = (retention::PROBATION.as_secs() / PERIOD as u64) as usize;
const CAPACITY: u64 = 1 << 20;
const RESERVE: u64 = CAPACITY / 8;
const CHUNK_BYTES: usize = 4_096;
const BACKUP_BYTES: u64 = 2 * CHUNK_BYTES as u64;

/// A data volume of which the server's data takes `data_bytes`.
#[derive(Debug)]
struct Volume {
    disk: SimDisk,
    data_bytes: parking_lot::Mutex<u64>,
}

macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, path: &Path, $($argument: $kind),*) -> io::Result<$result> {
            self.disk.$name(path, $($argument),*)
        })*
    };
}

#[async_trait::async_trait]
impl Disk for Volume {
    forward! {
        read() -> Vec<u8>;
        open_read() -> Box<dyn io::Read + Send>;
        write_atomic(content: &[u8], mode: u32) -> ();
        append(content: &[u8]) -> ();
        length() -> u64;
        rename(to: &Path) -> ();
        create_dir_all(mode: u32) -> ();
        exists() -> bool;
        remove_file() -> ();
        list() -> Vec<String>;
        permission_bits() -> u32;
        lock_exclusive() -> Box<dyn DiskLock>;
        open_store() -> Box<dyn StoreBackend>;
    }

    fn space(&self, _: &Path) -> io::Result<DiskSpace> {
        let free_bytes = CAPACITY.saturating_sub(self.disk.used_bytes() + *self.data_bytes.lock());
        Ok(DiskSpace {
            free_bytes,
            total_bytes: CAPACITY,
            device: 1,
        })
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

fn path(name: &str) -> PathBuf {
    Path::new("/backups").join(name)
}

struct Server {
    volume: Arc<Volume>,
    store: BackupStore,
    naming: BackupNames,
    true_time: i64,
    clock_error: i64,
    cluster_time: i64,
}

impl Server {
    fn new(seed: u64, keep_count: usize) -> Self {
        let (volume, store) = Self::boot(&SimDisk::new(seed), 0, keep_count);
        let naming = BackupNames::for_server(&TestCluster::new().state, 1).unwrap();
        Self {
            volume,
            store,
            naming,
            true_time: 1_800_000_000,
            clock_error: 0,
            cluster_time: 0,
        }
    }

    fn boot(disk: &SimDisk, data_bytes: u64, keep_count: usize) -> (Arc<Volume>, BackupStore) {
        let volume = Arc::new(Volume {
            disk: disk.restart(),
            data_bytes: data_bytes.into(),
        });
        let (dir, interval) = (
            PathBuf::from("/backups"),
            Duration::from_secs(PERIOD as u64),
        );
        let directory = BackupDirectory {
            disk: volume.clone(),
            path: dir.clone(),
            data_dir: "/data".into(),
        };
        let config = BackupConfig {
            dir,
            interval,
            keep_count,
            recipients: Vec::new(),
        };
        (volume, BackupStore::new(config, directory, None))
    }

    fn cut_power(&mut self) {
        self.volume.disk.cut_power();
        let data_bytes = *self.volume.data_bytes.lock();
        (self.volume, self.store) =
            Self::boot(&self.volume.disk, data_bytes, self.store.config.keep_count);
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_unix_secs(self.true_time + self.clock_error)
    }

    /// Runs one pass after `seconds`, and returns whether it made a backup, or `None` if it failed. The source stops
    /// after `chunk_count` of its two chunks.
    async fn pass(&mut self, seconds: i64, chunk_count: u64) -> Option<bool> {
        self.true_time += seconds;
        self.cluster_time = self.cluster_time.max(self.now().unix_secs());
        let cluster_time = Timestamp::from_unix_secs(self.cluster_time);
        let tick = Tick {
            naming: self.naming.clone(),
            now: self.now(),
            cluster_time,
        };
        let start = async {
            let (sender, chunks) = mpsc::channel(2);
            for index in 0..chunk_count {
                let chunk = BackupChunk {
                    data: vec![0; CHUNK_BYTES],
                    bytes_done: 0,
                    bytes_total: BACKUP_BYTES,
                    is_last: index == 1,
                };
                sender.try_send(Ok(chunk)).unwrap();
            }
            Ok(chunks)
        };
        self.store.maintain(&tick, start).await.ok()
    }

    async fn back_up(&mut self, count: usize) {
        for _ in 0..count {
            assert_eq!(self.pass(PERIOD + 1, 2).await, Some(true));
            assert_eq!(self.pass(10, 2).await, Some(false));
        }
    }

    fn complete_files(&self) -> BTreeSet<String> {
        let names = self
            .volume
            .list(Path::new("/backups"))
            .unwrap_or_default()
            .into_iter();
        names
            .filter(|name| {
                name.ends_with(".age") && self.volume.length(&path(name)).unwrap() == BACKUP_BYTES
            })
            .collect()
    }

    fn free_bytes(&self) -> u64 {
        self.volume.space(Path::new("/")).unwrap().free_bytes
    }

    fn problems(&self) -> Vec<ServerJob> {
        let failures = JobFailures::default();
        report::report_problems(&self.store, self.now(), &failures);
        failures.list().into_iter().map(|(job, _)| job).collect()
    }
}

/// Draws the faults of one period. Returns the number of chunks that the source delivers, and whether I/O may fail.
fn inject_fault(server: &mut Server, draw: &dyn Fn(u64) -> u64) -> (u64, bool) {
    use DiskOperation::{Create, Read, Rename, Sync, Write};
    let disk = &server.volume.disk;
    match draw(16) {
        0 | 1 => {
            server.clock_error =
                [0, -YEAR, -3 * PERIOD, 5 * HOUR, 4 * PERIOD, YEAR][draw(6) as usize]
        }
        2 => server.true_time += draw(100) as i64 * PERIOD,
        3 => {
            *server.volume.data_bytes.lock() =
                draw(2) * (CAPACITY - RESERVE - draw(12) * BACKUP_BYTES)
        }
        4 => {
            if let Some(name) = server.complete_files().iter().nth(draw(6) as usize) {
                disk.truncate(&path(name), draw(BACKUP_BYTES)).unwrap();
            }
        }
        5 => return (draw(2), false),
        6 => {
            disk.fail_after(
                [Create, Read, Rename, Sync, Write][draw(5) as usize],
                draw(3),
            );
            return (2, true);
        }
        7 => {
            disk.cut_power_at_operation(disk.operations().total() + draw(30));
            return (2, true);
        }
        _ => {}
    }
    (2, false)
}

/// Runs one probation's worth of periods with faults, and checks the directory after each.
async fn run_faults(server: &mut Server, keep: usize, draw: &impl Fn(u64) -> u64) {
    server.back_up(keep).await;
    let good = server.complete_files();
    // Half of the episodes start with a wrong clock. Until it comes near the true time, no backup is a replacement.
    server.clock_error = [0, 0, -YEAR, YEAR][draw(4) as usize];
    let mut is_misdated = true;
    for _ in 0..PROBATION_PERIODS {
        let (chunk_count, may_fail) = inject_fault(server, draw);
        let before = server.complete_files();
        let has_room = server.free_bytes() >= RESERVE + 2 * BACKUP_BYTES;
        let made = server.pass(PERIOD + 1, chunk_count).await;
        server.volume.disk.clear_planned_faults();
        if may_fail || draw(4) == 0 {
            server.cut_power();
        }
        let (after, name) = (server.complete_files(), server.naming.name_at(server.now()));
        is_misdated &= server.clock_error > 0 || server.clock_error == -YEAR;
        assert!(
            before.is_empty() || !after.is_empty(),
            "the only backup was deleted"
        );
        assert!(
            may_fail || server.free_bytes() >= RESERVE || after.len() <= 3,
            "backups did not yield"
        );
        if made == Some(true) {
            assert!(
                after.contains(&name) && chunk_count == 2,
                "a backup that is not durable was counted"
            );
            assert!(server.free_bytes() >= RESERVE, "a backup used the reserve");
            assert!(
                may_fail || after.len() <= 3 * keep,
                "too many backups are kept"
            );
            assert_eq!(
                server.pass(10, 2).await,
                Some(false),
                "the next backup came early"
            );
        }
        if has_room && chunk_count == 2 && !may_fail {
            assert!(made.is_some(), "a backup failed without a cause");
        }
        if has_room && !after.contains(&name) {
            assert_eq!(after, before, "a backup was deleted without a replacement");
        }
        let lost: Vec<_> = good
            .iter()
            .filter(|name| before.contains(*name) && !after.contains(*name))
            .collect();
        if is_misdated {
            let newest = good.intersection(&before).last();
            assert!(
                !has_room || lost.is_empty(),
                "a misdated backup replaced {lost:?}"
            );
            assert!(
                may_fail || newest.is_none_or(|name| after.contains(name)),
                "the last good backup is gone"
            );
        }
    }
}

/// Once all faults end, the directory returns to `keep` backups with their manifests, and nothing is reported.
async fn check_recovery(server: &mut Server, keep: usize) {
    (server.clock_error, server.cluster_time) = (0, 0);
    *server.volume.data_bytes.lock() = 0;
    server.true_time += 10 * PERIOD;
    server.back_up(PROBATION_PERIODS + 1).await;
    assert_eq!(
        (
            server.complete_files().len(),
            server.volume.disk.files().len()
        ),
        (keep, 2 * keep)
    );
    assert_eq!(server.problems(), []);
}

async fn run_history(seed: u64) {
    let entropy = SeededEntropy::new(seed);
    let draw = |bound: u64| draw_u64(&entropy) % bound;
    let keep = 1 + draw(4) as usize;
    let mut server = Server::new(seed, keep);
    for _ in 0..2 {
        run_faults(&mut server, keep, &draw).await;
        check_recovery(&mut server, keep).await;
    }
}

#[tokio::test]
async fn generated_histories_keep_the_schedule_the_good_backups_and_the_reserve() {
    let environment = mintmark_runtime::environment::Environment::from_process();
    let seeds = environment.get("MINTMARK_EXHAUSTIVE").map_or(12, |_| 300);
    for seed in 0..seeds {
        println!("seed {seed}");
        run_history(seed).await;
    }
}

#[tokio::test]
async fn no_good_backup_is_deleted_while_the_clock_is_wrong_even_soon_after_an_outage() {
    for error in [-YEAR, -2 * PERIOD, 2 * HOUR, YEAR] {
        for outage in [0, YEAR] {
            let mut server = Server::new(0, 3);
            server.back_up(3).await;
            server.true_time += outage;
            server.back_up(3).await;
            let good = server.complete_files();
            server.clock_error = error;
            server.back_up(PROBATION_PERIODS).await;
            assert!(
                server.complete_files().is_superset(&good),
                "{error} {outage}"
            );
        }
    }
}

#[tokio::test]
async fn the_last_good_backup_after_an_outage_survives_the_correction_of_a_wrong_clock() {
    for error in [-YEAR, YEAR] {
        let mut server = Server::new(0, 2);
        server.back_up(1).await;
        server.true_time += 10 * PERIOD;
        server.back_up(2).await;
        let good = server.complete_files().pop_last().unwrap();
        for clock_error in [error, 0] {
            server.clock_error = clock_error;
            server.back_up(3).await;
        }
        assert!(server.complete_files().contains(&good), "{error}");
    }
}

#[tokio::test]
async fn backups_continue_after_a_gap_with_room_for_only_two() {
    let mut server = Server::new(0, 1);
    server.back_up(1).await;
    let confirmed = server.complete_files();
    // One more backup and its overhead fit, but not two.
    let data_bytes = server.free_bytes() - RESERVE - 5 * BACKUP_BYTES / 2;
    *server.volume.data_bytes.lock() = data_bytes;
    server.true_time += YEAR;
    server.back_up(PROBATION_PERIODS).await;
    assert!(server.complete_files().is_superset(&confirmed));
    server.back_up(1).await;
    assert_eq!(server.complete_files().len(), 1);
}

#[tokio::test]
async fn misdated_truncated_and_crowded_backups_are_reported_until_the_advice_is_followed() {
    let mut server = Server::new(0, 8);
    server.back_up(2).await;
    // Release 0.5 wrote no manifest.
    let future = path(
        &server
            .naming
            .name_at(Timestamp::from_unix_secs(server.true_time + YEAR)),
    );
    server
        .volume
        .write_atomic(&future, b"age", MODE_SECRET)
        .unwrap();
    let truncated = path(server.complete_files().first().unwrap());
    server
        .volume
        .disk
        .truncate(&truncated, BACKUP_BYTES - 1)
        .unwrap();
    *server.volume.data_bytes.lock() = CAPACITY - RESERVE - 8 * BACKUP_BYTES;
    server.back_up(1).await;
    assert_eq!(
        server.problems(),
        [
            ServerJob::BackupDamage,
            ServerJob::BackupDates,
            ServerJob::BackupSpace
        ]
    );
    for file in [future, truncated] {
        server.volume.remove_file(&file).unwrap();
    }
    server.store.config.keep_count = 4;
    server.pass(10, 2).await;
    assert_eq!(server.problems(), []);
}

#[test]
fn the_schedule_waits_for_unsealing_and_elections_but_reports_other_failures() {
    use CreateBackupError::{Interrupted, Keyring, RecordInAuditLog};
    let missing = KeyringError::NoRecord { name: "key".into() };
    for (cause, has_leader, waits) in [
        (Keyring(VaultError::Sealed.into()), true, true),
        (Keyring(KeyringError::NoWrappedDataKey), true, true),
        (Keyring(missing), true, false),
        (RecordInAuditLog("timeout".into()), false, true),
        (RecordInAuditLog("timeout".into()), true, false),
        (Interrupted, false, false),
    ] {
        let error = ScheduleError::Source(cause);
        assert_eq!(error.is_waiting_for_server(has_leader), waits, "{error:?}");
    }
}
