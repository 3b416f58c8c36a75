//! A client for a server's audit service.

use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use tonic::transport::Channel;

pub type Client = AuditClient<Channel>;

pub fn audit_client(channel: &Channel) -> Client {
    AuditClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}
