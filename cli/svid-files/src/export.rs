//! `mintmark export`: maintains certificate files for services that do not support the Workload API.
//!
//! One process can serve many services, each with its own directory and reload method. Flags define a single export,
//! while a configuration file can define multiple exports with the same option names. `svid_file_updater` replaces the
//! files and notifies the services.

use std::path::{Path, PathBuf};
use std::str::FromStr as _;

use clap::Args;
use futures_util::future::{join_all, try_join, try_join_all};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::shell::quote_path;
use mintmark_client::workload_api::IdentityChoice;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::x509_svid::X509Svid;
use mintmark_proto::code;
use mintmark_runtime::disk::FileOwner;
use mintmark_runtime::{accounts, config, service_manager};
use mintmark_workload_api::client::x509::X509Update;
use nix::sys::signal::Signal;
use nix::unistd::Uid;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::agent_sources::{AgentSources, x509_source};
use crate::file_layout::{FileLayout, FileOptions};
use crate::pkcs12::JAVA_DEFAULT_PASSWORD;
use crate::reload::ReloadAction;
use crate::startup::wait_until_started;
use crate::svid_file_updater::{ExportTarget, SvidFileUpdater};

/// How long `--once` waits for an identity.
const IDENTITY_TIMEOUT: Seconds = Seconds(60);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  mintmark export --dir /etc/nginx/tls --reload nginx
  mintmark export --dir /etc/haproxy/tls --combined --owner haproxy --reload haproxy
  mintmark export --dir /etc/mintmark/tls/postgresql --owner postgres --reload postgresql
  mintmark export --dir ./tls --once               write the files and exit, for jobs
  mintmark export --config exports.toml            export for several services

The command writes svid.key, svid.pem and bundle.pem, and runs until it is stopped. On renewal, it replaces
the files together and then notifies the service. The agent attests this command's own process, so the
entry's selectors must match it.

A configuration file has one table per service. Its keys are the flag names, with underscores instead of hyphens:
  [[export]]
  dir = \"/etc/nginx/tls\"
  spiffe_id = \"spiffe://example.org/web\"
  reload = \"nginx\"")]
pub struct ExportArgs {
    #[command(flatten)]
    export_spec: SvidFileExportSpec,
    /// TOML or YAML file that defines multiple exports.
    #[arg(long, value_name = "FILE", conflicts_with = "SvidFileExportSpec")]
    config: Option<PathBuf>,
    /// Write the files, notify the service, and exit.
    #[arg(long)]
    once: bool,
    /// How long --once waits for the identity.
    #[arg(long, value_name = "DURATION", default_value_t = IDENTITY_TIMEOUT, requires = "once")]
    timeout: Seconds,
}

/// The unvalidated settings of one export, from flags or a configuration file.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SvidFileExportSpec {
    /// Output directory.
    #[arg(long, value_name = "DIR", required_unless_present = "config")]
    dir: Option<PathBuf>,
    /// Identity to export (default: the first one returned by the agent).
    #[arg(long, value_name = "SPIFFE_ID", conflicts_with = "hint")]
    spiffe_id: Option<String>,
    /// Select the identity by hint.
    #[arg(long)]
    hint: Option<String>,
    /// Also write combined.pem, containing both the certificate and the key.
    #[arg(long)]
    combined: bool,
    /// Also write keystore.p12 and truststore.p12, for Java.
    #[arg(long)]
    pkcs12: bool,
    /// File containing the password for the PKCS#12 stores (default password: changeit).
    #[arg(long, value_name = "FILE", requires = "pkcs12")]
    pkcs12_password_file: Option<PathBuf>,
    /// Alias of the key in keystore.p12 (default: svid). PostgreSQL's JDBC driver requires `user`.
    #[arg(long, value_name = "NAME", requires = "pkcs12")]
    pkcs12_alias: Option<String>,
    /// Owner of the files. The group defaults to the user's primary group.
    #[arg(long, value_name = "USER[:GROUP]")]
    owner: Option<String>,
    /// Permissions of files that contain the private key, such as 0640 (default: 0600).
    #[arg(long)]
    mode: Option<String>,
    /// Shell command to run after the files are updated. $MINTMARK_EXPORT_DIR is set to their directory.
    #[arg(long, value_name = "COMMAND", group = "tell")]
    on_renew: Option<String>,
    /// Systemd unit to reload after the files are updated.
    #[arg(long, value_name = "UNIT", group = "tell")]
    reload: Option<String>,
    /// Signal to send after the files are updated, such as HUP.
    #[arg(long, group = "tell", requires = "pid_file")]
    signal: Option<String>,
    /// PID file of the process to signal.
    #[arg(long, value_name = "FILE", requires = "signal")]
    pid_file: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    export: Vec<SvidFileExportSpec>,
}

