//! The order in which servers are tried. Covers both configured and learned addresses, with duplicates removed.
//!
//! The server that responded most recently is tried first. A server that fails is moved to the back, so that calls do
//! not wait for it while others are available.

use std::collections::BTreeSet;

use mintmark_runtime::network::Address;

/// All known servers in order of preference.
#[derive(Debug, Default)]
pub(super) struct ServerOrder {
    configured: Vec<Address>,
    learned: Vec<Address>,
    order: Vec<Address>,
}

impl ServerOrder {
    pub(super) fn new(configured: Vec<Address>) -> Self {
        let mut order = Self::default();
        order.set_configured(configured);
        order
    }

    /// The addresses that the cluster advertises.
    pub(super) fn learned(&self) -> &[Address] {
        &self.learned
    }

    pub(super) fn all(&self) -> &[Address] {
        &self.order
    }

    pub(super) fn set_configured(&mut self, configured: Vec<Address>) {
        self.configured = configured;
        self.arrange();
    }

    pub(super) fn set_learned(&mut self, learned: Vec<Address>) {
        self.learned = learned;
        self.arrange();
    }

    /// Keeps known servers in place and appends new ones.
    fn arrange(&mut self) {
        let known: Vec<_> = self.configured.iter().chain(&self.learned).collect();
        self.order.retain(|address| known.contains(&address));
        let mut seen: BTreeSet<Address> = self.order.iter().cloned().collect();
        let new = known.into_iter().filter(|one| seen.insert((*one).clone()));
        self.order.extend(new.cloned());
    }

    /// Moves a server to the front.
    pub(super) fn prefer(&mut self, address: &Address) {
        if let Some(at) = self.place(address) {
            let one = self.order.remove(at);
            self.order.insert(0, one);
        }
    }

    /// Moves a server to the back.
    pub(super) fn deprioritize(&mut self, address: &Address) {
        if let Some(at) = self.place(address) {
            let one = self.order.remove(at);
            self.order.push(one);
        }
    }

    fn place(&self, address: &Address) -> Option<usize> {
        self.order.iter().position(|one| one == address)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn addresses(names: &str) -> Vec<Address> {
        let address = |name: char| Address::new(&name.to_string(), 1).unwrap();
        names.chars().map(address).collect()
    }

    fn told(order: &ServerOrder) -> String {
        order.all().iter().map(Address::host).collect()
    }

    #[test]
    fn the_last_that_answered_comes_first_and_one_that_did_not_comes_last() {
        let mut order = ServerOrder::new(addresses("bca"));
        assert_eq!(told(&order), "bca");
        order.prefer(&addresses("a")[0]);
        assert_eq!(told(&order), "abc");
        order.deprioritize(&addresses("a")[0]);
        assert_eq!(told(&order), "bca");
        order.deprioritize(&addresses("x")[0]);
        assert_eq!(told(&order), "bca", "nobody is made up");
    }

    #[test]
    fn what_is_learned_follows_and_what_is_configured_no_more_goes() {
        let mut order = ServerOrder::new(addresses("ba"));
        order.set_learned(addresses("cab"));
        assert_eq!(told(&order), "bac");
        order.prefer(&addresses("c")[0]);
        order.set_configured(addresses("d"));
        assert_eq!(told(&order), "cbad", "all of them are still learned");
        order.set_learned(Vec::new());
        assert_eq!(told(&order), "d");
        assert_eq!(told(&ServerOrder::new(Vec::new())), "");
    }
}
