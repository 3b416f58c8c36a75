//! Test support for consensus: simulated disk faults and single-member clusters.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;

use mintmark_runtime::disk::Disk as _;
use mintmark_runtime::testing::disk::{DiskOperation, SimDisk, WriteSurvival};
use mintmark_runtime::tls::ClientConfigSource;
use redb::ReadableTable as _;
use rustls_pki_types::CertificateDer;

use crate::{NodeId, PeerAuth};

/// Peer authentication for a single-server cluster.
#[derive(Debug)]
pub struct NoPeers;

impl PeerAuth for NoPeers {
    fn authorize(&self, _node: NodeId, _certificates: &[CertificateDer<'static>]) -> bool {
        false
    }

    fn client_tls(&self, _node: NodeId) -> Option<ClientConfigSource> {
        None
    }
}

/// Fault injection for a simulated disk.
pub trait CrashableDisk {
    /// Cuts and restores power. `unsynced` determines which unsynced writes survive.
    fn after_power_cut(&self, unsynced: WriteSurvival) -> SimDisk;

    /// Cuts power during the `n`-th operation from now.
    fn lose_power_in(&self, n: u64);

    /// Returns the number of syncs so far.
    fn syncs(&self) -> u64;

    /// Flips a bit in a record through `redb`, so that only the record's own checksum can detect it.
    fn damage(&self, path: &str, table: &'static str, index: u64);
}

impl CrashableDisk for SimDisk {
    fn after_power_cut(&self, unsynced: WriteSurvival) -> SimDisk {
        self.cut_power_with(unsynced);
        self.restart()
    }

    fn lose_power_in(&self, n: u64) {
        self.cut_power_at_operation(self.operations().total() + n - 1);
    }

    fn syncs(&self) -> u64 {
        self.operations().count_of(DiskOperation::Sync)
    }

    fn damage(&self, path: &str, table: &'static str, index: u64) {
        let backend = self.open_store(Path::new(path)).unwrap();
        let database = redb::Builder::new().create_with_backend(backend).unwrap();
        let table = redb::TableDefinition::<u64, &[u8]>::new(table);
        let writing = database.begin_write().unwrap();
        let mut open = writing.open_table(table).unwrap();
        let mut record = open.get(index).unwrap().unwrap().value().to_vec();
        *record.last_mut().unwrap() ^= 1;
        open.insert(index, record.as_slice()).unwrap();
        drop(open);
        writing.commit().unwrap();
    }
}
