//! Limits the number of open streams per pod, user or broker.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tonic::{Code, Status};

use crate::{code, grpc_status};

/// Counts open streams per pod, user or broker, so that no single client can starve the others.
#[derive(Clone, Debug)]
pub struct StreamLimiter {
    open: Arc<Mutex<BTreeMap<String, usize>>>,
    max_streams_per_owner: usize,
    open_streams: Gauge,
}

impl StreamLimiter {
    /// `open_streams` reports the total across all owners.
    #[must_use]
    pub fn new(max_streams_per_owner: usize, open_streams: Gauge) -> Self {
        Self {
            open: Arc::default(),
            max_streams_per_owner,
            open_streams,
        }
    }

    /// Reserves a stream slot for a named owner.
    ///
    /// # Errors
    /// Returns `ResourceExhausted` if the owner is at the limit.
    pub fn open(&self, owner: &str) -> Result<StreamSlot, Status> {
        let mut open = self.open.lock();
        let count = open.entry(owner.to_owned()).or_insert(0);
        if *count >= self.max_streams_per_owner {
            let text = format!("{owner} already has {count} open streams");
            return Err(grpc_status::status_with_code(
                Code::ResourceExhausted,
                code::TOO_MANY_STREAMS,
                &text,
            ));
        }
        *count = count.saturating_add(1);
        self.open_streams.inc();
        Ok(StreamSlot {
            streams: self.clone(),
            owner: owner.to_owned(),
        })
    }

    /// Returns the total number of open streams.
    #[must_use]
    pub fn count(&self) -> usize {
        self.open.lock().values().sum()
    }
}

/// An open stream's slot, released on drop.
#[derive(Debug)]
pub struct StreamSlot {
    streams: StreamLimiter,
    owner: String,
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        self.streams.open_streams.dec();
        let mut open = self.streams.open.lock();
        if let Some(count) = open.get_mut(&self.owner) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                open.remove(&self.owner);
            }
        }
    }
}
