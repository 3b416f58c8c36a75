//! `mintmark secret`: manages the secrets that workloads receive from the cluster.
//!
//! Values are read from a file or standard input, never from the command line, where other users could see them. `run`
//! passes secrets to a command.

mod value;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::{Seconds, format_duration};
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::scope::Scope;
use mintmark_proto::code;
use mintmark_proto::mintmark::secrets::v1 as wire;
use mintmark_proto::mintmark::secrets::v1::secrets_client::SecretsClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use tonic::transport::Channel;

use self::value::{SecretValueArgs, is_input_redirected, print_value};
use super::entry::resolve_entry_id;

/// Subcommands of `mintmark secret`.
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Store a new secret.
    #[command(after_help = "\
The value is read from standard input or --file. A single line of text is stored without its line break.
Anything else, such as an SSH key or binary data, is stored unchanged.
No workload can read it until you allow an entry.

Examples:
  mintmark secret create db-password < password.txt
  head -c 32 /dev/urandom | mintmark secret create session-key --raw
  mintmark secret create stripe-key --file key.txt --scope /acme --owner 'team payments' --rotate-every 90d
  mintmark secret allow db-password spiffe://example.org/web")]
    #[command(name = "create", alias = "put")]
    Put {
        /// Secret name.
        name: SecretName,
        #[command(flatten)]
        value: SecretValueArgs,
        /// SPIFFE ID path prefix that the secret belongs to. Operators with the tenant role in this scope can manage
        /// it.
        #[arg(long, default_value = "/", value_name = "PATH")]
        scope: Scope,
        #[command(flatten)]
        about: SecretDetailsArgs,
    },
    /// Show the metadata or the value of a secret.
    #[command(after_help = "\
The value can be read only over a server's admin socket, and the audit log records who read it.

Examples:
  mintmark secret show db-password
  mintmark secret show db-password --value")]
    #[command(name = "show", alias = "get")]
    Get {
        /// Secret name.
        name: SecretName,
        /// Print only the value. When piped or redirected, the output is exactly the stored bytes.
        #[arg(long)]
        value: bool,
    },
    /// List secrets.
    #[command(after_help = "Example:\n  mintmark secret list --overdue")]
    List {
        /// List only secrets that are overdue for rotation.
        #[arg(long)]
        overdue: bool,
    },
    /// Replace the value of a secret. Files and proxies receive the new value within 15 seconds.
    #[command(after_help = "Example:\n  mintmark secret rotate db-password < new-password.txt")]
    Rotate {
        /// Secret name.
        name: SecretName,
        #[command(flatten)]
        value: SecretValueArgs,
    },
    /// Change the owner or rotation period of a secret.
    #[command(after_help = "\
To change the value, use `mintmark secret rotate NAME`.

Example:
  mintmark secret update db-password --owner 'team payments' --rotate-every 90d")]
    #[command(name = "update", alias = "set")]
    Set {
        /// Secret name.
        name: SecretName,
        #[command(flatten)]
        about: SecretDetailsArgs,
    },
    /// Delete a secret and its value.
    #[command(after_help = "Example:\n  mintmark secret delete db-password")]
    Delete {
        /// Secret name.
        name: SecretName,
    },
    /// Allow the workloads of an entry to read a secret.
    #[command(
        after_help = "Example:\n  mintmark secret allow db-password spiffe://example.org/web"
    )]
    Allow(SecretEntryArgs),
    /// Revoke an entry's access to a secret.
    #[command(
        after_help = "Example:\n  mintmark secret disallow db-password spiffe://example.org/web"
    )]
    #[command(name = "disallow", alias = "withdraw")]
    Withdraw(SecretEntryArgs),
}

/// Flags that set a secret's metadata.
#[derive(Debug, Args)]
pub struct SecretDetailsArgs {
    /// Team or contact address responsible for rotating the secret.
    #[arg(long, value_name = "TEXT")]
    owner: Option<String>,
    /// Rotation period, such as 90d. An alert fires when rotation is overdue.
    #[arg(long, value_name = "DURATION")]
    rotate_every: Option<Seconds>,
}

