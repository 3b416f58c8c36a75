//! Shows who can obtain an identity or a secret, and how.

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{OutputFormat, Record};
use mintmark_cli_common::record;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::explain_access_request::Target;

/// Number of paths that the default format shows.
const PATHS_SHOWN: usize = 10;

pub async fn run(target: Target, context: &Context) -> Result<(), Failure> {
    let (Target::SpiffeId(name) | Target::Secret(name)) = target.clone();
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let target = Some(target);
    let call = client.explain_access(wire::ExplainAccessRequest { target });
    let mut response = send_request(&format!("find the paths to {name}"), call).await?;
    response.paths.retain(|path| !path.steps.is_empty());
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "target": name;
            "privileges": response.privileges;
            "paths": Vec::from_iter(response.paths.iter().filter_map(describe_path));
            "incomplete": response.incomplete;
            "truncated": response.truncated;
        });
    }
    let limit = match context.output.format() {
        OutputFormat::Table => PATHS_SHOWN,
        _ => usize::MAX,
    };
    context
        .output
        .print_lines(&format_paths(&name, &response, limit))?;
    print_note("Operators whose role covers a path can extend it: mintmark grant list");
    Ok(())
}

/// Describes an access path. The first step is the path's origin.
fn describe_path(path: &wire::AccessPath) -> Option<Record> {
    let (origin, steps) = path.steps.split_first()?;
    let step = |step: &wire::AccessStep| {
        record! {
            "kind": step.kind;
            "entry_id": step.id;
            "spiffe_id": step.spiffe_id;
            "selectors": selectors(step);
        }
    };
    Some(record! {
        "origin": record! { "kind": origin.kind; "id": origin.id };
        "steps": Vec::from_iter(steps.iter().map(step));
    })
}

fn selectors(step: &wire::AccessStep) -> Vec<String> {
    let selectors = step.selectors.iter();
    selectors
        .map(|one| format!("{}:{}", one.kind, one.value))
        .collect()
}

fn format_paths(target: &str, response: &wire::ExplainAccessResponse, limit: usize) -> String {
    let mut lines = vec![match (response.paths.len(), response.truncated) {
        (count, true) => format!("more than {count} paths lead to {target}"),
        (0, _) => format!("no path leads to {target}"),
        (1, _) => format!("1 path leads to {target}"),
        (count, _) => format!("{count} paths lead to {target}"),
    }];
    if !response.privileges.is_empty() {
        let privileges = response.privileges.join(", ");
        lines.push(format!("its holder can access: {privileges}"));
    }
    for path in response.paths.iter().take(limit) {
        let mut steps = path.steps.iter();
        lines.push(String::new());
        lines.extend(steps.next().map(format_origin));
        lines.extend(steps.map(format_step));
    }
    let more = response.paths.len().saturating_sub(limit);
    if more > 0 {
        lines.extend([String::new(), format!("and {more} more with -o wide")]);
    }
    lines.join("\n")
}

fn format_origin(origin: &wire::AccessStep) -> String {
    let id = &origin.id;
    match origin.kind.as_str() {
        "join-token" => format!("the holder of the unused join token {id}"),
        "token-issuer" => format!("the holder of a token from {id}"),
        "api-key" => format!("the holder of the API key {id}"),
        "tpm" => format!("the machine with the enrolled TPM {id}"),
        "allow-list" => format!("anyone who can start a node with {id}"),
        "kubernetes-cluster" => format!("the admins of the Kubernetes cluster {id}"),
        "future-node" => "any node that attests with these selectors".to_owned(),
        "unclaimed" => format!("any future holder of {id}"),
        "hidden" => "an origin outside your scopes".to_owned(),
        kind => format!("{kind} {id}"),
    }
}

fn format_step(step: &wire::AccessStep) -> String {
    let mut line = format!("  → {}  by {}", step.spiffe_id, step.kind.replace('-', " "));
    if !step.id.is_empty() {
        let selectors = to_one_line(&selectors(step).join(", "));
        line.push_str(&format!(" {} ({selectors})", step.id));
    }
    line
}
