//! Shows who can obtain an identity or a secret, and by which path.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::OutputFormat;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::explain_access_request::Target;
use serde::Serialize;

/// Number of paths that the default format shows.
const PATHS_SHOWN: usize = 10;

#[derive(Debug, Serialize)]
struct AccessReport {
    /// The SPIFFE ID, or the name of the secret.
    target: String,
    privileges: Vec<String>,
    paths: Vec<AccessPath>,
    /// Whether some paths start outside the caller's scopes.
    incomplete: bool,
    /// Whether the server has more paths than it returned.
    truncated: bool,
}

#[derive(Debug, Serialize)]
struct AccessPath {
    origin: PathOrigin,
    steps: Vec<PathStep>,
}

#[derive(Debug, Serialize)]
struct PathOrigin {
    kind: String,
    id: String,
}

#[derive(Debug, Serialize)]
struct PathStep {
    kind: String,
    entry_id: String,
    spiffe_id: String,
    selectors: Vec<String>,
}

pub async fn run(target: Target, context: &Context) -> Result<(), Failure> {
    let (Target::SpiffeId(name) | Target::Secret(name)) = target.clone();
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let target = Some(target);
    let call = client.explain_access(wire::ExplainAccessRequest { target });
    let response = send_request(&format!("find the paths to {name}"), call).await?;
    let paths = response.paths.into_iter();
    let report = AccessReport {
        target: name,
        privileges: response.privileges,
        paths: paths.filter_map(AccessPath::from_wire).collect(),
        incomplete: response.incomplete,
        truncated: response.truncated,
    };
    if context.output.is_machine_readable() {
        return context.output.print_structured(&report);
    }
    let limit = match context.output.format() {
        OutputFormat::Table => PATHS_SHOWN,
        _ => usize::MAX,
    };
    let text = report.text(limit);
    context.output.print_lines(&text)?;
    print_note("Operators whose role covers a path can add to it: mintmark grant list");
    Ok(())
}

impl AccessReport {
    fn text(&self, limit: usize) -> String {
        let target = &self.target;
        let mut lines = vec![match (self.paths.len(), self.truncated) {
            (count, true) => format!("more than {count} paths lead to {target}"),
            (0, _) => format!("no path leads to {target}"),
            (1, _) => format!("1 path leads to {target}"),
            (count, _) => format!("{count} paths lead to {target}"),
        }];
        if !self.privileges.is_empty() {
            lines.push(format!(
                "its holder reaches: {}",
                self.privileges.join(", ")
            ));
        }
        for path in self.paths.iter().take(limit) {
            lines.extend([String::new(), path.origin.text()]);
            lines.extend(path.steps.iter().map(PathStep::text));
        }
        let more = self.paths.len().saturating_sub(limit);
        if more > 0 {
            lines.extend([String::new(), format!("and {more} more with -o wide")]);
        }
        lines.join("\n")
    }
}

impl AccessPath {
    fn from_wire(path: wire::AccessPath) -> Option<Self> {
        let mut steps = path.steps.into_iter();
        let wire::AccessStep { kind, id, .. } = steps.next()?;
        let step = |step: wire::AccessStep| {
            let selectors = step.selectors.iter();
            PathStep {
                selectors: selectors
                    .map(|one| format!("{}:{}", one.kind, one.value))
                    .collect(),
                kind: step.kind,
                entry_id: step.id,
                spiffe_id: step.spiffe_id,
            }
        };
        Some(Self {
            origin: PathOrigin { kind, id },
            steps: steps.map(step).collect(),
        })
    }
}

impl PathOrigin {
    fn text(&self) -> String {
        let id = &self.id;
        match self.kind.as_str() {
            "join-token" => format!("the holder of the unused join token {id}"),
            "token-issuer" => format!("the holder of a token from {id}"),
            "api-key" => format!("the holder of the API key {id}"),
            "unclaimed" => format!("any future holder of {id}"),
            "hidden" => "an origin outside your scopes".to_owned(),
            kind => format!("{kind} {id}"),
        }
    }
}

impl PathStep {
    fn text(&self) -> String {
        let mut line = format!("  → {}  by {}", self.spiffe_id, self.kind.replace('-', " "));
        if !self.entry_id.is_empty() {
            let selectors = to_one_line(&self.selectors.join(", "));
            line.push_str(&format!(" {} ({selectors})", self.entry_id));
        }
        line
    }
}
