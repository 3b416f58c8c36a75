//! Runs the guides for secrets, tokens and CI jobs verbatim. `clients` and `envoy` cover the parts
//! that need other software.
//!
//! No request leaves this machine. The guide's issuer is replaced by a test address, and GitHub's
//! keys by a generated key.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::fs::Permissions;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::guide::indented_lines;
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::{binary, free_address, wait};
use mintmark_governance::testing::TokenSigner;
use mintmark_identity::clock::{Clock as _, SystemClock};
use serde_json::{Value, json};

const SECRETS: &str = "docs/guides/secrets.md";
const TOKENS: &str = "docs/guides/tokens.md";
const CI_JOBS: &str = "docs/guides/ci-jobs.md";

const PATIENCE: Duration = Duration::from_secs(60);
/// Exit code of a command that no server took.
const UNAVAILABLE: i32 = 5;
/// The issuer in the guide.
const ISSUER: &str = "https://id.example.org";
/// Writes an executable. A file written by this process could not be executed while another test is
/// spawning a process.
const INSTALL: &str = r#"printf '#!/bin/sh\nset -e\n%s\n' "$2" >"$1"; chmod 755 "$1""#;

/// The commands below a heading.
fn commands(guide: &str, heading: &str) -> Vec<String> {
    let mut lines = indented_lines(guide, heading);
    lines.retain(|line| line.starts_with("mintmark "));
    assert!(!lines.is_empty(), "{guide} has commands below {heading:?}");
    lines
}

fn error(output: &Output) -> String {
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A user who follows a guide, in a directory with their own files and executables.
struct GuideReader {
    dev: DevCluster,
    folder: tempfile::TempDir,
    issuer: String,
}

impl GuideReader {
    fn new() -> Self {
        Self {
            dev: DevCluster::start(&["--trust-domain", "example.org"]),
            folder: tempfile::tempdir().unwrap(),
            issuer: format!("http://{}", free_address::free_address()),
        }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.folder.path().join(name), content).unwrap();
    }

    fn read(&self, name: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.folder.path().join(name));
        text.ok().filter(|text| !text.is_empty())
    }

    fn install(&self, name: &str, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", INSTALL, "sh", name, script]);
        let status = shell.current_dir(&self.folder).status().unwrap();
        assert!(status.success(), "{name}");
    }

    /// A shell that runs a line of a guide.
    fn shell(&self, line: &str) -> Command {
        let (own, built) = (self.folder.path(), binary::mintmark_binary());
        let (own, built) = (own.display(), built.parent().unwrap().display());
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new("sh");
        command
            .args(["-ec", &line.replace(ISSUER, &self.issuer)])
            .current_dir(&self.folder)
            .env("PATH", format!("{own}:{built}:{path}"))
            .env("MINTMARK_DIR", self.dev.directory())
            .stdin(Stdio::null());
        command
    }

    /// Runs a line that must succeed, and returns its output.
    fn types(&self, line: &str) -> String {
        let output = wait::wait_until(line, PATIENCE, || {
            let output = self.shell(line).output().unwrap();
            (output.status.code() != Some(UNAVAILABLE)).then_some(output)
        });
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {said}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Types all commands below a heading.
    fn follows(&self, guide: &str, heading: &str) -> Vec<String> {
        let commands = commands(guide, heading);
        commands.iter().map(|line| self.types(line)).collect()
    }
}

#[test]
fn programs_get_a_secret_as_the_guide_says() {
    let reader = GuideReader::new();
    let (first, second) = ("hunter2-of-the-guide", "hunter2-its-successor");
    reader.write("password.txt", format!("{first}\n"));
    reader.write("new-password.txt", format!("{second}\n"));
    reader.install("psql", "printf %s \"$PGPASSWORD\"");
    reader.install("web", "cat \"$PASSWORD_FILE\"");
    let (web, _) = reader.dev.register("web", &[]);
    wait::wait_until("the agent knows the entry", PATIENCE, || {
        let fetched = reader.dev.run(&["x509", "fetch", "-o", "json"]).stdout;
        String::from_utf8_lossy(&fetched)
            .contains(&web)
            .then_some(())
    });

    reader.follows(SECRETS, "Store one");
    assert_eq!(reader.follows(SECRETS, "Use it"), [first, first]);
    reader.follows(SECRETS, "Replace it");
    assert_eq!(reader.follows(SECRETS, "Use it"), [second, second]);
    let shown = reader.follows(SECRETS, "Who may do what");
    assert_eq!(shown[0], second);
    let known = reader.dev.json(&["secret", "get", "db-password"]);
    assert_eq!(
        (&known["owner"], &known["rotate_every_seconds"]),
        (&json!("team payments"), &json!(90 * 24 * 3_600))
    );

    for line in commands(SECRETS, "Take it back") {
        reader.types(&line);
        for line in commands(SECRETS, "Use it") {
            let refused = reader.shell(&line).output().unwrap();
            assert!(error(&refused).contains("MM-3751"), "{line}: {refused:?}");
        }
    }
    assert_eq!(reader.dev.json(&["secret", "list"]), json!([]));
}

