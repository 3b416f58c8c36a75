//! Looks up the names that human-readable output shows for operators, API keys, agents and entries.
//!
//! Lookups are best effort and bounded in time, so an ID is shown as it is if the caller may not read its name or the
//! servers are slow. Names are chosen by users and identity providers. One that is not unique, or that could be
//! mistaken for an ID, is therefore shown next to the ID instead of replacing it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_client::consistency::Consistency;
use mintmark_client::notice::to_one_line;
use mintmark_governance::role::{OperatorRole, Permission};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::header::AGENTS_PER_QUERY_MAX;
use mintmark_proto::mintmark::cluster::v1::LocateAgentsRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{ListKeysRequest, ListNamesRequest, WhoAmIRequest};
use mintmark_proto::spire::entry::GetEntryRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use tonic::Request;
use tonic::transport::Channel;

use crate::agent_presence::{format_node_names, strip_trust_domain};
use crate::context::Context;
use crate::output::OutputFormat;
use crate::spiffe_id::spiffe_id_from_wire;

/// How long a command waits for names before it prints IDs instead.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Marks a parent that is an agent, to distinguish it from the node alias with the same name.
pub const AGENT_PREFIX: &str = "agent:";
/// The actor recorded for unauthenticated callers.
pub const RECORDED_ANONYMOUS_ACTOR: &str = "nobody";
/// The name shown for [`RECORDED_ANONYMOUS_ACTOR`].
pub const ANONYMOUS_ACTOR: &str = "anonymous";

/// An object whose name can be looked up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Operator(String),
    Key(String),
    Agent(String),
    Entry(String),
}

impl Subject {
    /// Recognizes a SPIFFE ID, the subject of an audit event, or the selector of a grant.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(id) = text.strip_prefix("key:id:").or(text.strip_prefix("key/")) {
            return Some(Self::Key(id.to_owned()));
        }
        if let Some(id) = text.strip_prefix("operator/") {
            return Some(Self::Operator(id.to_owned()));
        }
        let id = SpiffeId::parse(text.strip_prefix("spiffe:id:").unwrap_or(text)).ok()?;
        if let Some(operator) = id.operator() {
            return Some(Self::Operator(operator.to_string()));
        }
        let is_agent = id.path().starts_with("/spire/agent/");
        is_agent.then(|| Self::Agent(id.to_string()))
    }
}

/// Returns true if the text is an actor of the audit log that is not a SPIFFE ID.
pub fn is_builtin_actor(text: &str) -> bool {
    let words = [
        "local",
        "unspecified",
        RECORDED_ANONYMOUS_ACTOR,
        ANONYMOUS_ACTOR,
    ];
    words.contains(&text) || text.starts_with("server/")
}

/// The names that a command has looked up so far.
#[derive(Debug, Default)]
pub struct Names {
    by_subject: BTreeMap<Subject, String>,
    /// Number of subjects with each name.
    holders: BTreeMap<String, usize>,
    requested: BTreeSet<Subject>,
    channel: Option<Channel>,
    has_failed: bool,
}

