//! Current member addresses, which may differ from those in the log, for use by [`super::member_search`].
//!
//! Addresses are only hints, because a member is authenticated by the certificate it presents. They are not persisted,
//! since the log is updated as soon as there is a leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_proto::mintmark::raft::v1::Place;
use mintmark_runtime::network::Address;
use parking_lot::{Mutex, MutexGuard};

use super::type_config::NodeId;

/// Maximum number of members tracked. Real clusters are far smaller.
const MEMBERS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteMember {
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

#[derive(Debug, Default)]
struct KnownAddresses {
    /// Reported by the member itself, or confirmed by a response.
    certain: Option<String>,
    /// Reported by another member.
    hearsay: Option<String>,
}

/// Known member addresses. Clones share state.
#[derive(Debug, Clone)]
pub struct MemberAddresses(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    own: Place,
    /// A configured host where a member may be reachable on its previous port.
    fallback_member_host: Option<String>,
    known: Mutex<BTreeMap<NodeId, KnownAddresses>>,
}

impl MemberAddresses {
    #[must_use]
    pub fn new(node_id: NodeId, address: &str, fallback_member_host: Option<String>) -> Self {
        Self(Arc::new(Inner {
            own: Place {
                node_id,
                address: address.to_owned(),
            },
            fallback_member_host,
            known: Mutex::default(),
        }))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, KnownAddresses>> {
        self.0.known.lock()
    }

    /// Returns the addresses to advertise, which are our own address and any confirmed addresses.
    #[must_use]
    pub fn to_wire(&self) -> Vec<Place> {
        let known = self.known();
        let others = known.iter().filter_map(|(node, known)| {
            Some(Place {
                node_id: *node,
                address: known.certain.clone()?,
            })
        });
        std::iter::once(self.0.own.clone()).chain(others).collect()
    }

    /// Merges the addresses reported by `sender`. Only the sender's own address is treated as confirmed. Older releases
    /// do not report addresses.
    pub fn merge(&self, sender: NodeId, reported_addresses: Vec<Place>) {
        let mut all = self.known();
        all.entry(sender).or_default().certain = None;
        for Place { node_id, address } in reported_addresses.into_iter().take(MEMBERS_MAX) {
            let is_new = !all.contains_key(&node_id);
            let useless = node_id == self.0.own.node_id || Address::parse(&address).is_err();
            if useless || (is_new && all.len() >= MEMBERS_MAX) {
                continue;
            }
            let known = all.entry(node_id).or_default();
            if node_id == sender {
                known.certain = Some(address);
            } else {
                known.hearsay = Some(address);
            }
        }
    }

    pub fn record_working_address(&self, member: RemoteMember) {
        self.known().entry(member.node).or_default().certain = Some(member.address);
    }

    /// Returns the address to dial. A confirmed address takes precedence over the one in the log.
    #[must_use]
    pub fn address_of(&self, member: &RemoteMember) -> String {
        let known = self.known();
        let certain = known
            .get(&member.node)
            .and_then(|known| known.certain.as_ref());
        certain.unwrap_or(&member.address).clone()
    }

    /// Returns all possible addresses of a member, most likely first.
    #[must_use]
    pub fn candidate_addresses(&self, member: &RemoteMember) -> Vec<RemoteMember> {
        let all = self.known();
        let known = all.get(&member.node);
        let is_taken = |address: &String| {
            let others = all.iter().filter(|(node, _)| **node != member.node);
            let mut taken = others.filter_map(|(_, known)| known.certain.as_ref());
            *address == self.0.own.address || taken.any(|taken| taken == address)
        };
        let places = [
            known.and_then(|known| known.certain.clone()),
            Some(member.address.clone()),
            known.and_then(|known| known.hearsay.clone()),
            self.at_configured_host(&member.address),
        ];
        let mut candidates: Vec<RemoteMember> = Vec::new();
        for address in places.into_iter().flatten() {
            let remote = RemoteMember {
                node: member.node,
                address,
            };
            if !is_taken(&remote.address) && !candidates.contains(&remote) {
                candidates.push(remote);
            }
        }
        candidates
    }

    /// Combines the configured fallback host with the port of `address`.
    fn at_configured_host(&self, address: &str) -> Option<String> {
        let port = Address::parse(address).ok()?.port();
        let moved = Address::new(self.0.fallback_member_host.as_ref()?, port).ok()?;
        Some(moved.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(node_id: NodeId, address: &str) -> Place {
        Place {
            node_id,
            address: address.to_owned(),
        }
    }

    fn remote(node: NodeId, address: &str) -> RemoteMember {
        RemoteMember {
            node,
            address: address.to_owned(),
        }
    }

    fn addresses(addresses: &MemberAddresses, to: &RemoteMember) -> Vec<String> {
        let candidates = addresses.candidate_addresses(to).into_iter();
        candidates.map(|remote| remote.address).collect()
    }

    #[test]
    fn a_members_own_word_is_newer_than_the_log_and_anothers_is_only_a_place_to_look() {
        let places = MemberAddresses::new(1, "one:1", None);
        let (two, three) = (remote(2, "old-two:1"), remote(3, "old-three:1"));
        places.merge(2, vec![place(2, "two:1"), place(3, "three:1")]);
        assert_eq!(places.address_of(&two), "two:1");
        assert_eq!(places.address_of(&three), "old-three:1");
        assert_eq!(addresses(&places, &three), ["old-three:1", "three:1"]);
        places.record_working_address(remote(3, "three:1"));
        assert_eq!(places.address_of(&three), "three:1");
        assert_eq!(
            places.to_wire(),
            [place(1, "one:1"), place(2, "two:1"), place(3, "three:1")]
        );
        places.merge(2, Vec::new());
        assert_eq!(
            places.address_of(&two),
            "old-two:1",
            "it runs an older release now"
        );
    }

    #[test]
    fn the_configured_host_is_tried_with_the_members_port_until_its_member_is_known() {
        let places = MemberAddresses::new(3, "three:9", Some("::1".to_owned()));
        let (one, two) = (remote(1, "old:7"), remote(2, "old:7"));
        assert_eq!(addresses(&places, &two), ["old:7", "[::1]:7"]);
        places.record_working_address(remote(1, "[::1]:7"));
        assert_eq!(addresses(&places, &two), ["old:7"]);
        assert_eq!(addresses(&places, &one), ["[::1]:7", "old:7"]);
    }

    #[test]
    fn nonsense_is_not_remembered() {
        let places = MemberAddresses::new(1, "one:1", None);
        places.merge(2, vec![place(2, "two"), place(1, "elsewhere:1")]);
        places.merge(2, (3..1_000).map(|node| place(node, "many:1")).collect());
        assert_eq!(places.to_wire(), [place(1, "one:1")]);
        assert!(places.known().len() <= MEMBERS_MAX);
    }
}
