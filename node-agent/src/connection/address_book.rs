//! The servers' configured and advertised addresses, and the IP addresses of each name. The one that last worked is saved.
//!
//! The file is not part of the sealed cache, whose key does not survive a reboot. It needs no protection, because an
//! address confers no trust.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use mintmark_identity::entropy::draw_u64;
use mintmark_runtime::{Host, disk::MODE_PUBLIC, network::Address};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use super::machine::ServerAddress;
use crate::code;

pub(crate) const ADDRESSES_FILE: &str = "servers.json";

/// How many addresses of a DNS answer are used.
const RESOLVED_MAX: usize = 8;

/// One of the IP addresses of a server's name. It is a position rather than the address itself, so that each attempt can
/// use a current DNS answer, and an idle agent needs none.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Endpoint {
    pub name: Address,
    /// An index into [`AddressBook::ips`].
    pub position: usize,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.name, formatter)
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
struct SavedAddresses {
    advertised: Vec<String>,
    last_working: BTreeMap<String, IpAddr>,
}

#[derive(Debug)]
pub struct Addresses {
    configured: Vec<Address>,
    saved: SavedAddresses,
    resolved: BTreeMap<Address, Vec<IpAddr>>,
}

impl Addresses {
    fn ips(&self, name: &Address) -> Vec<IpAddr> {
        let mut ips = self.resolved.get(name).cloned().unwrap_or_default();
        let last_working = self.saved.last_working.get(&name.to_string());
        ips.extend(last_working.filter(|ip| !ips.contains(ip)));
        ips
    }
}

/// Clones share state.
#[derive(Clone, Debug)]
pub struct AddressBook {
    host: Host,
    file: PathBuf,
    affinity_seed: u64,
    loaded: SavedAddresses,
    addresses: watch::Sender<Addresses>,
}

impl AddressBook {
    /// An unreadable file is ignored, and replaced after the next update.
    #[must_use]
    pub fn open(host: &Host, data_dir: &Path, configured: Vec<Address>) -> Self {
        let file = data_dir.join(ADDRESSES_FILE);
        let loaded = host.disk.read(&file);
        let loaded = loaded.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let saved: SavedAddresses = loaded.unwrap_or_else(|error: io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(code = %code::DISK, %error, path = %file.display(), "ignoring the saved server addresses");
            }
            SavedAddresses::default()
        });
        Self {
            host: host.clone(),
            file,
            affinity_seed: draw_u64(&*host.entropy),
            loaded: saved.clone(),
            addresses: watch::Sender::new(Addresses {
                configured,
                saved,
                resolved: BTreeMap::new(),
            }),
        }
    }

    pub fn set_configured(&self, configured: Vec<Address>) {
        self.addresses
            .send_modify(|all| all.configured = configured);
    }

    /// An empty list means that the agent has not received one.
    pub fn set_advertised(&self, advertised: &[String]) {
        self.addresses.send_if_modified(
            |Addresses {
                 configured,
                 saved,
                 resolved,
             }| {
                if advertised.is_empty() || saved.advertised == advertised {
                    return false;
                }
                saved.advertised = advertised.to_vec();
                let is_known = |name: &String| {
                    advertised.contains(name)
                        || configured.iter().any(|one| one.to_string() == *name)
                };
                saved.last_working.retain(|name, _| is_known(name));
                resolved.retain(|name, _| is_known(&name.to_string()));
                true
            },
        );
    }

    /// Returns the last DNS answer for a name, followed by the address that last worked.
    #[must_use]
    pub fn ips(&self, name: &Address) -> Vec<IpAddr> {
        self.addresses.borrow().ips(name)
    }

    /// Records a DNS answer. Known addresses keep their order, because resolvers rotate them.
    pub fn set_resolved(&self, name: &Address, answer: &[IpAddr]) {
        self.addresses.send_if_modified(|all| {
            let count = all.ips(name).len();
            let ips = all.resolved.entry(name.clone()).or_default();
            ips.retain(|ip| answer.contains(ip));
            for ip in answer {
                if ips.len() < RESOLVED_MAX && !ips.contains(ip) {
                    ips.push(*ip);
                }
            }
            all.ips(name).len() != count
        });
    }

    /// Records the IP address at which a server was authenticated.
    pub fn set_last_working(&self, server: &Address, ip: IpAddr) {
        self.addresses.send_if_modified(|all| {
            all.saved.last_working.insert(server.to_string(), ip) != Some(ip)
        });
    }

    /// Returns all addresses in this agent's order of preference.
    ///
    /// With rendezvous hashing, a new server takes over its share of the agents, and all others stay. Advertised addresses
    /// come first, because an alias would give a server a double share. A name's further IP addresses come after the other
    /// names, because they may lead to the same server.
    #[must_use]
    pub fn by_affinity(&self) -> Vec<ServerAddress<Endpoint>> {
        let all = self.addresses.borrow();
        let advertised = all.saved.advertised.iter();
        let advertised: Vec<Address> = advertised.filter_map(|text| text.parse().ok()).collect();
        let unique: BTreeSet<_> = all.configured.iter().chain(&advertised).collect();
        let mut servers = Vec::new();
        for name in unique {
            let may_be_balancer =
                advertised.len() != 1 && advertised.iter().filter(|one| *one == name).count() != 1;
            servers.extend(
                (0..all.ips(name).len().max(1)).map(|position| ServerAddress {
                    address: Endpoint {
                        name: name.clone(),
                        position,
                    },
                    may_be_balancer,
                    is_alternate: position > 0,
                }),
            );
        }
        servers.sort_by_cached_key(|server| {
            let Endpoint { name, position } = &server.address;
            (!advertised.contains(name), *position, self.affinity(name))
        });
        servers
    }

    /// Returns a configured address, because a firewall may block the advertised ones.
    #[must_use]
    pub fn first_choice(&self) -> Option<Endpoint> {
        let all = self.addresses.borrow();
        all.configured
            .iter()
            .min_by_key(|one| self.affinity(one))
            .map(|name| Endpoint {
                name: name.clone(),
                position: 0,
            })
    }

    fn affinity(&self, server: &Address) -> [u8; 32] {
        Sha256::digest(format!("{} {server}", self.affinity_seed)).into()
    }

    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Addresses> {
        self.addresses.subscribe()
    }

    /// Saves each change. Nothing waits for this.
    pub async fn save_changes(self) {
        let (mut changes, mut written) = (self.watch(), self.loaded);
        loop {
            let changed = changes.wait_for(|all| all.saved != written);
            let Ok(saved) = changed.await.map(|all| all.saved.clone()) else {
                return;
            };
            let bytes = serde_json::to_vec_pretty(&saved).unwrap_or_default();
            let (disk, file) = (Arc::clone(&self.host.disk), self.file.clone());
            let write = move || disk.write_atomic(&file, &bytes, MODE_PUBLIC);
            if let Ok(Err(error)) | Err(error) = self.host.disk.run(write).await {
                tracing::error!(code = %code::DISK, %error, "failed to save the server addresses");
            }
            written = saved;
        }
    }
}