/// The output printed after a set of files is written.
#[derive(Debug, Serialize)]
struct ExportedFiles {
    spiffe_id: String,
    not_after: String,
    directory: String,
    files: Vec<String>,
}

/// Returns true if the text looks like an export configuration.
pub fn is_export_config(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    lines.any(|line| line.starts_with("[[export]]") || line.starts_with("export:"))
}

/// Validates a configuration, failing if any export is invalid.
pub fn check(content: &[u8], path: &Path, context: &Context) -> Result<(), Failure> {
    let file: File =
        config::parse_file_content(content, path).map_err(|e| wrong("the file").with_cause(&e))?;
    let targets = file.export.into_iter().map(|wish| wish.parse(context));
    check_directories(&targets.collect::<Result<Vec<_>, _>>()?)
}

pub fn run(args: ExportArgs, context: &Context) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let wishes = match &args.config {
            None => vec![args.export_spec],
            Some(path) => {
                let file: File = config::load(&*context.host.disk, path)
                    .map_err(|e| wrong("the file").with_cause(&e))?;
                file.export
            }
        };
        let others = wishes.len() > 1;
        let (targets, mut failures) = usable(wishes, context);
        if targets.is_empty()
            && let Some(failure) = failures.pop()
        {
            return Err(failure);
        }
        for failure in &failures {
            print_note(&format!(
                "{failure}\nthe other exports continue without this one"
            ));
        }
        check_directories(&targets)?;
        let reports: Vec<_> = targets
            .iter()
            .map(|target| {
                move |update: &X509Update, paths: &[String]| report(target, update, paths, context)
            })
            .collect();
        let keepers = targets.iter().zip(&reports);
        let keepers = keepers.map(|(target, report)| SvidFileUpdater::new(target, report, context));
        if args.once {
            let source = x509_source(context)?;
            let limit = args.timeout;
            let late = || late(limit);
            let once =
                keepers.map(|keeper| keeper.write_once(source.watch(), limit.duration(), late));
            // One failure must not block the other exports.
            let mut failed = join_all(once).await.into_iter().filter_map(Result::err);
            // Errors for skipped exports have already been printed.
            let first = failures.pop().or_else(|| failed.next());
            failed.for_each(|failure| print_note(&failure.to_string()));
            return first.map_or(Ok(()), Err);
        }
        let sources = AgentSources::connect(context)?;
        let mut stages = Vec::new();
        let kept = try_join_all(keepers.map(|keeper| {
            stages.push(keeper.watch_startup());
            let keeper = if others {
                keeper.retry_first_write()
            } else {
                keeper
            };
            keeper.run(&sources)
        }));
        let started = async {
            wait_until_started(stages).await;
            service_manager::report_started().await;
            Ok(())
        };
        try_join(kept, started).await.map(drop)
    })
}

/// Separates valid exports from invalid ones, so that a problem with one export, such as an owner account deleted along
/// with its service, does not block renewal of the others.
fn usable(wishes: Vec<SvidFileExportSpec>, context: &Context) -> (Vec<ExportTarget>, Vec<Failure>) {
    let (mut targets, mut failures) = (Vec::new(), Vec::new());
    for wish in wishes {
        match wish.parse(context) {
            Ok(target) => targets.push(target),
            Err(failure) => failures.push(failure),
        }
    }
    (targets, failures)
}

fn late(limit: Seconds) -> Failure {
    let (what, uid) = ("the files were not written", Uid::effective());
    Failure::new(code::EXPORT_TIMEOUT, what)
        .with_reason(format!("no SVID was received within {limit}"))
        .with_next_step(format!(
            "see the messages above, or check this user's identities: mintmark explain --uid {uid}"
        ))
}

