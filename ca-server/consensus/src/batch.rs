//! The payload of a log entry: an encoded `CommandBatch`, shared by storage, replication and apply.
//!
//! openraft 0.9 syncs the log once per entry, one entry at a time. Without batching, command throughput would be
//! limited to the disk's sync rate. [`super::propose`] assembles the batches.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use mintmark_proto::mintmark::raft::v1 as pb;
use prost::Message;
use tokio::sync::watch;

/// Progress of a batch's log write on the proposing server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteStage {
    /// The batch is not in any log yet, so a rejection is final.
    Waiting,
    /// The batch has been submitted to the log and may be committed regardless of the response.
    Appended,
    /// Durable locally. The next batch may be submitted.
    Durable,
}

/// Payload of a log entry.
#[derive(Clone)]
pub struct LogBatch {
    encoded: Bytes,
    /// Set only on the proposing server, and not preserved across restarts.
    stage: Option<Arc<watch::Sender<WriteStage>>>,
}

impl LogBatch {
    /// Creates a batch to propose, and a receiver for its write progress.
    #[must_use]
    pub fn for_proposal(commands: &pb::CommandBatch) -> (Self, watch::Receiver<WriteStage>) {
        let (stage, seen) = watch::channel(WriteStage::Waiting);
        let batch = Self {
            encoded: commands.encode_to_vec().into(),
            stage: Some(Arc::new(stage)),
        };
        (batch, seen)
    }

    /// Wraps a batch from a log record or a peer's message.
    #[must_use]
    pub fn from_encoded(encoded: impl Into<Bytes>) -> Self {
        Self {
            encoded: encoded.into(),
            stage: None,
        }
    }

    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Decodes the commands, in order.
    ///
    /// # Errors
    /// Fails if the bytes are not a `CommandBatch`, which a correct leader never writes.
    pub fn decode(&self) -> Result<Vec<pb::Command>, prost::DecodeError> {
        pb::CommandBatch::decode(self.encoded.clone()).map(|batch| batch.commands)
    }

    /// Advances the write stage. It never moves backward.
    pub fn set_stage(&self, stage: WriteStage) {
        if let Some(sender) = &self.stage {
            sender.send_if_modified(|now| {
                let forward = *now < stage;
                if forward {
                    *now = stage;
                }
                forward
            });
        }
    }
}

impl fmt::Debug for LogBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} bytes)", self.encoded.len())
    }
}

impl PartialEq for LogBatch {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

/// One result per command, in order; empty for entries without commands. A voided command has `None`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BatchResults(pub Vec<Option<pb::CommandResult>>);