#[test]
fn a_workload_has_a_token_in_a_file_as_the_guide_says() {
    let reader = GuideReader::new();
    reader.follows(TOKENS, "Choose the issuer");
    reader.follows(TOKENS, "Publish the keys");
    let keys: Value = serde_json::from_str(&reader.read("keys.json").unwrap()).unwrap();
    assert_eq!(keys["keys"][0]["use"], "sig");
    for text in reader.follows(TOKENS, "Tell the service whom to trust") {
        assert!(text.contains(&reader.issuer), "{text}");
        assert!(text.contains("spiffe://example.org/web"), "{text}");
    }

    let [keeps] = &commands(TOKENS, "Give the workload a token")[..] else {
        unreachable!("one command keeps the file");
    };
    let keeps = keeps.replace("/run/web", reader.folder.path().to_str().unwrap());
    let mut keeper = reader.shell(&format!("exec {keeps}")).spawn().unwrap();
    let token = wait::wait_until("the file has a token", PATIENCE, || reader.read("token"));
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    let service = ["--audience", "sts.amazonaws.com", token.trim()];
    let valid = reader
        .dev
        .json(&[&["jwt", "validate"][..], &service].concat());
    assert_eq!(valid["claims"]["iss"], json!(reader.issuer));
}

/// Fetches `path`, without client authentication, from a listener whose certificate is in
/// `web.pem`.
fn read_document(address: SocketAddr, folder: &Path, path: &str) -> Option<Value> {
    let mut client = Command::new("timeout")
        .args(["10", "openssl", "s_client", "-quiet"])
        .args(["-verify_return_error", "-CAfile", "web.pem"])
        .args(["-connect", &address.to_string()])
        .current_dir(folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("cannot run timeout: install the coreutils package");
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    // The server may not listen yet.
    let _ = client.stdin.as_mut().unwrap().write_all(request.as_bytes());
    let output = client.wait_with_output().unwrap();
    // `timeout` exits with 127 if it cannot find the command.
    assert_ne!(
        output.status.code(),
        Some(127),
        "cannot run openssl: install the openssl package"
    );
    let answer = String::from_utf8(output.stdout).ok()?;
    serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
}

#[test]
fn strangers_read_the_keys_by_tls_where_the_guide_publishes_them() {
    let files = tempfile::tempdir().unwrap();
    let folder = files.path();
    let address = free_address::free_address();
    let made = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
    std::fs::write(folder.join("web.pem"), made.cert.pem()).unwrap();
    let key = folder.join("web.key");
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    std::fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
    let mut lines = indented_lines(TOKENS, "Publish the keys");
    // The remaining lines are for systemd.
    let end = lines.iter().position(|line| line == "[Service]");
    lines.truncate(end.unwrap());
    let section = lines.join("\n");
    assert!(section.starts_with("[openid]\n"), "{section}");
    let section = section
        .replace("0.0.0.0:443", &address.to_string())
        .replace("/etc/mintmark", folder.to_str().unwrap());

    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &[]);
    let server = cluster.endpoints().servers[0].name.clone();
    cluster.edit_config(&server, |text| format!("{text}\n{section}\n"));
    cluster.start(&server);
    let issuer = format!("https://{address}");
    let settings = ["cluster", "settings", "--jwt-issuer", &issuer];
    cluster.run_json_until_success(None, &settings);

    let described = wait::wait_until("the listener answers", PATIENCE, || {
        read_document(address, folder, "/.well-known/openid-configuration")
    });
    assert_eq!(described["issuer"], json!(issuer));
    assert_eq!(described["jwks_uri"], json!(format!("{issuer}/keys")));
    let show = ["bundle", "show", "--format", "jwks"];
    let shown = cluster.run_json_until_success(None, &show);
    assert_eq!(read_document(address, folder, "/keys"), Some(shown));
}