fn report(
    target: &ExportTarget,
    update: &X509Update,
    paths: &[String],
    context: &Context,
) -> Result<(), Failure> {
    for identity in target.layout.selected_identities(update)? {
        let chain = identity.chain.iter().cloned().map(CertificateDer::from);
        let svid = X509Svid::new(chain.collect(), identity.private_key.clone());
        let until = svid.map_or(Timestamp::from_unix_secs(0), |svid| {
            svid.validity().not_after
        });
        let exported = ExportedFiles {
            spiffe_id: identity.spiffe_id.to_string(),
            not_after: until.to_string(),
            directory: target.directory.display().to_string(),
            files: paths.to_vec(),
        };
        let line = format!(
            "{}  until {until}  written to {}",
            exported.spiffe_id, exported.directory
        );
        context.output.stream_item(&exported, &line)?;
    }
    Ok(())
}

/// Builds the error for an invalid export.
fn wrong(what: &str) -> Failure {
    Failure::new(
        code::EXPORT_CONFIG_INVALID,
        format!("{what} cannot be used"),
    )
    .with_next_step("see `mintmark export --help`")
}

/// Rejects exports that share a directory, because they would delete each other's files.
fn check_directories(targets: &[ExportTarget]) -> Result<(), Failure> {
    for (position, target) in targets.iter().enumerate() {
        let others = targets.iter().take(position);
        if others
            .into_iter()
            .any(|one| one.directory == target.directory)
        {
            let directory = target.directory.display();
            return Err(wrong("the file").with_reason(format!("two exports write to {directory}")));
        }
    }
    Ok(())
}

impl SvidFileExportSpec {
    fn parse(self, context: &Context) -> Result<ExportTarget, Failure> {
        let directory = self.dir.as_ref().filter(|dir| !dir.as_os_str().is_empty());
        let directory =
            directory.ok_or_else(|| wrong("an export").with_reason("it has no `dir`"))?;
        let directory = std::path::absolute(directory)
            .map_err(|e| wrong("the directory of an export").with_cause(&e))?;
        let choice = match (&self.spiffe_id, &self.hint) {
            (None, None) => IdentityChoice::First,
            (None, Some(hint)) => IdentityChoice::Hint(hint.clone()),
            (Some(id), None) => IdentityChoice::Id(
                id.parse()
                    .map_err(|e| wrong("`spiffe_id`").with_cause(&e))?,
            ),
            (Some(_), Some(_)) => {
                return Err(
                    wrong("an export").with_reason("it has both a `spiffe_id` and a `hint`")
                );
            }
        };
        let file_options = FileOptions {
            key_mode: self.mode.as_deref().map(key_mode).transpose()?,
            owner: self.owner.as_deref().map(owner).transpose()?,
            write_combined_pem: self.combined,
            pkcs12_password: self.password(context)?,
            pkcs12_alias: self.alias()?,
        };
        Ok(ExportTarget {
            directory,
            layout: FileLayout::SingleIdentity {
                choice,
                file_options,
            },
            reload_action: self.reload_action()?,
        })
    }

    fn alias(&self) -> Result<Option<String>, Failure> {
        // Java lists aliases in lower case, so an application that compares them would not find another spelling.
        let is_kept = |c: char| (' '..='~').contains(&c) && !c.is_ascii_uppercase();
        let why = match &self.pkcs12_alias {
            Some(_) if !self.pkcs12 && self.pkcs12_password_file.is_none() => {
                "it requires `pkcs12 = true`"
            }
            Some(alias) if alias.trim().is_empty() || !alias.chars().all(is_kept) => {
                "the alias must be lower-case ASCII and not empty"
            }
            alias => return Ok(alias.clone()),
        };
        Err(wrong("`pkcs12_alias`").with_reason(why))
    }

