//! A client for a server's audit service.

use mintmark_client::BoxFuture;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::audit::v1::{GetLogInfoRequest, LogInfo, TailRequest};
use mintmark_records::erased::LOST_LEAF_ACTION;
use tonic::transport::Channel;

use crate::leaf::{is_undecoded, read_streamed_leaves};

pub type Client = AuditClient<Channel>;

pub fn audit_client(channel: &Channel) -> Client {
    AuditClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

pub fn fetch_log_info(
    client: &Client,
    consistency: Consistency,
) -> BoxFuture<'static, Result<LogInfo, Failure>> {
    let mut client = client.clone();
    Box::pin(async move {
        consistency
            .send_request("read the log", GetLogInfoRequest {}, |request| {
                client.get_log_info(request)
            })
            .await
    })
}

/// Returns the time of the first event at or after index `start` that the caller may read.
pub fn first_event_time(
    client: &Client,
    start: u64,
) -> BoxFuture<'static, Result<Option<Timestamp>, Failure>> {
    let mut client = client.clone();
    Box::pin(async move {
        // A server reads ahead of an unlimited stream, and the first event is nearly always enough.
        for limit in [1, 0] {
            let request = TailRequest {
                start,
                limit,
                ..TailRequest::default()
            };
            let mut stream = Consistency::Local
                .send_request("read the log", request, |request| client.tail(request))
                .await?;
            let failed = |status| Failure::from_status("read the log", &status);
            while let Some(message) = stream.message().await.map_err(failed)? {
                for leaf in read_streamed_leaves(&message) {
                    let leaf = leaf?;
                    // These events have no timestamp of their own.
                    if leaf.action != LOST_LEAF_ACTION && !is_undecoded(&leaf) {
                        return Ok(Some(Timestamp::from_unix_millis(leaf.time_ms)));
                    }
                }
            }
        }
        Ok(None)
    })
}
