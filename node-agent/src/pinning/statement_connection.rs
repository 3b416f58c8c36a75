//! A connection whose server is authenticated after the handshake, with the bundle from its own signed statement.
//!
//! The handshake proves that the server holds the key of the certificate that it presents. Once that certificate has
//! been verified, the connection is as trustworthy as any other, so a new agent can attest without a second handshake.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use mintmark_identity::{
    clock::Timestamp, cluster_trust::ClusterAuthorities, spiffe_id::SpiffeId, svid::x509::Usage,
};
use mintmark_runtime::{
    Host,
    grpc::{ChannelOptions, DialTarget, NewTlsConnection, create_channel},
    network::Address,
    tls::ClientConfigSource,
};
use tonic::transport::Channel;

use crate::server_tls::ClientTls;

pub(super) struct StatementConnection {
    channel: Channel,
    first_handshake: Arc<OnceLock<NewTlsConnection>>,
}

impl StatementConnection {
    /// Only the first handshake skips verification: channels reconnect by themselves, and might reach another peer.
    pub(super) fn open(
        host: &Host,
        address: Address,
        unverified_tls: ClientTls,
        verified_tls: ClientTls,
    ) -> Self {
        let is_first = AtomicBool::new(true);
        let tls: ClientConfigSource =
            Arc::new(move || match is_first.swap(false, Ordering::SeqCst) {
                true => (unverified_tls.0)(),
                false => (verified_tls.0)(),
            });
        let first_handshake = Arc::new(OnceLock::new());
        let recorded = Arc::clone(&first_handshake);
        let options = ChannelOptions {
            on_connected: Some(Arc::new(move |handshake: NewTlsConnection| {
                recorded.get_or_init(|| handshake);
            })),
            ..ChannelOptions::default()
        };
        let tls = Some(tls);
        let target = DialTarget::Tcp { address, tls };
        Self {
            channel: create_channel(Arc::clone(&host.network), target, options),
            first_handshake,
        }
    }

    /// Only signed statements may be accepted over this channel, and no secret may be sent.
    pub(super) fn unverified(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns the channel if its peer has a valid SVID for `server_id`. A valid statement does not show that, because
    /// anyone can relay one.
    pub(super) fn into_verified(
        self,
        authorities: &ClusterAuthorities,
        server_id: &SpiffeId,
        now: Timestamp,
    ) -> Option<Channel> {
        let chain = &self.first_handshake.get()?.peer_certificates;
        let svid = authorities.verify(chain, now, Usage::Server).ok()?;
        (svid.spiffe_id == *server_id).then_some(self.channel)
    }
}
