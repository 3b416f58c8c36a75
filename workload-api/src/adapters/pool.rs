//! Moves a client to new connections when one of its connections retires.
//!
//! Neither hyper nor tonic can evict a connection, so the client is replaced. Running requests keep their connections.

use std::error::Error as _;
use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::mutual_tls::CONNECT_LIMIT;
use crate::{Connection, Error, MutualTls};

pub(super) struct Pool<C> {
    tls: MutualTls,
    tcp: HttpConnector,
    build: Box<dyn Fn(Dialer) -> C + Send + Sync>,
    current: Mutex<Option<(C, CancellationToken)>>,
}

impl<C> fmt::Debug for Pool<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

impl<C: Clone> Pool<C> {
    pub(super) fn new(
        tls: &MutualTls,
        mut tcp: HttpConnector,
        protocol: &str,
        build: impl Fn(Dialer) -> C + Send + Sync + 'static,
    ) -> Self {
        tcp.enforce_http(false);
        // hyper divides this among a host's addresses, so that an unresponsive one leaves time for the next.
        tcp.set_connect_timeout(Some(CONNECT_LIMIT));
        Self {
            tls: tls.clone().supervised().protocols([protocol]),
            tcp,
            build: Box::new(build),
            current: Mutex::new(None),
        }
    }

    /// Returns the client for the next request.
    pub(super) fn client(&self) -> C {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|(_, retiring)| retiring.is_cancelled());
        let (client, _) = current.get_or_insert_with(|| {
            let retiring = CancellationToken::new();
            let dialer = Dialer {
                tls: self.tls.clone(),
                tcp: self.tcp.clone(),
                retiring: retiring.clone(),
            };
            ((self.build)(dialer), retiring)
        });
        client.clone()
    }
}

/// Opens connections that retire together.
#[derive(Clone)]
pub(super) struct Dialer {
    tls: MutualTls,
    tcp: HttpConnector,
    retiring: CancellationToken,
}

impl Dialer {
    /// `uri` must come from a parsed `Url`, because `Uri` mistakes an invalid port for the default one.
    pub(super) async fn dial(self, uri: Uri) -> Result<Connection, Error> {
        let place = uri.authority().map(ToString::to_string).unwrap_or_default();
        let tcp = async move {
            let stream = self.tcp.oneshot(uri).await.map_err(|error| {
                let cause = error.source().and_then(|cause| cause.downcast_ref());
                io::Error::new(cause.map_or(io::ErrorKind::Other, io::Error::kind), error)
            })?;
            Ok(stream.into_inner())
        };
        self.tls.connect_over(place, tcp, self.retiring).await
    }
}
