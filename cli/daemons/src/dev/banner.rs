//! The development cluster's startup banner, which shows what is running, where it is running, and what to do next.

use mintmark_client::dev_endpoints::Endpoints;
use mintmark_client::shell::quote;

/// The inputs to the banner.
#[derive(Debug)]
pub struct Banner<'a> {
    pub version: &'a str,
    pub endpoints: &'a Endpoints,
    pub directory: &'a str,
    /// Directory to add to `PATH`, if `mintmark` does not already resolve to this binary.
    pub dir_missing_from_path: Option<String>,
    pub is_directory_temporary: bool,
    /// Milliseconds from the start of the command to the first SVID.
    pub ready_after_ms: u128,
}

impl Banner<'_> {
    /// Renders the banner without colour.
    pub fn text(&self) -> String {
        let e = self.endpoints;
        let mut lines = vec![
            format!(
                "mintmark {}  development cluster, ready after {} ms",
                self.version, self.ready_after_ms
            ),
            "DEVELOPMENT ONLY: loopback, keys in files. Do not trust it outside this machine."
                .to_owned(),
            String::new(),
            format!("trust domain    {}", e.trust_domain),
            format!("your identity   {}", e.workload_spiffe_id),
            format!(
                "Workload API    {}  (SDS on the same socket)",
                e.workload_socket
            ),
        ];
        for server in &e.servers {
            lines.push(format!(
                "{:<15} {}  admin {}",
                server.name,
                server.api,
                server.admin_socket.display()
            ));
        }
        if let Some(server) = e.servers.first() {
            lines.push(format!("status page     http://{}/", server.http));
        }
        let state = if self.is_directory_temporary {
            "removed on exit"
        } else {
            "kept"
        };
        lines.push(format!("state           {}  ({state})", self.directory));
        lines.push(format!("logs            {}/log", self.directory));
        lines.push(String::new());
        lines.push("In another terminal:".to_owned());
        lines.push(format!(
            "  export MINTMARK_DIR={} SPIFFE_ENDPOINT_SOCKET={}",
            quote(self.directory),
            quote(&e.workload_socket)
        ));
        if let Some(directory) = &self.dir_missing_from_path {
            lines.push(format!("  export PATH={}:$PATH", quote(directory)));
        }
        lines.push(String::new());
        let steps = self.steps();
        for (index, (what, command)) in steps.iter().enumerate() {
            lines.push(format!("  {}. {what}", index.saturating_add(1)));
            lines.push(format!("       {command}"));
        }
        lines.push(String::new());
        lines.push("Press Ctrl-C to stop.".to_owned());
        lines.join("\n")
    }

    fn steps(&self) -> Vec<(&'static str, String)> {
        let e = self.endpoints;
        // Pick a user other than the current one. Otherwise, all of the current user's processes would receive the
        // identity.
        let other = match e.workload_spiffe_id.ends_with("/user/www-data") {
            true => "nobody",
            false => "www-data",
        };
        let mut steps = vec![
            (
                "Fetch and inspect an SVID",
                "mintmark x509 fetch".to_owned(),
            ),
            ("Watch it rotate", "mintmark x509 fetch --watch".to_owned()),
            (
                "Register another workload (here, all processes of another user)",
                format!(
                    "mintmark entry create --parent-id {} --spiffe-id spiffe://{}/web --selector unix:user:{other}",
                    e.node_alias, e.trust_domain
                ),
            ),
            (
                "Explain why a process does or does not get an identity",
                "mintmark explain --pid $$".to_owned(),
            ),
            (
                "Watch identities being issued in real time",
                "mintmark audit tail --follow".to_owned(),
            ),
            (
                "Verify the integrity of the audit log",
                "mintmark audit verify".to_owned(),
            ),
        ];
        if let Some(server) = e.servers.first().filter(|_| e.servers.len() > 1) {
            steps.push((
                "Kill a server; the others keep working",
                format!("kill -9 {}", server.pid),
            ));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use mintmark_client::dev_endpoints::ServerEndpoint;

    use super::*;

    fn endpoints(servers: usize) -> Endpoints {
        Endpoints {
            version: 1,
            trust_domain: "dev.localhost-1a2b3c".into(),
            workload_socket: "unix:///run/user/1000/mintmark/public/api.sock".into(),
            agent_admin_socket: "/run/user/1000/mintmark/admin/agent.sock".into(),
            bundle: "/run/user/1000/mintmark/bundle.pem".into(),
            workload_spiffe_id: "spiffe://dev.localhost-1a2b3c/user/ada".into(),
            node_alias: "spiffe://dev.localhost-1a2b3c/node/dev".into(),
            agent_pid: 7,
            servers: (1..=servers)
                .map(|n| ServerEndpoint {
                    name: format!("server-{n}"),
                    api: format!("127.0.0.1:{}", 8000 + n),
                    peer: format!("127.0.0.1:{}", 9000 + n),
                    admin_socket: format!("/run/user/1000/mintmark/admin/server-{n}.sock").into(),
                    http: format!("127.0.0.1:{}", 7000 + n),
                    pid: 100,
                })
                .collect(),
        }
    }

    #[test]
    fn the_screen_fits_and_says_that_it_is_for_development() {
        let endpoints = endpoints(3);
        let text = Banner {
            version: "0.1.0",
            endpoints: &endpoints,
            directory: "/run/user/1000/mintmark",
            dir_missing_from_path: None,
            is_directory_temporary: true,
            ready_after_ms: 812,
        }
        .text();
        assert!(text.lines().count() <= 40, "{text}");
        assert!(text.contains("DEVELOPMENT ONLY"));
        assert!(
            text.contains("SPIFFE_ENDPOINT_SOCKET=unix:///run/user/1000/mintmark/public/api.sock")
        );
        assert!(text.contains("kill -9 100"));
    }

    #[test]
    fn one_server_is_not_offered_for_killing_and_the_example_is_not_about_the_reader() {
        let mut endpoints = endpoints(1);
        endpoints.workload_spiffe_id = "spiffe://dev.localhost-1a2b3c/user/www-data".into();
        let banner = Banner {
            version: "0.1.0",
            endpoints: &endpoints,
            directory: "/d",
            dir_missing_from_path: None,
            is_directory_temporary: false,
            ready_after_ms: 1,
        };
        assert!(!banner.text().contains("kill -9"));
        assert!(banner.text().contains("--selector unix:user:nobody"));
    }
}