    /// Returns the password for the PKCS#12 stores, if they are enabled.
    fn password(&self, context: &Context) -> Result<Option<String>, Failure> {
        let Some(path) = &self.pkcs12_password_file else {
            return Ok(self.pkcs12.then(|| JAVA_DEFAULT_PASSWORD.to_owned()));
        };
        let unusable = |why: &str| wrong(&path.display().to_string()).with_reason(why);
        // A pipe from process substitution (`<(…)`) is already open. Any other pipe could block forever.
        let is_handed_over = path.starts_with("/dev/fd") || path.starts_with("/proc/self/fd");
        let disk = &context.host.disk;
        if disk.exists(path).unwrap_or(false) && !disk.is_file(path) && !is_handed_over {
            return Err(unusable("it is not a regular file"));
        }
        let text = context.read_text(path)?;
        // A Secret volume belongs to root, so a pod without root reads it through `fsGroup`.
        if matches!(disk.shared_key_mode_if_exposed(path), Ok(Some(_))) {
            return Err(
                unusable("it is readable by other users").with_next_step(format!(
                    "chmod 600 {} # for a Secret volume, set defaultMode: 0440 and fsGroup",
                    quote_path(path)
                )),
            );
        }
        let password = text.trim_end_matches(['\r', '\n']);
        if password.is_empty() || !password.is_ascii() {
            return Err(unusable("the PKCS#12 password must be ASCII and not empty"));
        }
        Ok(Some(password.to_owned()))
    }

    fn reload_action(&self) -> Result<Option<ReloadAction>, Failure> {
        let signal = match (&self.signal, &self.pid_file) {
            (None, None) => None,
            (Some(name), Some(pid_file)) => Some(ReloadAction::Signal {
                signal: signal(name)?,
                pid_file: pid_file.clone(),
            }),
            _ => {
                return Err(wrong("an export")
                    .with_reason("`signal` and `pid_file` must be given together"));
            }
        };
        let command = self.on_renew.clone().map(ReloadAction::Command);
        let reload = self.reload.clone().map(ReloadAction::SystemdUnit);
        let mut ways = command.into_iter().chain(reload).chain(signal);
        let first = ways.next();
        if ways.next().is_some() {
            let why = "it has more than one of `on_renew`, `reload` and `signal`";
            return Err(wrong("an export").with_reason(why));
        }
        Ok(first)
    }
}

/// Parses `HUP`, `SIGHUP` or `hup`.
fn signal(text: &str) -> Result<Signal, Failure> {
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    Signal::from_str(&format!("SIG{name}"))
        .map_err(|_| wrong("`signal`").with_reason(format!("unknown signal {text}")))
}

/// Parses an octal mode for files that contain a private key or a token.
pub fn key_mode(text: &str) -> Result<u32, Failure> {
    let mode = u32::from_str_radix(text, 8).ok();
    let mode = mode.filter(|mode| mode & !0o660 == 0 && mode & 0o400 != 0);
    mode.ok_or_else(|| {
        wrong("`mode`").with_reason(format!(
            "invalid mode {text}: a credential must be readable by its owner, and at most by a group; use 0600 \
             or 0640"
        ))
    })
}