impl SecretDetailsArgs {
    /// Detects `secret update NAME < FILE`, which users may try because other tools use this form to store a value.
    fn check_change(&self) -> Result<(), Failure> {
        let rotate = "`mintmark secret rotate NAME < FILE`";
        if self.owner.is_none() && self.rotate_every.is_none() {
            let what = "`secret update` changes only the owner and the rotation period";
            return Err(Failure::new(code::SECRET_UPDATE_EMPTY, what).with_next_step(format!(
                "add --owner or --rotate-every. To replace the value, run {rotate}; for a new secret, `mintmark secret create NAME < FILE`"
            )));
        }
        if is_input_redirected() {
            print_note(&format!(
                "note: `secret update` ignores standard input; {rotate} replaces the value"
            ));
        }
        Ok(())
    }
}

/// A secret and an entry.
#[derive(Debug, Args)]
pub struct SecretEntryArgs {
    /// Secret name.
    name: SecretName,
    /// Entry ID, a prefix or suffix of it, or the entry's SPIFFE ID.
    entry: String,
}

fn describe(secret: &wire::Secret) -> Record {
    let due = rotation_due_at(secret);
    let period = due.map(|_| format_duration(Duration::from_secs(secret.rotate_every_seconds)));
    record! {
        "name": secret.name => column("NAME"), label("secret");
        "scope": secret.scope => column("SCOPE"), label("scope");
        "owner": secret.owner => column("OWNER");
        "version": secret.version => label("version");
        "changed_at": format_unix_millis(secret.changed_at_ms) => column("CHANGED"), label("changed");
        _: secret.owner => optional_label("owner");
        "rotate_every_seconds": secret.rotate_every_seconds => omit_empty;
        _: period => optional_label("rotate every");
        "rotation_due": due => optional, column("ROTATION DUE"), optional_label("due"), or("");
        "entry_ids": secret.entry_ids => optional_label("entries"), entry_names;
        _: secret.entry_ids.is_empty().then_some("none yet: mintmark secret allow") => optional_label("entries");
        _: secret.entry_ids.join(", ") => wide("ENTRIES"), entry_names;
    }
}

fn rotation_due_at(secret: &wire::Secret) -> Option<Timestamp> {
    let period = Duration::from_secs(secret.rotate_every_seconds);
    let changed = Timestamp::from_unix_millis(secret.changed_at_ms);
    (!period.is_zero()).then(|| changed.saturating_add(period))
}

async fn print(secret: Option<wire::Secret>, context: &Context) -> Result<(), Failure> {
    resource::print_one(describe(&secret.unwrap_or_default()), context).await
}

pub async fn run(command: SecretCommand, context: &Context) -> Result<(), Failure> {
    execute(command, context).await.map_err(with_secret_advice)
}

/// Replaces the generic hint for a missing or duplicate resource with a secret-specific hint.
fn with_secret_advice(failure: Failure) -> Failure {
    match failure.daemon_code() {
        Some(code::NOT_FOUND) => failure.with_next_step(
            "`mintmark secret list -o wide` shows the secrets with their entries, and `mintmark entry list` all entries",
        ),
        Some(code::ALREADY_EXISTS) => failure
            .with_next_step("choose another name, or replace the value with `mintmark secret rotate`"),
        _ => failure,
    }
}