impl Names {
    /// Looks up the subjects that were not requested before. Does nothing unless the output is for humans.
    pub async fn fetch(&mut self, subjects: impl IntoIterator<Item = Subject>, context: &Context) {
        let format = context.output.format();
        if self.has_failed || !matches!(format, OutputFormat::Table | OutputFormat::Wide) {
            return;
        }
        let mut new = Vec::from_iter(subjects);
        new.retain(|subject| self.requested.insert(subject.clone()));
        if !new.is_empty() {
            let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, self.look_up(new, context));
            let outcome = Box::pin(lookup).await;
            self.has_failed = !matches!(outcome, Ok(Some(())));
        }
    }

    async fn look_up(&mut self, subjects: Vec<Subject>, context: &Context) -> Option<()> {
        let channel = match self.channel.clone() {
            Some(channel) => channel,
            None => context.args.connect_server(&context.host).await.ok()?,
        };
        self.channel = Some(channel.clone());
        let (mut agents, mut entries) = (Vec::new(), Vec::new());
        let (mut has_operators, mut has_keys) = (false, false);
        for subject in subjects {
            match subject {
                Subject::Operator(_) => has_operators = true,
                Subject::Key(_) => has_keys = true,
                Subject::Agent(id) => agents.push(id),
                Subject::Entry(id) => entries.push(id),
            }
        }
        if has_operators || has_keys {
            self.look_up_users(&channel, has_operators, has_keys)
                .await?;
        }
        let mut cluster = ClusterClient::new(channel.clone());
        for page in agents.chunks(AGENTS_PER_QUERY_MAX) {
            let agent_ids = page.to_vec();
            let located = cluster.locate_agents(local(LocateAgentsRequest { agent_ids }));
            for sight in located.await.ok()?.into_inner().agents {
                let name = format_node_names(&sight);
                let namesakes = sight.namesakes.into_iter().map(|other| other.agent_id);
                if sight.names.len() == 1 {
                    namesakes.for_each(|id| self.insert(Subject::Agent(id), &name));
                }
                self.insert(Subject::Agent(sight.agent_id), &name);
            }
        }
        let mut client = EntryClient::new(channel);
        for id in entries {
            let request = local(GetEntryRequest {
                id: id.clone(),
                output_mask: None,
            });
            let entry = client.get_entry(request).await.ok();
            if let Some(name) = entry.and_then(|entry| entry.into_inner().spiffe_id) {
                self.insert(Subject::Entry(id), &spiffe_id_from_wire(&name));
            }
        }
        Some(())
    }

    /// Checks the caller's roles first, because a denied request would be recorded in the audit log.
    async fn look_up_users(
        &mut self,
        channel: &Channel,
        operators: bool,
        keys: bool,
    ) -> Option<()> {
        let mut client = SignInClient::new(channel.clone());
        let caller = client.who_am_i(local(WhoAmIRequest {})).await;
        let caller = caller.ok()?.into_inner();
        if !reads_cluster_wide(&caller.roles) {
            if let Some(own) = Subject::parse(&caller.caller) {
                self.insert(own, &caller.name);
            }
            return Some(());
        }
        if operators {
            let listed = client.list_names(local(ListNamesRequest {})).await;
            let names = BTreeMap::from_iter(listed.ok()?.into_inner().names);
            for (id, name) in names {
                self.insert(Subject::Operator(id), &name);
            }
        }
        if keys {
            let listed = client.list_keys(local(ListKeysRequest {})).await;
            for key in listed.ok()?.into_inner().keys {
                self.insert(Subject::Key(key.id), &key.label);
            }
        }
        Some(())
    }

    pub fn insert(&mut self, subject: Subject, name: &str) {
        if name.is_empty() || self.by_subject.contains_key(&subject) {
            return;
        }
        let name = to_one_line(name);
        // A key's sessions are named after it, and its own name never replaces an ID.
        if !matches!(subject, Subject::Key(_)) {
            *self.holders.entry(name.clone()).or_default() += 1;
        }
        self.by_subject.insert(subject, name);
    }

    /// Returns the subjects with this name.
    pub fn subjects_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Subject> {
        let named = self.by_subject.iter().filter(move |(_, one)| *one == name);
        named.map(|(subject, _)| subject)
    }

    /// Fetches the names of all operators that the caller may see, whatever the output format.
    pub async fn of_operators(channel: &Channel) -> Self {
        let mut names = Self::default();
        names.look_up_users(channel, true, false).await;
        names
    }

    /// Returns the name if it can stand for the ID. Selectors always keep their ID, because they grant access.
    fn unambiguous(&self, id: &str) -> Option<&str> {
        let subject = Subject::parse(id).filter(|one| !matches!(one, Subject::Key(_)))?;
        let name = self.by_subject.get(&subject)?;
        let is_misleading = is_builtin_actor(name)
            || name.contains([':', '(', '…'])
            || name.contains("  ")
            || name.trim() != name
            || matches!(subject, Subject::Operator(_)) && name.contains('/');
        let is_unique = self.holders.get(name) == Some(&1);
        (is_unique && !is_misleading && !id.starts_with("spiffe:id:")).then_some(name.as_str())
    }

    /// Formats an ID as its name, or as [`Self::long`] does if the name does not identify it.
    pub fn short(&self, id: &str) -> String {
        let name = self.unambiguous(id);
        name.map_or_else(|| self.long(id), str::to_owned)
    }

    /// Formats an ID as `ID (NAME)`.
    pub fn long(&self, id: &str) -> String {
        let subject = Subject::parse(id).unwrap_or_else(|| Subject::Entry(id.to_owned()));
        match self.by_subject.get(&subject) {
            Some(name) => format!("{id} ({name})"),
            None => id.to_owned(),
        }
    }

    /// Formats an entry's parent as `agent:NAME`, or as its path, since all parents are in the same trust domain.
    pub fn parent(&self, id: &str) -> String {
        match self.unambiguous(id) {
            Some(name) if !name.contains(',') => format!("{AGENT_PREFIX}{name}"),
            _ => format!("/{}", strip_trust_domain(id)),
        }
    }
}

