//! `mintmark key`: manages API keys for automation.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::short_ids::is_long;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use tonic::transport::Channel;

/// Subcommands of `mintmark key`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create an API key. It is shown only once.
    #[command(after_help = "\
A new key has no permissions: grant a role to the selector `key:id:ID`. Workloads served by an agent need no key, because
they authenticate with their SVID.

Examples:
  mintmark key create deployments --ttl 30d --write deploy.key
  mintmark login --api-key-file deploy.key         on the machine that uses the key")]
    Create {
        /// Short description of the key's purpose.
        #[arg(value_name = "LABEL")]
        label: String,
        #[command(flatten)]
        secret_args: SecretArgs,
    },
    /// List API keys.
    #[command(after_help = "Example:\n  mintmark key list")]
    List,
    /// Rotate the secret of an API key. The old secret remains valid for the overlap period.
    #[command(after_help = "\
Examples:
  mintmark key rotate 4f… --ttl 30d --write deploy.key
  mintmark key rotate 4f… --ttl 30d --overlap 0")]
    Rotate {
        /// Key ID or label, from `mintmark key list`.
        #[arg(value_name = "ID")]
        id: String,
        /// How long the old secret remains valid, capped at its expiry. Use 0 to invalidate it immediately.
        #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = overlap)]
        overlap: u64,
        #[command(flatten)]
        secret_args: SecretArgs,
    },
    /// Revoke an API key and end all sessions started with it.
    #[command(after_help = "Example:\n  mintmark key delete 4f…")]
    #[command(name = "delete", alias = "revoke")]
    Revoke {
        /// Key ID or label, from `mintmark key list`.
        #[arg(value_name = "ID")]
        id: String,
    },
    /// Show an API key, without its secret.
    #[command(after_help = "Example:\n  mintmark key show deployments")]
    Show {
        /// Key ID or label, from `mintmark key list`.
        #[arg(value_name = "ID")]
        id: String,
    },
}

/// Flags for generating the secret of an API key.
#[derive(Debug, Args)]
pub struct SecretArgs {
    /// Key TTL, at most 90d.
    #[arg(long, value_name = "DURATION")]
    ttl: Seconds,
    /// Write the key to this file, readable only by you, instead of printing it.
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
}

fn overlap(text: &str) -> Result<u64, String> {
    match text {
        "0" => Ok(0),
        text => text.parse::<Seconds>().map(|seconds| seconds.0.into()),
    }
}

fn describe(key: wire::Key) -> Record {
    let until = Vec::from_iter(key.until_ms.into_iter().map(format_unix_millis));
    record! {
        "id": key.id => column("ID");
        "label": key.label => column("LABEL"), lookup_name;
        "until": until => column("UNTIL"), text(until.join(", "));
        "last_used": format_optional_unix_millis(key.last_used_at_ms) => optional, column("LAST USED"), or("never");
    }
}

pub async fn run(command: KeyCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = SignInClient::new(channel);
    match command {
        KeyCommand::Create { label, secret_args } => {
            let life_seconds = secret_args.ttl.0.into();
            let asked = wire::CreateKeyRequest {
                label,
                life_seconds,
            };
            let call = async |asked| client.create_key(asked).await;
            let made = send_with_approval(context, "create a key", asked, call).await?;
            output_key(made, secret_args.write, context)
        }
        KeyCommand::List => context
            .output
            .print_records(list(&mut client).await?, "keys"),
        KeyCommand::Show { id } => {
            resource::show(list(&mut client).await?, &id, "key", context).await
        }
        KeyCommand::Rotate {
            id,
            overlap,
            secret_args,
        } => {
            let id = resolve(&mut client, id).await?;
            let asked = wire::RotateKeyRequest {
                id: id.clone(),
                life_seconds: secret_args.ttl.0.into(),
                overlap_seconds: overlap,
            };
            let call = async |asked| client.rotate_key(asked).await;
            let made = send_with_approval(context, "rotate the key", asked, call).await;
            let made = made.map_err(|failure| suggest_list(failure, &id))?;
            output_key(made, secret_args.write, context)
        }
        KeyCommand::Revoke { id } => {
            let id = resolve(&mut client, id).await?;
            let asked = client.revoke_key(wire::RevokeKeyRequest { id: id.clone() });
            let revoked = send_request("revoke the key", asked).await;
            revoked.map_err(|failure| suggest_list(failure, &id))?;
            context
                .output
                .print_record(&record! { "revoked": id => label("revoked") })
        }
    }
}

async fn list(client: &mut SignInClient<Channel>) -> Result<Vec<Record>, Failure> {
    let request = client.list_keys(wire::ListKeysRequest {});
    let keys = send_request("list the keys", request).await?.keys;
    Ok(keys.into_iter().map(describe).collect())
}

async fn resolve(client: &mut SignInClient<Channel>, input: String) -> Result<String, Failure> {
    if is_long(&input) {
        Ok(input)
    } else {
        resource::resolve_id(&list(client).await?, &input)
    }
}

/// The server rejects an unknown label as a malformed ID, so point to the list of labels.
fn suggest_list(failure: Failure, id: &str) -> Failure {
    if failure.exit() == Exit::Usage && !is_long(id) {
        failure.with_next_step("specify an ID or label from `mintmark key list`")
    } else {
        failure
    }
}

fn output_key(
    made: wire::CreateKeyResponse,
    write: Option<PathBuf>,
    context: &Context,
) -> Result<(), Failure> {
    let file = write.as_ref().map(|path| path.display().to_string());
    if let Some(path) = &write {
        context.write(path, &format!("{}\n", made.key), 0o600)?;
    }
    context.output.print_record(&record! {
        "id": made.id => label("id");
        "key": write.is_none().then_some(made.key) => optional, optional_label("key");
        "file": file => optional, optional_label("key in");
        "until": format_unix_millis(made.until_ms) => label("until");
        "selector": format!("key:id:{}", made.id) => label("in grants");
    })
}
