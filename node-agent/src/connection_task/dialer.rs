//! Opens TCP connections to servers, also while DNS is slow, down or wrong.

use std::{collections::BTreeMap, io, net::IpAddr, sync::Arc};

use futures_util::future::BoxFuture;
use mintmark_runtime::network::{Address, BoxStream, Network};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::connection::{
    address_book::{AddressBook, Endpoint},
    timing::{RETRY_MAX, STAGGER},
};

type Lookup = BoxFuture<'static, io::Result<Vec<IpAddr>>>;

pub struct Dialer {
    network: Arc<dyn Network>,
    /// Lookups that were too slow for one attempt. The next attempt uses their result, and so finds a server that moved.
    slow_lookups: Mutex<BTreeMap<Address, Lookup>>,
}

impl Dialer {
    pub fn new(network: Arc<dyn Network>) -> Self {
        Self {
            network,
            slow_lookups: Mutex::default(),
        }
    }

    /// Returns the connection, and the IP address if a name was resolved.
    pub async fn dial(
        &self,
        server: &Endpoint,
        book: &AddressBook,
    ) -> io::Result<(BoxStream, Option<IpAddr>)> {
        let name = &server.name;
        if name.host().parse::<IpAddr>().is_ok() {
            return Ok((self.connect(name).await?, None));
        }
        let error = match self.resolve(name, book).await {
            Ok(()) => io::ErrorKind::NotFound.into(),
            // This network addresses hosts by name.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                return Ok((self.connect(name).await?, None));
            }
            Err(error) => error,
        };
        let ip = *book.ips(name).get(server.position).ok_or(error)?;
        let address = Address::new(&ip.to_string(), name.port()).map_err(io::Error::other)?;
        Ok((self.connect(&address).await?, Some(ip)))
    }

    async fn resolve(&self, name: &Address, book: &AddressBook) -> io::Result<()> {
        let earlier = self.slow_lookups.lock().remove(name);
        let mut lookup = earlier.unwrap_or_else(|| {
            let (network, name) = (Arc::clone(&self.network), name.clone());
            Box::pin(async move { network.resolve(&name).await })
        });
        let answer = match timeout(STAGGER / 2, &mut lookup).await {
            Ok(answer) => answer,
            Err(_) if book.ips(name).is_empty() => lookup.await,
            Err(_) => {
                self.slow_lookups.lock().insert(name.clone(), lookup);
                return Ok(());
            }
        };
        book.set_resolved(name, &answer?);
        // The machine must learn of further addresses before this one fails, or calls would give up.
        tokio::task::yield_now().await;
        Ok(())
    }

    /// The kernel's own retries back off for minutes, which would hide the end of a partition.
    async fn connect(&self, address: &Address) -> io::Result<BoxStream> {
        let connected = timeout(RETRY_MAX, self.network.connect(address)).await;
        connected.map_err(|_| io::ErrorKind::TimedOut)?
    }
}
