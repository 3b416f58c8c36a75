//! The console's connection to the cluster.
//!
//! The connection is authenticated as the operator, as for any other command, so the servers control what data the
//! console can show.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::names::reads_cluster_wide;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::shell::quote;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::Status;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{ListNamesRequest, WhoAmIRequest, WhoAmIResponse};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::cluster::fetch_status;
use super::findings::FindingsCache;

/// Maximum channel age, after which the console reconnects to pick up the operator's renewed SVID.
const CHANNEL_AGE_MAX: Duration = Duration::from_secs(60);

/// Display names by operator ID.
pub type OperatorNames = BTreeMap<String, String>;

/// Precedes the operator ID in the subject of audit events such as sign-ins.
pub const OPERATOR_SUBJECT: &str = "operator/";

/// Looks up an operator's name by SPIFFE ID or audit event subject.
pub fn operator_name<'a>(id: &str, names: &'a OperatorNames) -> Option<&'a String> {
    match id.strip_prefix(OPERATOR_SUBJECT) {
        Some(operator) => names.get(operator),
        None => names.get(&SpiffeId::parse(id).ok()?.operator()?.to_string()),
    }
}

/// A cached connection to the cluster.
pub struct OperatorConnection {
    pub context: Context,
    pub consistency: Consistency,
    pub(crate) findings: FindingsCache,
    /// Updated at the start of each page request.
    is_scoped: AtomicBool,
    last: Mutex<Option<(Instant, Channel)>>,
}

impl OperatorConnection {
    pub fn new(context: Context, consistency: Consistency) -> Self {
        Self {
            context,
            consistency,
            findings: FindingsCache::default(),
            is_scoped: AtomicBool::new(false),
            last: Mutex::new(None),
        }
    }

    /// Returns a channel to a server, which later requests reuse.
    pub async fn open(&self) -> Result<Channel, Failure> {
        let mut last = self.last.lock().await;
        if let Some((made, channel)) = &*last
            && made.elapsed() < CHANNEL_AGE_MAX
        {
            return Ok(channel.clone());
        }
        let context = &self.context;
        let channel = context.args.connect_server(&context.host).await?;
        *last = Some((Instant::now(), channel.clone()));
        Ok(channel)
    }

    /// Drops a failed channel so that the next request reconnects.
    pub async fn reset_channel(&self) {
        *self.last.lock().await = None;
    }

    /// Returns true if the operator cannot read cluster-wide resources. Pages then skip those queries, because each
    /// denial is an audit event.
    pub(crate) fn is_scoped(&self) -> bool {
        self.is_scoped.load(Ordering::Relaxed)
    }

    /// Fetches the operators' names. The result is empty if the operator may not read them.
    pub(crate) async fn operator_names(&self, channel: &Channel) -> OperatorNames {
        if self.is_scoped() {
            return OperatorNames::new();
        }
        let mut client = SignInClient::new(channel.clone());
        let listed = client.list_names(ListNamesRequest {}).await;
        listed
            .into_iter()
            .flat_map(|listed| listed.into_inner().names)
            .collect()
    }

    pub fn now(&self) -> Timestamp {
        self.context.now()
    }

    /// Formats the CLI command that is equivalent to a page.
    pub fn command(&self, arguments: &[&str]) -> String {
        let context = self.context.args.context.as_deref();
        let context = context.filter(|name| !name.is_empty());
        let flags = context.map(|name| ["--context", name]);
        let arguments = arguments.iter().copied();
        let arguments = arguments.chain(flags.into_iter().flatten()).map(quote);
        let arguments: Vec<_> = std::iter::once("mintmark".into())
            .chain(arguments)
            .collect();
        arguments.join(" ")
    }

    /// Formats the `list` command of a resource, with those flags that have a value.
    pub fn list_command(&self, resource: &str, flags: &[[&str; 2]]) -> String {
        let given = flags.iter().filter(|[_, value]| !value.is_empty());
        let mut arguments = vec![resource, "list"];
        arguments.extend(given.flatten().copied());
        self.command(&arguments)
    }
}

/// The current operator and the cluster they are viewing.
#[derive(Debug, Default)]
pub struct Operator {
    who: WhoAmIResponse,
    /// Present only if the operator may see servers.
    pub status: Option<Status>,
}

impl Operator {
    pub async fn look_up(
        connection: &OperatorConnection,
        channel: &Channel,
    ) -> Result<Self, Failure> {
        let mut sign_in = SignInClient::new(channel.clone());
        let who = send_request("identify the caller", sign_in.who_am_i(WhoAmIRequest {})).await?;
        let mut operator = Self { who, status: None };
        connection
            .is_scoped
            .store(operator.is_scoped(), Ordering::Relaxed);
        if !operator.is_scoped() {
            operator.status = fetch_status(channel).await.ok();
        }
        Ok(operator)
    }

    /// Returns true if the operator has roles, and none can read cluster-wide resources.
    pub fn is_scoped(&self) -> bool {
        !self.who.roles.is_empty() && !reads_cluster_wide(&self.who.roles)
    }

    /// Returns the trust domain name, or an empty string if it is unknown.
    pub fn trust_domain(&self) -> String {
        if let Some(status) = &self.status {
            return status.trust_domain.clone();
        }
        let caller = SpiffeId::parse(&self.who.caller).ok();
        caller.map_or_else(String::new, |id| id.trust_domain().to_string())
    }

    /// Describes the operator and their roles. Empty if no server has responded.
    pub fn describe(&self) -> String {
        if self.who.caller.is_empty() {
            return String::new();
        }
        let who = match (self.who.name.as_str(), self.who.caller.as_str()) {
            // The local administrator's only role is implicit.
            ("", "local") => {
                return "Signed in as the local administrator (admin socket)".to_owned();
            }
            ("", caller) => caller,
            (name, _) => name,
        };
        match self.who.roles.as_slice() {
            [] => format!("Signed in as {who} (no role)"),
            roles => format!("Signed in as {who} ({})", roles.join(", ")),
        }
    }

    /// Describes unreachable servers, if the operator may see them.
    pub fn server_problems(&self) -> Option<String> {
        let members = &self.status.as_ref()?.members;
        let silent = members.iter().filter(|member| member.silent);
        let silent: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
        match silent.as_slice() {
            [] => None,
            [one] => Some(format!("{one} is unreachable.")),
            several => Some(format!("Unreachable servers: {}.", several.join(", "))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operator(caller: &str, name: &str, roles: &[&str]) -> Operator {
        let roles = roles.iter().map(|role| (*role).to_owned());
        Operator {
            who: WhoAmIResponse {
                caller: caller.to_owned(),
                name: name.to_owned(),
                roles: roles.collect(),
                ..WhoAmIResponse::default()
            },
            ..Operator::default()
        }
    }

    #[test]
    fn one_cluster_wide_or_unknown_role_lifts_the_scope() {
        let is_scoped = |roles: &[&str]| operator("", "", roles).is_scoped();
        assert!(is_scoped(&["tenant /shop", "developer"]));
        assert!(!is_scoped(&["tenant /shop", "auditor"]));
        assert!(!is_scoped(&["everything, by the private socket"]));
    }

    #[test]
    fn the_header_names_the_operator_and_their_roles() {
        let tenant = operator("spiffe://example.org/x", "ada", &["tenant /shop"]);
        assert_eq!(tenant.describe(), "Signed in as ada (tenant /shop)");
        assert_eq!(tenant.trust_domain(), "example.org");
        let nobody = operator("spiffe://example.org/x", "", &[]);
        assert_eq!(
            nobody.describe(),
            "Signed in as spiffe://example.org/x (no role)"
        );
    }
}
