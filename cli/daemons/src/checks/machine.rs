//! Local checks that need no daemon: permissions on secrets, and disk space and latency.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_client::shell::quote_path;
use mintmark_doctor::checks::members;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_runtime::disk::{Disk, MODE_SECRET, is_disk_full};
use tokio::time::Instant;

/// Number of timed writes, of which the median is used.
const PROBE_WRITE_COUNT: usize = 5;
/// Write latency at which the disk starts to limit issuance.
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(50);
/// About the size of a small log batch.
const PROBE_BYTES: [u8; 4096] = [0; 4096];

/// Checks that the given files and directories, including the files directly inside those directories, are accessible
/// only to their owner.
pub fn check_secret_files(paths: &[PathBuf], disk: &dyn Disk) -> Finding {
    let mut exposed: Vec<&Path> = Vec::new();
    for path in paths {
        match disk.mode_if_exposed(path) {
            Ok(Some(_)) => exposed.push(path),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                let what = format!("cannot inspect {}", path.display());
                let finding = Finding::new("secrets", Severity::Warning, what);
                return finding.fix("sudo mintmark doctor");
            }
            _ => {}
        }
    }
    if exposed.is_empty() {
        let inner = paths.iter().find_map(|folder| exposed_inside(folder, disk));
        return match inner {
            Some(path) => open(&[&path]),
            None => Finding::ok(
                "secrets",
                "keys and admin sockets are accessible only to their owner",
            ),
        };
    }
    open(&exposed)
}

fn open(paths: &[&Path]) -> Finding {
    let paths: Vec<String> = paths.iter().map(|path| quote_path(path)).collect();
    let paths = paths.join(" ");
    let what = format!("other users can access {paths}");
    Finding::new("secrets", Severity::Critical, what)
        .with_reason("any user with access to these keys or this socket can issue SVIDs")
        .fix(format!("chmod go-rwx {paths}"))
}

/// Returns a file in `folder` whose permissions would expose it to other users if it were copied elsewhere.
fn exposed_inside(folder: &Path, disk: &dyn Disk) -> Option<PathBuf> {
    let names = disk.list(folder).ok()?;
    let mut files = names.iter().map(|name| folder.join(name));
    files.find(|file| disk.is_file(file) && matches!(disk.mode_if_exposed(file), Ok(Some(_))))
}

/// Checks the free space and sync latency of a directory's disk. `start_command` is used in the advice.
pub async fn check_disk(folder: &Path, disk: &Arc<dyn Disk>, start_command: &str) -> Vec<Finding> {
    let space = disk.space(folder).unwrap_or_default();
    let file = folder.join(".doctor");
    let timed = timed_writes(disk, &file).await;
    // The file may not exist if the write failed.
    let _ = disk.remove_file(&file);
    let little = members::check_disk_space(space.free_bytes, space.total_bytes);
    let is_refused = matches!(&timed, Err(error) if is_disk_full(error));
    if is_refused
        || little
            .as_ref()
            .is_some_and(|found| found.severity == Severity::Critical)
    {
        let folder = folder.display();
        let fix = format!(
            "free some space on the disk that holds {folder}, without deleting anything in that directory; then \
             {start_command}"
        );
        return vec![members::full_disk_finding(fix)];
    }
    little.into_iter().chain([time(timed, folder)]).collect()
}

fn time(timed: std::io::Result<Duration>, folder: &Path) -> Finding {
    match timed {
        Ok(middle) => speed(middle, folder),
        Err(error) => {
            let what = format!(
                "cannot measure the disk latency of {}: {error}",
                folder.display()
            );
            Finding::new("disk", Severity::Info, what)
        }
    }
}

async fn timed_writes(disk: &Arc<dyn Disk>, file: &Path) -> std::io::Result<Duration> {
    let mut took = Vec::new();
    for _ in 0..PROBE_WRITE_COUNT {
        let (writing, written) = (Arc::clone(disk), file.to_owned());
        let began = Instant::now();
        let write = disk.run(move || writing.write_atomic(&written, &PROBE_BYTES, MODE_SECRET));
        write.await??;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    Ok(took.get(PROBE_WRITE_COUNT / 2).copied().unwrap_or_default())
}

fn speed(middle: Duration, folder: &Path) -> Finding {
    let what = format!("a durable write takes {:.1} ms", middle.as_secs_f64() * 1e3);
    if middle < SLOW_WRITE_THRESHOLD {
        return Finding::ok("disk", what);
    }
    Finding::new("disk", Severity::Warning, what)
        .with_reason(
            "each SVID is issued only after a majority of the servers has synced it to disk",
        )
        .fix(format!("move {} to a local SSD", folder.display()))
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::host::Host;
    use mintmark_runtime::testing::disk::{DiskFaults, Latency, SimDisk};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_disk_is_found_and_a_faster_one_mends_it() {
        let found = async |millis| {
            let sim = SimDisk::new(1);
            let delay = Duration::from_millis(millis);
            let latency = Latency {
                min: delay,
                max: delay,
            };
            sim.set_faults(DiskFaults {
                latency: Some(latency),
                ..DiskFaults::default()
            });
            let sim: Arc<dyn Disk> = Arc::new(sim);
            check_disk(Path::new("/"), &sim, "start").await.remove(0)
        };
        let slow = found(80).await;
        assert_eq!(slow.severity, Severity::Warning);
        assert_eq!(slow.fix, "move / to a local SSD");
        assert_eq!(found(3).await.severity, Severity::Ok);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_disk_is_the_only_thing_that_is_said_of_it() {
        let sim = SimDisk::new(1);
        sim.set_capacity(Some(0));
        let sim: Arc<dyn Disk> = Arc::new(sim);
        let found = check_disk(Path::new("/"), &sim, "start").await;
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(
            (found[0].id, found[0].severity),
            ("disk-space", Severity::Critical)
        );
        assert!(found[0].fix.ends_with("then start"), "{found:?}");
    }

    #[test]
    fn a_secret_that_others_may_read_is_found_where_it_lies() {
        let (disk, temporary) = (Host::os().disk, tempfile::tempdir().unwrap());
        let keys = &temporary.path().join("keys");
        disk.create_dir_all(keys, 0o700).unwrap();
        disk.write_atomic(&keys.join("kek"), b"secret", 0o600)
            .unwrap();
        let found = || check_secret_files(&[keys.to_owned()], &*disk);
        assert_eq!(found().severity, Severity::Ok);
        disk.write_atomic(&keys.join("kek"), b"secret", 0o644)
            .unwrap();
        let kek = keys.join("kek");
        assert_eq!(found().fix, format!("chmod go-rwx {}", quote_path(&kek)));
    }
}
