//! Moments at which a daemon is killed, as they can be seen from outside: a file that appears, changes or vanishes, a
//! line in its log.
//!
//! The daemon gets `SIGKILL` within a millisecond or two of the moment. The test fails if the
//! daemon exits for another reason, or if the moment never arrives. To kill a daemon directly after
//! a response, use `Cluster::kill`.

use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use super::cluster::{DaemonCluster, WAIT_MAX};
use super::dev::send_signal;

/// How often the moment is looked for.
const PAUSE: Duration = Duration::from_micros(500);
const SIGKILL: i32 = 9;

/// Something that can be seen.
#[derive(Debug, Clone)]
pub enum KillMoment {
    /// This file of the cluster's directory appears.
    Appears(String),
    Vanishes(String),
    /// It is written to.
    Changes(String),
    /// The daemon's log has one more line with this text.
    Says(&'static str),
}

/// Returns a file's size and modification time, if it exists.
fn look(file: &Path) -> Option<(u64, SystemTime)> {
    let seen = std::fs::metadata(file).ok()?;
    Some((seen.len(), seen.modified().ok()?))
}

fn lines_with(log: &Path, text: &str) -> usize {
    let log = std::fs::read_to_string(log).unwrap_or_default();
    log.matches(text).count()
}

impl KillMoment {
    /// Returns a predicate that becomes true once the moment arrives.
    fn watch(&self, directory: &Path, daemon: &str) -> Box<dyn Fn() -> bool + Send> {
        match self {
            Self::Appears(file) => {
                let file = directory.join(file);
                Box::new(move || file.exists())
            }
            Self::Vanishes(file) => {
                let file = directory.join(file);
                Box::new(move || !file.exists())
            }
            Self::Changes(file) => {
                let file: PathBuf = directory.join(file);
                let before = look(&file);
                Box::new(move || look(&file) != before)
            }
            Self::Says(text) => {
                let (log, text) = (directory.join(format!("log/{daemon}.log")), *text);
                let before = lines_with(&log, text);
                Box::new(move || lines_with(&log, text) > before)
            }
        }
    }
}

impl DaemonCluster {
    /// Starts a daemon and kills it at the moment.
    ///
    /// # Panics
    /// If the moment never arrives, or the daemon exits first.
    pub fn start_until(&mut self, name: &str, moment: &KillMoment) {
        let has_come = moment.watch(self.directory(), name);
        self.start(name);
        let is_killed = self.kill_when(name, moment, has_come, |_| {});
        assert!(is_killed, "{name} at {moment:?}\n{}", self.log_of(name));
    }

    /// Kills a daemon that runs at the moment, calling `provoke` again and again until then.
    ///
    /// # Panics
    /// If the moment never arrives, or the daemon exits first.
    pub fn kill_at(&mut self, name: &str, moment: &KillMoment, provoke: impl FnMut(&mut Self)) {
        let is_killed = self.try_kill_at(name, moment, provoke);
        assert!(is_killed, "{name} at {moment:?}\n{}", self.log_of(name));
    }

    /// Like [`Self::kill_at`], but returns whether the daemon was killed.
    pub fn try_kill_at(
        &mut self,
        name: &str,
        moment: &KillMoment,
        provoke: impl FnMut(&mut Self),
    ) -> bool {
        let has_come = moment.watch(self.directory(), name);
        self.kill_when(name, moment, has_come, provoke)
    }

    fn kill_when(
        &mut self,
        name: &str,
        moment: &KillMoment,
        has_come: Box<dyn Fn() -> bool + Send>,
        mut provoke: impl FnMut(&mut Self),
    ) -> bool {
        let (pid, begin) = (self.pid(name), Instant::now());
        let gives_up = &AtomicBool::new(false);
        let status = std::thread::scope(|scope| {
            let killer = scope.spawn(move || {
                while !has_come() {
                    if gives_up.load(Ordering::Relaxed) {
                        return false;
                    }
                    std::thread::sleep(PAUSE);
                }
                send_signal(pid, "KILL");
                true
            });
            let status = loop {
                if let Some(status) = self.exit_status(name) {
                    break Some(status);
                }
                if begin.elapsed() > WAIT_MAX {
                    break None;
                }
                provoke(self);
                std::thread::sleep(PAUSE);
            };
            gives_up.store(true, Ordering::Relaxed);
            status.filter(|_| killer.join().unwrap())
        });
        let signal = status.and_then(|status| status.signal());
        eprintln!(
            "{name} at {moment:?}: {status:?} after {:?}",
            begin.elapsed()
        );
        signal == Some(SIGKILL)
    }
}
