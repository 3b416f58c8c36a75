//! The state of the simulated servers between two steps.
//!
//! A view is refreshed only when its server has applied a command or changed its role. Every change
//! is reported for the trace.
//!
//! The invariants are in `crate::invariant`.

use std::collections::BTreeMap;

use mintmark_consensus::{Consensus, RaftRole, RaftStatus};
use mintmark_proto::header::VOTERS_MAX;
use mintmark_proto::mintmark::state::v1::{AttestedNode, Authority, AuthorityKind, AuthorityState};
use mintmark_state::StatePosition;

use crate::sim::world::SharedWorld;

/// One running server.
#[derive(Debug, Clone)]
pub struct ServerView {
    /// Which life of its machine.
    pub life: u64,
    pub node_id: u64,
    pub status: RaftStatus,
    /// Through which command its state is.
    pub position: StatePosition,
    /// Leaves of the audit log.
    pub audit_size: u64,
    /// Root over them.
    pub audit_root: Vec<u8>,
    /// The number of events that servers no longer keep.
    pub released: u64,
    /// Leaves and root of the last signed checkpoint.
    pub checkpoint: Option<(u64, Vec<u8>)>,
    pub bundle_sequence: u64,
    /// How many snapshots of others it installed in this life.
    pub snapshots_installed: u64,
    /// How many entries, join tokens, live serials and remembered results there are.
    pub table_sizes: [usize; 4],
    /// Authorities that the state knows.
    pub authorities: Vec<Authority>,
    /// Servers that the state knows, and whether they are to leave.
    pub servers: BTreeMap<u64, bool>,
    /// When one that was removed last left.
    pub server_left_at_ms: i64,
    /// Agents that the state knows.
    pub agents: Vec<AttestedNode>,
    pub command_time_ms: i64,
}

/// Whether the server reports that it is the leader.
pub fn is_leader(view: &ServerView) -> bool {
    view.status.role == RaftRole::Leader
}

/// All running servers.
#[derive(Debug, Default)]
pub struct ServerViews {
    servers: BTreeMap<String, ServerView>,
    /// Which of them were looked at again in this step.
    changed: Vec<String>,
}

impl ServerViews {
    /// The servers, by machine.
    pub fn servers(&self) -> &BTreeMap<String, ServerView> {
        &self.servers
    }

    /// Builds views for an invariant's unit tests.
    #[cfg(test)]
    pub fn of(servers: impl IntoIterator<Item = (&'static str, ServerView)>) -> Self {
        let servers = servers.into_iter();
        let servers: BTreeMap<_, _> = servers
            .map(|(name, view)| (name.to_owned(), view))
            .collect();
        Self {
            changed: servers.keys().cloned().collect(),
            servers,
        }
    }

    /// The servers that are not as they were one step ago, by machine.
    pub fn changed(&self) -> impl Iterator<Item = (&String, &ServerView)> {
        let changed = self.changed.iter();
        changed.filter_map(|name| self.servers.get_key_value(name))
    }

    /// Refreshes the views, and returns the changes.
    pub fn refresh(&mut self, world: &SharedWorld) -> Vec<(String, String)> {
        let world = world.lock();
        let running = &world.servers;
        let mut told = Vec::new();
        self.changed.clear();
        self.servers.retain(|name, _| running.contains_key(name));
        for (name, consensus) in running {
            let life = world.machines[name].start_count();
            let position = *consensus.watch_position().borrow();
            let status = consensus.watch_status();
            let known = self.servers.get(name);
            let same = known.is_some_and(|known| {
                let status = status.borrow();
                known.life == life && known.position == position && known.status == *status
            });
            if same {
                continue;
            }
            let view = view(consensus, life, position, status.borrow().clone());
            let part = |view: &ServerView| (view.status.role, view.status.term, view.status.leader);
            if known.is_none_or(|known| part(known) != part(&view)) {
                let (role, term, leader) = part(&view);
                told.push((
                    name.clone(),
                    format!("{role:?} of {leader:?} in term {term}"),
                ));
            }
            if known.is_none_or(|known| known.position != position) {
                let (index, size) = (position.index, view.audit_size);
                told.push((name.clone(), format!("applied {index}, log has {size}")));
            }
            if known.map_or(0, |known| known.released) != view.released {
                told.push((name.clone(), format!("released {}", view.released)));
            }
            self.changed.push(name.clone());
            self.servers.insert(name.clone(), view);
        }
        told
    }

    /// Returns true if a removed server knows the key that signs this kind of SVID on this server.
    pub fn signs_with_exposed_key(&self, name: &str, kind: AuthorityKind) -> bool {
        let view = &self.servers[name];
        view.authorities.iter().any(|one| {
            one.kind() == kind
                && one.state() == AuthorityState::Active
                && one.prepared_at_ms < view.server_left_at_ms
        })
    }

    /// Whether these servers, with so many voters, all run, follow one leader, and have equal states.
    ///
    /// # Errors
    /// Describes the condition that does not hold.
    pub fn check_agreement(&self, names: &[String], voters: usize) -> Result<(), String> {
        let mut views = Vec::new();
        for name in names {
            views.push(
                self.servers
                    .get(name)
                    .ok_or_else(|| format!("{name} does not run"))?,
            );
        }
        let leaders: Vec<u64> = views
            .iter()
            .filter(|view| is_leader(view))
            .map(|view| view.node_id)
            .collect();
        let [leader] = leaders[..] else {
            return Err(format!("leaders are {leaders:?}"));
        };
        for (name, view) in names.iter().zip(&views) {
            if view.status.leader != Some(leader) {
                return Err(format!(
                    "{name} follows {:?}, not {leader}",
                    view.status.leader
                ));
            }
            if view.status.voters.len() != voters.min(VOTERS_MAX) || view.status.is_joint_consensus
            {
                return Err(format!("{name} knows voters {:?}", view.status.voters));
            }
            if view.servers.values().any(|is_leaving| *is_leaving) {
                return Err(format!("{name} knows servers {:?}", view.servers));
            }
            if (view.position, &view.audit_root) != (views[0].position, &views[0].audit_root) {
                return Err(format!(
                    "{name} is at {:?}, {} at {:?}",
                    view.position, names[0], views[0].position
                ));
            }
        }
        Ok(())
    }
}

fn view(
    consensus: &Consensus,
    life: u64,
    position: StatePosition,
    status: RaftStatus,
) -> ServerView {
    consensus.read(|state| ServerView {
        life,
        node_id: consensus.node_id(),
        status,
        position,
        snapshots_installed: consensus.snapshots_installed(),
        audit_size: state.audit_size(),
        audit_root: state.audit_root().to_vec(),
        released: state.audit_storage().released,
        checkpoint: state
            .latest_checkpoint()
            .map(|last| (last.size, last.root.clone())),
        bundle_sequence: state.bundle_sequence(),
        table_sizes: [
            state.entry_count(),
            state.join_token_count(),
            state.unexpired_serial_count(),
            state.remembered_result_count(),
        ],
        authorities: state.all_authorities().cloned().collect(),
        servers: state
            .servers()
            .map(|server| (server.node_id, server.leaving))
            .collect(),
        server_left_at_ms: state.server_left_at().unix_millis(),
        agents: state.agent_records().cloned().collect(),
        command_time_ms: state.last_command_time().unix_millis(),
    })
}
