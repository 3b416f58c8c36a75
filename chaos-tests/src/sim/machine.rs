//! A simulated machine: the state that outlives its processes.
//!
//! Its disk and clock persist across restarts. Its sockets and its processes' random generators are
//! reset on each boot, seeded from the run's seed, the machine's name and the boot count.
//!
//! The processes themselves are defined in other modules.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mintmark_identity::entropy::SeededEntropy;
use mintmark_runtime::Host;
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY, MODE_SECRET};
use mintmark_runtime::testing::MemoryNetwork;

use super::clock::{SimClock, SimTime};
use super::disk::SimDisk;
use super::local_faults::SharedLocalFaults;
use super::network::SimNetwork;

/// A machine. A clone is the same one.
#[derive(Debug, Clone)]
pub struct SimMachine(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    seed: u64,
    lives: AtomicU64,
    clock: SimClock,
    local_faults: SharedLocalFaults,
    disk: Mutex<SimDisk>,
    sockets: Mutex<MemoryNetwork>,
}

impl SimMachine {
    /// A machine with an empty disk and a right clock.
    pub fn new(name: &str, seed: u64, time: SimTime) -> Self {
        Self(Arc::new(Inner {
            name: name.to_owned(),
            seed,
            lives: AtomicU64::new(0),
            clock: SimClock::new(time),
            local_faults: SharedLocalFaults::default(),
            disk: Mutex::new(SimDisk::new(seed ^ name_hash(name))),
            sockets: Mutex::new(MemoryNetwork::new()),
        }))
    }

    /// Its name, which is also its address.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn clock(&self) -> &SimClock {
        &self.0.clock
    }

    pub fn local_faults(&self) -> &SharedLocalFaults {
        &self.0.local_faults
    }

    pub fn disk(&self) -> SimDisk {
        self.0.disk.lock().unwrap().clone()
    }

    pub fn write_file(&self, path: &str, content: impl AsRef<[u8]>) {
        let (disk, path) = (self.disk(), Path::new(path));
        disk.create_dir_all(path.parent().unwrap(), MODE_DIRECTORY)
            .unwrap();
        disk.write_atomic(path, content.as_ref(), MODE_SECRET)
            .unwrap();
    }

    pub fn read_file(&self, path: &str) -> Vec<u8> {
        self.disk().read(Path::new(path)).unwrap()
    }

    /// Its Unix sockets, as far as a process of root sees them.
    pub fn sockets(&self) -> MemoryNetwork {
        self.0.sockets.lock().unwrap().clone()
    }

    /// How often something was started on it.
    pub fn start_count(&self) -> u64 {
        self.0.lives.load(Ordering::SeqCst)
    }

    /// The machine as a process that starts now sees it.
    pub fn start_process(&self) -> Host {
        let life = self.0.lives.fetch_add(1, Ordering::SeqCst);
        let sockets = MemoryNetwork::new();
        *self.0.sockets.lock().unwrap() = sockets.clone();
        let mut disk = self.0.disk.lock().unwrap();
        *disk = disk.restart();
        let purpose = format!("{}/{life}", self.0.name);
        Host {
            clock: Arc::new(self.0.clock.clone()),
            entropy: Arc::new(SeededEntropy::new(self.0.seed).fork(&purpose)),
            network: Arc::new(SimNetwork::new(
                &self.0.name,
                sockets,
                disk.clone(),
                self.0.local_faults.clone(),
            )),
            disk: Arc::new(disk.clone()),
            cpu: Arc::new(mintmark_runtime::cpu::UnmeteredCpu),
            outbound: Arc::default(),
        }
    }
}

/// Hashes a name with FNV-1a.
pub fn name_hash(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
