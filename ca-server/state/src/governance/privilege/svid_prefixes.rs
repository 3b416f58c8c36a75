//! The path prefixes of SVIDs that can be used for node attestation with `x509pop` in `spiffe` mode.
//!
//! The prefix is set in each server's configuration, but `apply()` can use only replicated state. Each server therefore
//! records its prefix in the state if it differs from the default. The default prefix always applies.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordSvidPrefix};
use mintmark_proto::mintmark::state::v1::SvidPrefix;

use crate::State;
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::refusals::{CommandRefusal, Decision};

/// The default of `attestation.x509pop.svid_prefix`, including the slash before the agent's name.
pub const DEFAULT_SVID_PREFIX: &str = "/spire-exchange/";

/// The recorded prefixes by server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SvidPrefixes(BTreeMap<u64, String>);

impl SvidPrefixes {
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        let recorded: BTreeSet<&str> = self.0.values().map(String::as_str).collect();
        let others = recorded.into_iter();
        std::iter::once(DEFAULT_SVID_PREFIX).chain(others.filter(|one| *one != DEFAULT_SVID_PREFIX))
    }

    pub(crate) fn encode(&self) -> Vec<SvidPrefix> {
        let to_wire = |(node_id, prefix): (&u64, &String)| SvidPrefix {
            node_id: *node_id,
            prefix: prefix.clone(),
        };
        self.0.iter().map(to_wire).collect()
    }

    pub(crate) fn decode(wire: &[SvidPrefix]) -> Self {
        let pairs = wire.iter().map(|one| (one.node_id, one.prefix.clone()));
        Self(pairs.collect())
    }
}

impl State {
    pub(crate) fn record_svid_prefix(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RecordSvidPrefix,
    ) -> Decision<CommandResult> {
        let (node_id, prefix) = (context.actor.node_id, &body.prefix);
        let example = SpiffeId::from_path(self.require_trust_domain()?, &format!("{prefix}node"));
        if !prefix.is_empty() && (!prefix.ends_with('/') || example.is_err()) {
            return Err(CommandRefusal::invalid(
                "the prefix must be a path that ends with a slash",
            ));
        }
        let members: BTreeSet<u64> = self.servers().map(|server| server.node_id).collect();
        let prefixes = &mut self.svid_prefixes.0;
        prefixes.insert(node_id, prefix.clone());
        prefixes.retain(|id, prefix| members.contains(id) && !prefix.is_empty());
        let mut leaf =
            leaf_with_subject(context, "server.svid-prefix", format!("server/{node_id}"));
        leaf.reason.clone_from(prefix);
        self.append_leaf(context, leaf);
        context.emit(Event::PrivilegesChanged);
        Ok(CommandResult::default())
    }

    /// Returns the SVID prefix that this server has recorded, or an empty string.
    #[must_use]
    pub fn recorded_svid_prefix(&self, node_id: u64) -> &str {
        self.svid_prefixes
            .0
            .get(&node_id)
            .map_or("", String::as_str)
    }
}
