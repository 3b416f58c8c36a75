//! Moves a client to new connections when one of its connections retires.
//!
//! Neither hyper nor tonic can evict a connection, so the client is replaced. Running requests keep their connections.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use http::Uri;
use tokio_util::sync::CancellationToken;

use crate::{Connection, Error, MutualTls};

pub(super) struct Pool<C> {
    tls: MutualTls,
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
        protocol: &str,
        build: impl Fn(Dialer) -> C + Send + Sync + 'static,
    ) -> Self {
        Self {
            tls: tls.clone().supervised().protocols([protocol]),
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
    retiring: CancellationToken,
}

impl Dialer {
    pub(super) async fn dial(self, uri: Uri) -> Result<Connection, Error> {
        let (host, port) = (
            uri.host().unwrap_or_default(),
            uri.port_u16().unwrap_or(443),
        );
        self.tls
            .connect_with_token(format!("{host}:{port}"), self.retiring)
            .await
    }
}
