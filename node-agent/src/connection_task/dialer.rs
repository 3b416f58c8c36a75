//! Opens TCP connections to servers, also while DNS is slow, down or wrong.

use std::{collections::BTreeMap, io, net::IpAddr, sync::Arc};

use futures_util::future::BoxFuture;
use mintmark_runtime::network::{Address, BoxStream, Network};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::connection::timing::{RETRY_MAX, STAGGER};

type Lookup = BoxFuture<'static, io::Result<Vec<IpAddr>>>;

pub struct Dialer {
    network: Arc<dyn Network>,
    /// Lookups that were too slow for one attempt. The next attempt uses their result, and so finds a server that moved.
    slow_lookups: Mutex<BTreeMap<Address, Lookup>>,
    /// The last result for each name, which replaces a slow lookup.
    answers: Mutex<BTreeMap<Address, Vec<IpAddr>>>,
    last_attempts: Mutex<BTreeMap<Address, LastAttempt>>,
}

#[derive(Default)]
struct LastAttempt {
    prefers_last_working: bool,
    is_unauthenticated: bool,
}

impl Dialer {
    pub fn new(network: Arc<dyn Network>) -> Self {
        Self {
            network,
            slow_lookups: Mutex::default(),
            answers: Mutex::default(),
            last_attempts: Mutex::default(),
        }
    }

    /// Attempts alternate between DNS and the last working address until one authenticates a server, because either may
    /// lead to another host that accepts connections.
    pub fn start_attempt(&self, server: &Address) {
        let mut attempts = self.last_attempts.lock();
        let last = attempts.entry(server.clone()).or_default();
        last.prefers_last_working = last.is_unauthenticated && !last.prefers_last_working;
        last.is_unauthenticated = true;
    }

    pub fn record_authenticated(&self, server: &Address) {
        if let Some(last) = self.last_attempts.lock().get_mut(server) {
            last.is_unauthenticated = false;
        }
    }

    /// Returns the connection, and the IP address if a name was resolved.
    pub async fn dial(
        &self,
        server: &Address,
        last_working: Option<IpAddr>,
    ) -> io::Result<(BoxStream, Option<IpAddr>)> {
        if server.host().parse::<IpAddr>().is_ok() {
            return Ok((self.connect(server).await?, None));
        }
        let (mut ips, mut error) = match self.resolve(server, last_working.is_some()).await {
            Ok(ips) => (ips, io::ErrorKind::NotFound.into()),
            // This network addresses hosts by name.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                return Ok((self.connect(server).await?, None));
            }
            Err(error) => (Vec::new(), error),
        };
        ips.extend(last_working.filter(|ip| !ips.contains(ip)));
        if self
            .last_attempts
            .lock()
            .get(server)
            .is_some_and(|last| last.prefers_last_working)
        {
            ips.sort_by_key(|ip| Some(*ip) != last_working);
        }
        for ip in ips {
            let address = Address::new(&ip.to_string(), server.port()).map_err(io::Error::other)?;
            match self.connect(&address).await {
                Ok(stream) => return Ok((stream, Some(ip))),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    async fn resolve(&self, server: &Address, has_fallback: bool) -> io::Result<Vec<IpAddr>> {
        let earlier = self.slow_lookups.lock().remove(server);
        let mut lookup = earlier.unwrap_or_else(|| {
            let (network, server) = (Arc::clone(&self.network), server.clone());
            Box::pin(async move { network.resolve(&server).await })
        });
        if !has_fallback {
            return lookup.await;
        }
        match timeout(STAGGER / 2, &mut lookup).await {
            Ok(ips) => drop(self.answers.lock().insert(server.clone(), ips?)),
            Err(_) => drop(self.slow_lookups.lock().insert(server.clone(), lookup)),
        }
        Ok(self.answers.lock().get(server).cloned().unwrap_or_default())
    }

    /// The kernel's own retries back off for minutes, which would hide the end of a partition.
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let connected = timeout(RETRY_MAX, self.network.connect(address)).await;
        connected.map_err(|_| io::ErrorKind::TimedOut)?
    }
}
