//! The path prefixes of SVIDs that can be used for node attestation with `x509pop` in `spiffe` mode.
//!
//! The prefix is set in each server's configuration, but `apply()` can use only replicated state. Each server therefore
//! records its prefix in the state if it differs from the default. The default prefix always applies.
//! A server records its allow-lists for cloud and Kubernetes nodes in the same way.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{CommandResult, RecordSvidPrefix};
use mintmark_proto::mintmark::state::v1::SvidPrefix;

use crate::State;
use crate::audit::changes::{Fields, diff};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::event::Event;
use crate::core::refusals::{CommandRefusal, Decision};

/// The default of `attestation.x509pop.svid_prefix`, including the slash before the agent's name.
pub const DEFAULT_SVID_PREFIX: &str = "/spire-exchange/";

/// The recorded prefixes and allow-lists by server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SvidPrefixes(BTreeMap<u64, SvidPrefix>);

impl SvidPrefixes {
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        let recorded: BTreeSet<&str> = self.0.values().map(|one| &*one.prefix).collect();
        let others = recorded.into_iter().filter(|one| !one.is_empty());
        std::iter::once(DEFAULT_SVID_PREFIX).chain(others.filter(|one| *one != DEFAULT_SVID_PREFIX))
    }

    pub(crate) fn encode(&self) -> Vec<SvidPrefix> {
        self.0.values().cloned().collect()
    }

    pub(crate) fn decode(wire: &[SvidPrefix]) -> Self {
        let pairs = wire.iter().map(|one| (one.node_id, one.clone()));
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
        let old = self.recorded_attestation(node_id);
        let record = SvidPrefix {
            node_id,
            prefix: prefix.clone(),
            allow_list: body.allow_list.clone(),
        };
        let is_default = |one: &SvidPrefix| one.prefix.is_empty() && one.allow_list.is_empty();
        let prefixes = &mut self.svid_prefixes.0;
        prefixes.insert(node_id, record);
        prefixes.retain(|id, one| members.contains(id) && !is_default(one));
        let server = format!("server/{node_id}");
        if old.prefix != *prefix || old.allow_list == body.allow_list {
            let mut leaf = leaf_with_subject(context, "server.svid-prefix", server.clone());
            leaf.reason.clone_from(prefix);
            self.append_leaf(context, leaf);
        }
        if old.allow_list != body.allow_list {
            let action = "server.allow-list";
            let fields =
                |one: &RecordSvidPrefix| Some(Fields::default().list("selectors", &one.allow_list));
            let leaf = Leaf {
                change: Some(diff(action, &server, fields(&old), fields(body))),
                ..leaf_with_subject(context, action, server)
            };
            self.append_leaf(context, leaf);
        }
        self.void_requests_with_new_nodes(context, None);
        context.emit(Event::PrivilegesChanged);
        Ok(CommandResult::default())
    }

    /// Returns the SVID prefix and the allow-list that this server has recorded.
    #[must_use]
    pub fn recorded_attestation(&self, node_id: u64) -> RecordSvidPrefix {
        let record = self
            .svid_prefixes
            .0
            .get(&node_id)
            .cloned()
            .unwrap_or_default();
        RecordSvidPrefix {
            prefix: record.prefix,
            allow_list: record.allow_list,
        }
    }

    /// Returns the union of the members' allow-lists, because a node can attest to any server.
    pub(super) fn allow_list(&self) -> BTreeSet<&str> {
        let mut items = BTreeSet::new();
        for record in self.svid_prefixes.0.values() {
            if self.server(record.node_id).is_some() {
                items.extend(record.allow_list.iter().map(String::as_str));
            }
        }
        items
    }
}
