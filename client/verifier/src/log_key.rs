//! The public key of a log.

use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::GetLogInfoRequest;
use mintmark_tlog::note::NoteVerifier;

use crate::server::Client;

pub fn parse_verifier_key(vkey: &str) -> Result<NoteVerifier, Failure> {
    NoteVerifier::parse(vkey.trim()).map_err(|e| {
        Failure::new(code::LOG_KEY_UNREADABLE, "cannot read the log's key").with_cause(&e)
    })
}

/// Fetches the key from one of the cluster's servers. No other source is trusted to report it.
pub async fn fetch_verifier_key(client: &mut Client) -> Result<NoteVerifier, Failure> {
    let info = client.get_log_info(GetLogInfoRequest {});
    parse_verifier_key(&send_request("read the log", info).await?.vkey)
}
