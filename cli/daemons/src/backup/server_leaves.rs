//! Reads a server's audit log leaf by leaf, for comparison with a copy.

use std::collections::VecDeque;

use mintmark_backup::restore::log_copy::KnownLeaf;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::audit::v1::{GetLogInfoRequest, Leaf, LogInfo, TailRequest};
use prost::Message as _;
use tonic::transport::Channel;

/// Number of leaves per request.
const READ_AHEAD_LEAVES: u64 = 1_000;

/// A buffered reader of a server's leaves.
pub struct ServerLeafReader {
    client: AuditClient<Channel>,
    log_size: u64,
    ahead: VecDeque<Leaf>,
}

impl ServerLeafReader {
    pub fn new(channel: Channel, log_size: u64) -> Self {
        Self {
            client: AuditClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX),
            log_size,
            ahead: VecDeque::new(),
        }
    }

    pub async fn log_info(&mut self) -> Result<LogInfo, Failure> {
        let asked = self.client.get_log_info(GetLogInfoRequest {});
        send_request("read the audit log", asked).await
    }

    /// Returns the leaf at `index`, or `None` past the end of the log.
    pub async fn get(&mut self, index: u64) -> Result<Option<KnownLeaf>, Failure> {
        if index >= self.log_size {
            return Ok(None);
        }
        while self.ahead.front().is_some_and(|leaf| leaf.index < index) {
            self.ahead.pop_front();
        }
        if self.ahead.front().is_none_or(|leaf| leaf.index != index) {
            self.read_from(index).await?;
        }
        let leaf = self.ahead.front().filter(|leaf| leaf.index == index);
        Ok(leaf.cloned().map(KnownLeaf::from))
    }

    async fn read_from(&mut self, start: u64) -> Result<(), Failure> {
        self.ahead.clear();
        let asked = self.client.tail(TailRequest {
            start,
            follow: false,
            limit: READ_AHEAD_LEAVES,
            from_end: false,
        });
        let mut answer = send_request("read the audit log", asked).await?;
        loop {
            let chunk = answer.message().await;
            let chunk =
                chunk.map_err(|status| Failure::from_status("read the audit log", &status))?;
            let Some(chunk) = chunk else { return Ok(()) };
            let leaves = chunk
                .leaves
                .iter()
                .filter_map(|leaf| Leaf::decode(leaf.as_slice()).ok());
            self.ahead.extend(leaves);
        }
    }
}
