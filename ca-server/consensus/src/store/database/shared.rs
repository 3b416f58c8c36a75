//! A `redb` database that threads share, and that can still be compacted, which requires exclusive access.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, RwLock};
use redb::{
    CompactionError, Database, ReadTransaction, ReadableDatabase as _, TransactionError,
    WriteTransaction,
};

/// How long a compaction waits for open read transactions, while it blocks new ones.
const READERS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct SharedDatabase {
    database: RwLock<Database>,
    readers: Arc<Readers>,
}

#[derive(Debug, Default)]
struct Readers {
    count: Mutex<usize>,
    ended: Condvar,
}

/// Delays compaction. Must be dropped after its read transaction.
pub struct ReadGuard(Arc<Readers>);

impl Drop for ReadGuard {
    fn drop(&mut self) {
        *self.0.count.lock() -= 1;
        self.0.ended.notify_one();
    }
}

impl SharedDatabase {
    pub fn new(database: Database) -> Self {
        Self {
            database: RwLock::new(database),
            readers: Arc::default(),
        }
    }

    pub fn begin_write(&self) -> Result<WriteTransaction, TransactionError> {
        self.database.read().begin_write()
    }

    pub fn begin_read(&self) -> Result<(ReadTransaction, ReadGuard), TransactionError> {
        let database = self.database.read();
        let transaction = database.begin_read()?;
        *self.readers.count.lock() += 1;
        Ok((transaction, ReadGuard(Arc::clone(&self.readers))))
    }

    /// Compacts the file in place. The caller must exclude writers.
    pub fn compact(&self) -> Result<(), CompactionError> {
        let mut database = self.database.write();
        let Readers { count, ended } = &*self.readers;
        // After a timeout, `redb` reports the open transaction.
        ended.wait_while_for(&mut count.lock(), |count| *count > 0, READERS_TIMEOUT);
        database.compact().map(drop)
    }
}
