//! The console's connection to the cluster.
//!
//! It authenticates as the operator, like any other command, so the servers decide what the console shows.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::shell::quote;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{GetStatusRequest, Status};
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{WhoAmIRequest, WhoAmIResponse};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Age at which to reconnect, in order to pick up the operator's renewed SVID.
const CHANNEL_AGE_MAX: Duration = Duration::from_secs(60);

/// A cached connection to the cluster.
pub struct OperatorConnection {
    pub context: Context,
    pub consistency: Consistency,
    last: Mutex<Option<(Instant, Channel)>>,
}

impl OperatorConnection {
    pub fn new(context: Context, consistency: Consistency) -> Self {
        Self {
            context,
            consistency,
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
}

/// The current operator and the cluster they are viewing.
#[derive(Debug, Default)]
pub struct Operator {
    who: WhoAmIResponse,
    /// Present only if the operator may see servers.
    status: Option<Status>,
}

impl Operator {
    pub async fn look_up(channel: &Channel) -> Result<Self, Failure> {
        let mut sign_in = SignInClient::new(channel.clone());
        let mut cluster =
            ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let (who, status) = tokio::join!(
            send_request("identify the caller", sign_in.who_am_i(WhoAmIRequest {})),
            cluster.get_status(GetStatusRequest {}),
        );
        Ok(Self {
            who: who?,
            status: status.ok().map(tonic::Response::into_inner),
        })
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
            ("", "local") => "the local administrator",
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
            several => Some(format!("{} are unreachable.", several.join(", "))),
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
            status: None,
        }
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
