//! Guarantee 2: a server that cannot issue, while another can, closes the connections of clients that do not fail over.

use std::time::Duration;

use super::{Invariant, InvariantInput, Scope};

/// A server notices a loss of contact within 10 s, and closes the connection after the next request.
const LIMIT: Duration = Duration::from_secs(15);

pub struct FailingServersReleaseProxies;

impl Invariant for FailingServersReleaseProxies {
    fn scope(&self) -> Scope {
        Scope::Service
    }

    fn name(&self) -> &'static str {
        "a server that cannot issue releases its proxies"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let servers = &input.world.truth.servers;
        let mut issuing = servers.values().filter_map(|one| one.issuing_since);
        match servers.iter().find(|(_, one)| one.proxy_kept_for > LIMIT) {
            Some((name, one)) if issuing.any(|since| since + LIMIT < input.at) => Err(format!(
                "{name} has kept a connection for {:?}",
                one.proxy_kept_for
            )),
            _ => Ok(()),
        }
    }
}
