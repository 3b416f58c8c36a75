//! Checks that workloads receive the SVIDs of their registered entries.
//!
//! Entries are read from a server's state, and SVIDs from the workloads. No component in between is
//! queried.
//!
//! `crate::invariant` checks that the SVIDs are valid.

use std::collections::BTreeSet;
use std::time::Duration;

use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::agent::UID_BASE;
use crate::sim::attestor::first_entry_selectors;

const AS_REGISTERED: &str = "workloads hold what is registered for them";
/// How long the last news may take: an agent notices a lost connection within 27 s.
const PATIENCE: Duration = Duration::from_secs(70);

impl Simulation<'_> {
    /// Checks that all registrations, deletions and bans made during outages have propagated.
    pub(super) fn check_workloads_match_entries(&mut self) -> Result<(), InvariantViolation> {
        // Not a step more when it holds, so that the rest of a run does not depend on this.
        if self.holds_what_is_registered().is_ok() {
            return Ok(());
        }
        self.until(AS_REGISTERED, PATIENCE, |this| {
            this.holds_what_is_registered()
        })
    }

    fn holds_what_is_registered(&self) -> Result<(), String> {
        let inner = self.world.lock();
        let server = inner.servers.values().next().ok_or("no server runs")?;
        for (machine, user) in self.users() {
            let uid = UID_BASE + user;
            let agent = &inner.agent_ids[&machine];
            let id = SpiffeId::parse(agent).map_err(|error| error.to_string())?;
            let mut user_has = first_entry_selectors(uid);
            user_has.extend(Selector::new("unix", format!("uid:{uid}")));
            let (is_banned, is_deaf, registered) = server.read(|state| {
                let node = state.agent_record(&id).filter(|node| node.banned);
                let is_banned = node.is_some();
                // The agent never gets the pin of a new trust-domain key, so it trusts no server
                // and does not learn of its ban. Its SVIDs eventually expire.
                let is_deaf = node.is_some_and(|node| {
                    !state
                        .trusted_peer_signing_keys()
                        .any(|key| key.spki_sha256 == node.configured_pin)
                });
                let entries = state
                    .authorized_entries(&id, state.last_command_time())
                    .into_iter();
                let entries = entries.filter(|entry| entry.matches(&user_has));
                let ids: BTreeSet<String> =
                    entries.map(|entry| entry.spiffe_id.to_string()).collect();
                (is_banned, is_deaf, ids)
            });
            if is_banned {
                let served = inner.agents.get(&machine);
                if !is_deaf && served.is_some_and(|state| !state.borrow().entries.is_empty()) {
                    return Err(format!("{machine}, which is banned, still serves"));
                }
                continue;
            }
            let held = inner.oracle.held.get(&(machine.clone(), uid));
            let held = held.into_iter().flatten();
            let held: BTreeSet<String> = held
                .filter_map(|one| one.verified.as_ref().ok())
                .map(|svid| svid.spiffe_id.to_string())
                .collect();
            if held != registered {
                return Err(format!(
                    "user {user} of {machine} holds {held:?}, and {registered:?} is registered"
                ));
            }
        }
        Ok(())
    }
}
