//! The command that lets another machine join, or a colleague administer the cluster: everything it needs is in one line.
//!
//! Always: the line for a person asks for the token, which stands below it, so that other users of the new machine do not
//! see the token among the processes. Scripts get a line that contains it.
//!
//! Not here: making the token in it.

use mintmark_proto::mintmark::cluster::v1 as wire;

/// What every machine needs that joins a cluster, beside a token.
#[derive(Debug, Clone)]
pub struct Invitation {
    /// Name of the trust domain.
    pub trust_domain: String,
    /// API addresses of the servers that stay.
    pub servers: Vec<String>,
    /// API address of the server that was asked.
    server_address: String,
    /// Hash of the trust-domain key.
    pub pin: String,
}

/// What a machine runs to join.
#[derive(Debug, Clone)]
pub struct JoinCommand {
    /// With the token in it, for scripts.
    pub command: String,
    /// The same command as it asks for the token.
    pub command_asking_for_token: String,
    pub token: String,
}

impl JoinCommand {
    /// What a person pastes: the command, and the token that it asks for.
    pub fn text_to_paste(&self) -> String {
        format!("{}\n{}", self.command_asking_for_token, self.token)
    }
}

impl Invitation {
    /// As a server describes its cluster.
    pub fn from_status(status: &wire::Status) -> Self {
        let staying = status.members.iter().filter(|member| !member.leaving);
        let own = status
            .members
            .iter()
            .find(|member| member.node_id == status.node_id);
        Self {
            trust_domain: status.trust_domain.clone(),
            servers: staying.map(|member| member.api_address.clone()).collect(),
            server_address: own.map_or_else(String::new, |member| member.api_address.clone()),
            pin: hex::encode(&status.trust_domain_key_pin),
        }
    }

    /// API address of the server that was asked.
    pub fn local_server_address(&self) -> &str {
        &self.server_address
    }

    /// The lines for a further server.
    pub fn for_server(&self, token: &str) -> JoinCommand {
        let line = format!(
            "mintmark init --join {} --trust-domain {}",
            self.server_address, self.trust_domain
        );
        self.join_lines(&line, token)
    }

    /// The lines for an agent.
    pub fn for_agent(&self, token: &str) -> JoinCommand {
        let line = format!(
            "mintmark agent init --server {} --trust-domain {}",
            self.servers.join(","),
            self.trust_domain
        );
        self.join_lines(&line, token)
    }

    fn join_lines(&self, line: &str, token: &str) -> JoinCommand {
        let pin = &self.pin;
        JoinCommand {
            command: format!("{line} --token {token} --pin {pin}"),
            command_asking_for_token: format!("{line} --pin {pin} --token-file -"),
            token: token.to_owned(),
        }
    }

    /// The line for somebody who administers the cluster from elsewhere.
    pub fn for_operator(&self, name: &str) -> String {
        let known = format!("--trust-domain {} --pin {}", self.trust_domain, self.pin);
        let servers = self.servers.join(",");
        format!("mintmark context add {name} --use --server {servers} ") + &known
    }
}