/// Parses `postgres`, `postgres:ssl-cert` or `26:26`.
pub fn owner(text: &str) -> Result<FileOwner, Failure> {
    let unknown = |what: &str| wrong("`owner`").with_reason(format!("this machine has no {what}"));
    let (user, group) = text
        .split_once(':')
        .map_or((text, None), |(user, group)| (user, Some(group)));
    let found = match user.parse() {
        Ok(number) => accounts::user_by_id(number),
        Err(_) => accounts::user_by_name(user),
    };
    let found = found.ok().flatten();
    // A numeric ID does not need a matching account.
    let number = found
        .as_ref()
        .map(|user| user.uid)
        .or_else(|| user.parse().ok());
    let number = number.ok_or_else(|| unknown(&format!("user {user}")))?;
    let group = match group {
        None => found.map(|user| user.gid),
        Some(group) => match group.parse() {
            Ok(number) => Some(number),
            Err(_) => {
                let found = accounts::group_id(group).ok().flatten();
                Some(found.ok_or_else(|| unknown(&format!("group {group}")))?)
            }
        },
    };
    let group =
        group.ok_or_else(|| unknown(&format!("user {user} (needed for the default group)")))?;
    Ok(FileOwner {
        uid: number,
        gid: group,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests")]

    use mintmark_cli_common::output::{Output, OutputFormat};
    use mintmark_client::connect::ConnectArgs;
    use mintmark_runtime::host::Host;

    use super::*;

    fn context() -> Context {
        Context::new(
            Host::os(),
            Output::new(OutputFormat::Table),
            ConnectArgs::default(),
        )
    }

    fn parsed(toml: &str) -> Result<Vec<ExportTarget>, String> {
        let path = Path::new("exports.toml");
        assert!(is_export_config(toml));
        check(toml.as_bytes(), path, &context()).map_err(|e| e.to_string())?;
        let file: File = config::parse_file_content(toml.as_bytes(), path).unwrap();
        let targets = file.export.into_iter().map(|wish| wish.parse(&context()));
        Ok(targets.collect::<Result<Vec<_>, _>>().unwrap())
    }

    #[test]
    fn a_file_describes_many_exports() {
        let targets = parsed(
            "[[export]]\ndir = '/a'\nspiffe_id = 'spiffe://example.org/web'\nreload = 'nginx'\n\
             [[export]]\ndir = '/b'\nhint = 'db'\nowner = '0'\nmode = '0640'\ncombined = true\nsignal = 'hup'\npid_file = '/run/x.pid'\n",
        )
        .unwrap();
        let [web, db] = &targets[..] else {
            panic!("{targets:?}");
        };
        assert_eq!(
            web.reload_action,
            Some(ReloadAction::SystemdUnit("nginx".to_owned()))
        );
        let FileLayout::SingleIdentity {
            choice,
            file_options,
        } = &db.layout
        else {
            panic!("{db:?}");
        };
        assert_eq!(*choice, IdentityChoice::Hint("db".to_owned()));
        assert_eq!(
            (file_options.key_mode, file_options.write_combined_pem),
            (Some(0o640), true)
        );
        assert_eq!(file_options.owner, Some(FileOwner { uid: 0, gid: 0 }));
        assert!(matches!(
            db.reload_action,
            Some(ReloadAction::Signal {
                signal: Signal::SIGHUP,
                ..
            })
        ));
    }

    #[test]
    fn a_mistake_in_one_export_leaves_the_others_as_they_are() {
        let wish = |dir: &str, owner: Option<&str>| SvidFileExportSpec {
            dir: Some(dir.into()),
            owner: owner.map(str::to_owned),
            ..SvidFileExportSpec::default()
        };
        let wishes = vec![wish("/a", Some("nobody-has-this-name")), wish("/b", None)];
        let (targets, failures) = usable(wishes, &context());
        assert_eq!(targets.len(), 1);
        assert_eq!(targets[0].directory, Path::new("/b"));
        assert!(failures[0].to_string().contains("no user"), "{failures:?}");
    }

    #[test]
    fn invalid_export_settings_are_refused_with_the_reason() {
        let export = |more: &str| format!("[[export]]\ndir = '/a'\n{more}\n");
        for (text, says) in [
            ("[[export]]\nreload = 'nginx'".to_owned(), "no `dir`"),
            (export("spifeid = 'x'"), "spiffe_id"),
            (export("spiffe_id = 'web'"), "spiffe_id"),
            (export("spiffe_id = 'spiffe://a/b'\nhint = 'x'"), "both"),
            (export("mode = '0644'"), "0640"),
            (export("mode = '640x'"), "0640"),
            (export("mode = 640"), "mode"),
            (export("pkcs12_alias = 'user'"), "pkcs12 = true"),
            (export("pkcs12 = true\npkcs12_alias = ''"), "not empty"),
            (export("pkcs12 = true\npkcs12_alias = 'User'"), "lower-case"),
            (export("owner = 'nobody-has-this-name'"), "no user"),
            (export("owner = '0:nobody-has-this-name'"), "no group"),
            (export("signal = 'HUP'"), "pid_file"),
            (export("signal = 'HOP'\npid_file = 'x'"), "HOP"),
            (export("reload = 'x'\non_renew = 'y'"), "more than one"),
            (export("") + &export(""), "two exports"),
        ] {
            let refused = parsed(&text).unwrap_err();
            assert!(refused.contains(says), "{text}: {refused}");
        }
    }

    #[test]
    fn a_password_that_others_may_read_is_refused() {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("password");
        let wish = || SvidFileExportSpec {
            pkcs12: true,
            pkcs12_password_file: Some(path.clone()),
            ..SvidFileExportSpec::default()
        };
        std::fs::write(&path, "secret\r\n").unwrap();
        let mode = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode));
        mode(0o644).unwrap();
        let refused = wish().password(&context()).unwrap_err().to_string();
        assert!(
            refused.contains("MM-3435") && refused.contains("chmod 600"),
            "{refused}"
        );
        mode(0o600).unwrap();
        assert_eq!(wish().password(&context()).unwrap().unwrap(), "secret");
    }
}
