//! Builds the one-line commands for joining a machine to the cluster and for setting up a remote operator.
//!
//! The interactive command prompts for the token, which is printed on the next line, so that other users of the new
//! machine cannot see it in the process list. Scripts get a command with the token inline.

use mintmark_proto::mintmark::cluster::v1 as wire;

/// The information that a machine needs to join a cluster, excluding the token.
#[derive(Debug, Clone)]
pub struct Invitation {
    pub trust_domain: String,
    /// API addresses of the servers, excluding any that are leaving the cluster.
    pub servers: Vec<String>,
    /// API address of the queried server.
    server_address: String,
    /// Hash of the trust domain key.
    pub pin: String,
}

/// The command that a machine runs to join.
#[derive(Debug, Clone)]
pub struct JoinCommand {
    /// The command with the token inline, for scripts.
    pub command: String,
    /// The interactive variant of the command, which prompts for the token.
    pub command_asking_for_token: String,
    pub token: String,
}

impl JoinCommand {
    /// Returns the text for interactive use: the command, followed by the token it prompts for.
    pub fn text_to_paste(&self) -> String {
        format!("{}\n{}", self.command_asking_for_token, self.token)
    }
}

impl Invitation {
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

    /// Returns the API address of the queried server.
    pub fn local_server_address(&self) -> &str {
        &self.server_address
    }

    /// Builds the join command for an additional server.
    pub fn for_server(&self, token: &str) -> JoinCommand {
        let line = format!(
            "mintmark init --join {} --trust-domain {}",
            self.server_address, self.trust_domain
        );
        self.join_lines(&line, token)
    }

    /// Builds the join command for an agent.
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

    /// Builds the command that adds a context for a remote operator.
    pub fn for_operator(&self, name: &str) -> String {
        let known = format!("--trust-domain {} --pin {}", self.trust_domain, self.pin);
        let servers = self.servers.join(",");
        // The recipient may have a CLI older than 0.4, which lacks the spelling `create`.
        format!("mintmark context add {name} --use --server {servers} ") + &known
    }
}