/// A GitHub Actions job, whose only knowledge of the cluster is the environment that the guide
/// sets.
struct GithubJob<'a> {
    reader: &'a GuideReader,
    signer: TokenSigner,
    machine: RemoteUser,
    environment: Vec<(String, String)>,
}

impl GithubJob<'_> {
    /// The token of a job that this event has started.
    fn token(&self, event: &str) -> String {
        let now = SystemClock.now().unix_secs();
        self.signer.sign(&json!({
            "iss": "https://token.actions.githubusercontent.com", "aud": "mintmark:example.org",
            "sub": "repo:octocat/hello-world:ref:refs/heads/main", "iat": now, "exp": now + 300,
            "repository_id": "1296269", "ref": "refs/heads/main", "event_name": event,
        }))
    }

    /// Runs the line of the guide that exchanges a token, also for a token of ours.
    fn exchanges(&self, line: &str, token: &str) -> Output {
        let line = line.replace(" exchange ", " exchange --audience billing ");
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        let mut command = self.machine.command(&words);
        command
            .current_dir(&self.reader.folder)
            .env("MINTMARK_ID_TOKEN", token)
            .envs(self.environment.iter().cloned());
        command.output().unwrap()
    }
}

#[test]
fn a_job_gets_an_identity_for_its_token_as_the_guide_says() {
    let reader = GuideReader::new();
    let signer = TokenSigner::new("ci");
    reader.write("keys.json", signer.key_set());
    for line in commands(CI_JOBS, "Accept the tokens") {
        // With the keys supplied, no server fetches them from GitHub.
        reader.types(&format!("{line} --keys keys.json"));
    }
    reader.follows(CI_JOBS, "Say who gets what");

    let lines = indented_lines(CI_JOBS, "Use it in the job");
    let lines = lines.iter().map(|line| line.trim());
    let script = lines.clone().find_map(|line| line.strip_prefix("script: "));
    let script = script.expect("the job has a script");
    let pin = reader.dev.json(&["cluster", "status"])["trust_domain_key_pin"].clone();
    let server = reader.dev.endpoints().servers[0].api.clone();
    let variables = lines.filter_map(|line| line.split_once(": "));
    let variables = variables.filter(|(name, _)| name.starts_with("MINTMARK_"));
    let meant = |value: &str| match value {
        "PIN" => pin.as_str().unwrap().to_owned(),
        "ca1.example.org:8081" => server.clone(),
        value => value.to_owned(),
    };
    let environment = variables.map(|(name, value)| (name.to_owned(), meant(value)));
    let job = GithubJob {
        reader: &reader,
        signer,
        machine: RemoteUser::create(),
        environment: environment.collect(),
    };
    assert_eq!(job.environment.len(), 3, "{:?}", job.environment);
    reader.install(
        "deploy.sh",
        "cd \"$MINTMARK_SVID_DIR\"; test -s svid.pem; test -s svid.key; test -s bundle.pem
         test -s \"$MINTMARK_TOKEN_FILE\"; echo \"$MINTMARK_SPIFFE_ID $MINTMARK_SVID_DIR\"",
    );

    let token = job.token("push");
    let output = job.exchanges(script, &token);
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    let (id, folder) = printed.trim_end().split_once(' ').unwrap();
    assert_eq!(id, "spiffe://example.org/ci/deploy");
    assert!(!Path::new(folder).exists(), "the files end with the job");

    let again = job.exchanges(script, &token);
    assert!(error(&again).contains("MM-1381"), "{again:?}");
    let foreign = job.exchanges(script, &job.token("pull_request"));
    let said = error(&foreign);
    assert!(said.contains("github:event_name:pull_request"), "{said}");
    reader.dev.json(&["issuer", "remove", "github"]);
    let removed = job.exchanges(script, &job.token("schedule"));
    assert!(error(&removed).contains("unknown issuer"), "{removed:?}");
}