async fn execute(command: SecretCommand, context: &Context) -> Result<(), Failure> {
    let new = match &command {
        SecretCommand::Put { value, .. } | SecretCommand::Rotate { value, .. } => {
            value.read(context)?
        }
        SecretCommand::Set { about, .. } => about.check_change().map(|()| Vec::new())?,
        _ => Vec::new(),
    };
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = SecretsClient::new(channel.clone());
    match command {
        SecretCommand::Put {
            name, scope, about, ..
        } => {
            let asked = wire::CreateSecretRequest {
                name: name.to_string(),
                scope: scope.to_string(),
                owner: about.owner.unwrap_or_default(),
                rotate_every_seconds: about.rotate_every.map_or(0, |period| period.0.into()),
                value: new,
            };
            let made = send_request("store the secret", client.create_secret(asked)).await?;
            print(made.secret, context).await
        }
        SecretCommand::Rotate { name, .. } => {
            let asked = wire::UpdateSecretRequest {
                name: name.to_string(),
                value: Some(new),
                ..wire::UpdateSecretRequest::default()
            };
            let made = send_request("replace the value", client.update_secret(asked)).await?;
            print(made.secret, context).await
        }
        SecretCommand::Set { name, about } => {
            let asked = wire::UpdateSecretRequest {
                name: name.to_string(),
                value: None,
                owner: about.owner,
                rotate_every_seconds: about.rotate_every.map(|period| period.0.into()),
            };
            let made = send_request("update the secret", client.update_secret(asked)).await?;
            print(made.secret, context).await
        }
        SecretCommand::Get { name, value: true } => read_value(&mut client, name, context).await,
        SecretCommand::Get { name, .. } => show(&mut client, &name, context).await,
        SecretCommand::List { overdue } => show_all(&mut client, overdue, context).await,
        SecretCommand::Delete { name } => {
            let name = name.to_string();
            let asked = wire::DeleteSecretRequest { name: name.clone() };
            send_request("delete the secret", client.delete_secret(asked)).await?;
            context
                .output
                .print_record(&record! { "deleted": name => label("deleted") })
        }
        SecretCommand::Allow(SecretEntryArgs { name, entry }) => {
            let entry_id = resolve_entry_id(&mut EntryClient::new(channel), entry).await?;
            let name = name.to_string();
            let asked = wire::AllowEntryRequest { name, entry_id };
            let call = async |asked| client.allow_entry(asked).await;
            let allowed = send_with_approval(context, "allow it", asked, call).await?;
            print(allowed.secret, context).await
        }
        SecretCommand::Withdraw(SecretEntryArgs { name, entry }) => {
            let entry_id = resolve_entry_id(&mut EntryClient::new(channel), entry).await?;
            let name = name.to_string();
            let asked = client.withdraw_entry(wire::WithdrawEntryRequest { name, entry_id });
            print(send_request("withdraw it", asked).await?.secret, context).await
        }
    }
}

async fn show_all(
    client: &mut SecretsClient<Channel>,
    overdue: bool,
    context: &Context,
) -> Result<(), Failure> {
    let now = context.now();
    let is_shown =
        |secret: &wire::Secret| !overdue || rotation_due_at(secret).is_some_and(|due| due <= now);
    let secrets = list(client).await?.into_iter().filter(is_shown);
    let records = secrets.map(|secret| describe(&secret));
    let kind = if overdue {
        "overdue secrets"
    } else {
        "secrets"
    };
    resource::print_list(records.collect(), kind, context).await
}

async fn show(
    client: &mut SecretsClient<Channel>,
    name: &SecretName,
    context: &Context,
) -> Result<(), Failure> {
    let mut secrets = list(client).await?.into_iter();
    let found = secrets.find(|one| one.name == name.as_str());
    let found = found.ok_or_else(|| {
        let status = tonic::Status::not_found(format!("secret {name} not found"));
        Failure::from_status("show the secret", &status)
            .with_next_step("list the secrets with `mintmark secret list`")
    })?;
    print(Some(found), context).await
}

pub async fn list(client: &mut SecretsClient<Channel>) -> Result<Vec<wire::Secret>, Failure> {
    let asked = client.list_secrets(wire::ListSecretsRequest {});
    Ok(send_request("list the secrets", asked).await?.secrets)
}

async fn read_value(
    client: &mut SecretsClient<Channel>,
    name: SecretName,
    context: &Context,
) -> Result<(), Failure> {
    let name = name.to_string();
    let asked = client.read_secret(wire::ReadSecretRequest { name: name.clone() });
    let read = send_request("read the value", asked).await?;
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "name": name;
            "version": read.version;
            "base64": STANDARD.encode(&read.value);
        });
    }
    print_value(&read.value, context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_without_a_period_is_never_due() {
        let mut secret = wire::Secret {
            changed_at_ms: 1_000,
            ..wire::Secret::default()
        };
        assert_eq!(rotation_due_at(&secret), None);
        secret.rotate_every_seconds = 60;
        assert_eq!(
            rotation_due_at(&secret),
            Some(Timestamp::from_unix_secs(61))
        );
    }
}