/// A name may be slightly out of date, but reading it must not need a quorum.
fn local<T>(message: T) -> Request<T> {
    Consistency::Local.to_request(message)
}

/// Returns true if any of the roles that `WhoAmI` reports can read cluster-wide resources. A role that is unknown here,
/// such as that of the admin socket, is assumed to.
pub fn reads_cluster_wide(roles: &[String]) -> bool {
    roles.iter().any(|text| {
        let name = text.split(' ').next().unwrap_or_default();
        let role = name.parse::<OperatorRole>().ok();
        role.is_none_or(|role| role.allows(Permission::ReadClusterWide))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operator(digit: u8) -> String {
        let id = digit.to_string().repeat(32);
        format!("spiffe://a.test/mintmark/operator/{id}")
    }

    fn names(pairs: &[(&str, &str)]) -> Names {
        let mut names = Names::default();
        for (id, name) in pairs {
            names.insert(Subject::parse(id).unwrap(), name);
        }
        names
    }

    #[test]
    fn a_name_replaces_an_id_in_each_of_its_forms_except_selectors() {
        let (grace, agent) = (operator(1), "spiffe://a.test/spire/agent/join_token/x");
        let names = names(&[(&grace, "grace"), (agent, "node/a"), ("key/7", "ci")]);
        assert_eq!(names.short(&grace), "grace");
        assert_eq!(
            names.short(&format!("operator/{}", "1".repeat(32))),
            "grace"
        );
        assert_eq!(names.long(&grace), format!("{grace} (grace)"));
        let selector = format!("spiffe:id:{grace}");
        assert_eq!(names.short(&selector), format!("{selector} (grace)"));
        assert_eq!(names.short("key:id:7"), "key:id:7 (ci)");
        assert_eq!(names.short(agent), "node/a");
        assert_eq!(names.parent(agent), "agent:node/a");
        assert_eq!(names.parent("spiffe://a.test/node/a"), "/node/a");
        assert_eq!(names.short(&operator(2)), operator(2));
    }

    #[test]
    fn a_shared_or_misleading_name_does_not_hide_the_id() {
        let (first, second) = (operator(1), operator(2));
        let shared = names(&[(&first, "alex"), (&second, "alex")]);
        assert_eq!(shared.short(&first), format!("{first} (alex)"));
        for name in [
            "local",
            "local ",
            "server/1",
            "node/a",
            &second,
            "x  by local",
        ] {
            let shown = names(&[(&first, name)]).short(&first);
            assert_eq!(shown, format!("{first} ({name})"));
        }
        assert_eq!(names(&[(&first, "a\nb")]).short(&first), "a\\nb");
    }

    #[test]
    fn only_cluster_wide_roles_list_names() {
        assert!(!reads_cluster_wide(&[]));
        for role in ["admin", "security", "auditor", "everything, by an entry"] {
            assert!(reads_cluster_wide(&[role.to_owned()]), "{role}");
        }
        for role in ["tenant", "tenant /acme", "developer /lab"] {
            assert!(!reads_cluster_wide(&[role.to_owned()]), "{role}");
        }
    }
}
