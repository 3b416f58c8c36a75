//! Queries a server and the local agent to determine which identities a process receives. Used by `mintmark explain`
//! and the console.

mod explanation;
mod unavailable_nodes;

use mintmark_client::BoxFuture;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::context::ClientContext;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::selector::Selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::agentadmin::v1 as agent;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use mintmark_proto::mintmark::agentadmin::v1::explain_request::Target;
use mintmark_proto::mintmark::cluster::v1 as cluster;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::spire::entry::ListEntriesRequest;
use mintmark_proto::spire::entry::entry_client::EntryClient;

pub use self::explanation::{Explanation, RegisteredEntry};
use self::unavailable_nodes::locate_nodes;
use crate::local_selectors::{join_reasons, no_local_match_reason};
use crate::spiffe_id::{closest_id, spiffe_id_from_wire};

/// The subject of an explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExplainSubject {
    /// A process on the agent's node.
    Process(i32),
    /// Any process run by the given user on the agent's node.
    User(u32),
    /// The workloads that receive this SPIFFE ID.
    Identity(SpiffeId),
    /// A process with these selectors, on any node.
    Selectors(Vec<Selector>),
    /// A container in a pod on the agent's node.
    Pod(agent::PodContainer),
}

/// Queries a server and, where applicable, the local agent.
pub fn explain<'a>(
    subject: &'a ExplainSubject,
    context: &'a ClientContext,
) -> BoxFuture<'a, Result<Explanation, Failure>> {
    Box::pin(async move {
        let target = match subject {
            ExplainSubject::Process(pid) => Target::Pid(*pid),
            ExplainSubject::User(uid) => Target::Uid(*uid),
            ExplainSubject::Identity(id) => Target::SpiffeId(id.to_string()),
            ExplainSubject::Pod(pod) => Target::Pod(pod.clone()),
            ExplainSubject::Selectors(selectors) => {
                return explain_selectors(selectors, context).await;
            }
        };
        let mut explanation = Explanation::default();
        let local = match (subject, ask_agent(target, context).await) {
            // Only the agent can inspect a pod.
            (ExplainSubject::Pod(_), Err(failure)) => return Err(failure),
            (_, local) => local,
        };
        let selectors = match &local {
            Ok(local) => {
                explanation.merge_agent_response(local, context.now());
                local.selectors.clone()
            }
            Err(_) => Vec::new(),
        };
        let spiffe_id = match subject {
            ExplainSubject::Identity(id) => id.to_string(),
            _ => String::new(),
        };
        let asked = cluster::ExplainEntriesRequest {
            spiffe_id,
            selectors,
        };
        let central = ask_server(asked, context).await;
        if let Ok(central) = &central {
            // Other nodes are irrelevant if this one serves the identity.
            let located = if explanation.matches.is_empty() {
                Box::pin(locate_nodes(&central.matches, context)).await
            } else {
                None
            };
            explanation.merge_server_response(central, &located.unwrap_or_default());
        }
        if let (ExplainSubject::Process(pid), Err(failure)) = (subject, &local)
            && failure.exit() == Exit::NotFound
        {
            let what = format!("the agent cannot inspect process {pid}");
            return Err(
                Failure::new(code::CANNOT_INSPECT_PROCESS, what).with_reason(failure.reason())
            );
        }
        // Only one of the two sources is required, since operators usually have access to a server and workload owners to
        // an agent.
        if let (Err(agent), Err(_)) = (local, central) {
            return Err(agent);
        }
        explanation.verdict = explanation.verdict() + explanation.caveat();
        if let ExplainSubject::Identity(id) = subject {
            Box::pin(explanation.add_no_match_reasons(id, context)).await;
        }
        Ok(explanation)
    })
}

/// Maximum number of identities to scan when looking for a similar ID.
const IDENTITIES_MAX: i32 = 500;

/// Finds the most similar registered SPIFFE ID.
async fn find_near_identity(id: &SpiffeId, context: &ClientContext) -> Option<String> {
    let channel = context.args.connect_server(&context.host).await.ok()?;
    let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = ListEntriesRequest {
        page_size: IDENTITIES_MAX,
        ..ListEntriesRequest::default()
    };
    let entries = client.list_entries(asked).await.ok()?.into_inner().entries;
    let ids = entries.iter().filter_map(|entry| entry.spiffe_id.as_ref());
    let ids: Vec<String> = ids.map(spiffe_id_from_wire).collect();
    closest_id(&id.to_string(), &ids).map(str::to_owned)
}

/// Explains which entries would match a process with exactly these selectors, without querying the local agent.
async fn explain_selectors(
    selectors: &[Selector],
    context: &ClientContext,
) -> Result<Explanation, Failure> {
    let asked = cluster::ExplainEntriesRequest {
        spiffe_id: String::new(),
        selectors: selectors.iter().map(Into::into).collect(),
    };
    let found = ask_server(asked, context).await?;
    let located = Box::pin(locate_nodes(&found.matches, context))
        .await
        .unwrap_or_default();
    Ok(Explanation::for_any_machine(selectors, &found, &located))
}

async fn ask_agent(
    target: Target,
    context: &ClientContext,
) -> Result<agent::ExplainResponse, Failure> {
    let channel = context.args.connect_agent(&context.host).await?;
    let asked = agent::ExplainRequest {
        target: Some(target),
    };
    send_request(
        "query the agent",
        AgentAdminClient::new(channel).explain(asked),
    )
    .await
}

async fn ask_server(
    asked: cluster::ExplainEntriesRequest,
    context: &ClientContext,
) -> Result<cluster::ExplainEntriesResponse, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    send_request(
        "query the server",
        ClusterClient::new(channel).explain_entries(asked),
    )
    .await
}

impl Explanation {
    /// Adds likely mistakes to the verdict: a similar registered ID, or selectors that no local process can match.
    async fn add_no_match_reasons(&mut self, id: &SpiffeId, context: &ClientContext) {
        let given = self.matches.iter().find(|found| found.withheld.is_none());
        let selectors = given.map_or(&[][..], |found| &found.selectors);
        let reasons = selectors
            .iter()
            .filter_map(|selector| no_local_match_reason(selector, &*context.host.disk));
        if let Some(reasons) = join_reasons(reasons) {
            self.verdict.push_str(&format!(", but {reasons}"));
        }
        let is_unknown = self.matches.is_empty() && self.registered.is_empty();
        if is_unknown
            && self.server_asked
            && let Some(near) = find_near_identity(id, context).await
        {
            self.verdict = format!("no entry found for {id}: did you mean {near}?");
        }
    }
}
