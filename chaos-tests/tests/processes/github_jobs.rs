//! `mintmark exchange` in a GitHub Actions job, which requests each token from the platform.
//!
//! No request leaves this machine. A test listener replaces GitHub.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::wait;
use mintmark_governance::testing::TokenSigner;
use mintmark_identity::clock::{Clock as _, SystemClock};
use serde_json::json;

use super::key_types::{key_algorithms, require_post_quantum};

const PATIENCE: Duration = Duration::from_secs(60);
const DEPLOY: &str = "spiffe://example.org/ci/deploy";
/// The credential with which a job requests a token from GitHub.
const BEARER: &str = "bearer-of-this-job";
/// The token endpoint. GitHub's URL also has a query.
const PATH: &str = "/token?api-version=2.0";

/// The status and the body with which GitHub answers a request that has these lines.
fn answer(head: &[String], signer: &TokenSigner, number: usize) -> (&'static str, String) {
    // The token service is busy at first, which must not fail a job.
    if number == 0 {
        return ("503 Service Unavailable", String::new());
    }
    if !head.contains(&format!("authorization: Bearer {BEARER}")) {
        return ("401 Unauthorized", String::new());
    }
    if head[0] != format!("GET {PATH}&audience=mintmark%3Aexample.org HTTP/1.1") {
        return ("400 Bad Request", String::new());
    }
    let now = SystemClock.now().unix_secs();
    let token = signer.sign(&json!({
        "iss": "https://token.actions.githubusercontent.com", "aud": "mintmark:example.org",
        "sub": "repo:octocat/hello-world:ref:refs/heads/main", "iat": now, "exp": now + 300,
        "jti": number.to_string(), "repository_id": "1296269", "event_name": "push",
    }));
    ("200 OK", json!({ "value": token }).to_string())
}

/// Starts a service that makes a new token for each request.
fn start_github(signer: TokenSigner) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = answer(&head, &signer, number);
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            // Ignore clients that have disconnected.
            let _ = stream.write_all(response.as_bytes());
        }
    });
    address
}

/// A job, and a cluster that has an entry for it.
struct GithubJobTest {
    dev: DevCluster,
    runner: RemoteUser,
    github: SocketAddr,
}

impl GithubJobTest {
    fn new() -> Self {
        Self::with_flags(&[])
    }

    fn with_flags(flags: &[&str]) -> Self {
        let dev = DevCluster::start(&[&["--trust-domain", "example.org"], flags].concat());
        let (runner, signer) = (RemoteUser::create(), TokenSigner::new("ci"));
        // With the keys supplied, no server fetches them from GitHub.
        let keys = runner.home().join("keys.json");
        std::fs::write(&keys, signer.key_set()).unwrap();
        let issuer = dev.json(&["issuer", "add", "github", "--keys", keys.to_str().unwrap()]);
        let parent = issuer["parent_id"].as_str().unwrap();
        let create = ["entry", "create", "--parent-id", parent];
        let owner = "github:repository_id:1296269";
        let whom = ["--spiffe-id", DEPLOY, "--selector", owner];
        // The files are renewed after half of this time.
        let life = ["--jwt-svid-ttl", "20s"];
        dev.json(&[&create[..], &whom, &life].concat());
        Self {
            dev,
            runner,
            github: start_github(signer),
        }
    }

    /// `mintmark exchange` in the environment of the job, not yet started.
    fn exchange(&self, bearer: &str) -> Command {
        let status = self.dev.json(&["cluster", "status"]);
        let pin = status["trust_domain_key_pin"].as_str().unwrap();
        let url = format!("http://{}{PATH}", self.github);
        let mut command = self.runner.command(&["exchange"]);
        command
            .env("MINTMARK_SERVER", &self.dev.endpoints().servers[0].api)
            .env("MINTMARK_TRUST_DOMAIN", "example.org")
            .env("MINTMARK_PIN", pin)
            .env_remove("MINTMARK_ID_TOKEN")
            .env("ACTIONS_ID_TOKEN_REQUEST_URL", url)
            .env("ACTIONS_ID_TOKEN_REQUEST_TOKEN", bearer);
        command
    }
}

#[test]
fn a_job_asks_github_for_its_token_or_hears_why_it_gets_none() {
    let test = GithubJobTest::new();
    let show = ["--", "printenv", "MINTMARK_SPIFFE_ID"];
    let output = test.exchange(BEARER).args(show).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), DEPLOY);

    for (bearer, audience, status) in [
        ("bearer-of-another-job", "mintmark:example.org", "401"),
        (BEARER, "another-audience", "400"),
    ] {
        let mut command = test.exchange(bearer);
        command.args(["--token-audience", audience]).args(show);
        let refused = command.output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(said.contains("MM-3672") && said.contains(status), "{said}");
        assert!(!said.contains(bearer), "{said}");
        assert!(!refused.status.success() && refused.stdout.is_empty());
    }
}

#[test]
fn the_files_of_a_github_job_are_renewed_while_its_command_runs() {
    let test = GithubJobTest::new();
    let folder = test.runner.home().join("svid");
    let mut command = test.exchange(BEARER);
    command.args(["--audience", "billing", "--write"]);
    // `cat` runs until its input is closed, even if this test fails.
    command.arg(&folder).args(["--", "cat"]);
    let mut job = command.stdin(Stdio::piped()).spawn().unwrap();
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();

    let names = ["svid.pem", "svid.key", "token"];
    let first = names.map(|name| wait::wait_until(name, PATIENCE, || read(name)));
    for (name, first) in names.into_iter().zip(first) {
        wait::wait_until(&format!("{name} is renewed"), PATIENCE, || {
            read(name).filter(|next| *next != first)
        });
    }
    drop(job.stdin.take());
    assert!(job.wait().unwrap().success());
}

#[test]
fn oidc_setup_warns_about_an_id_that_has_no_entry() {
    let test = GithubJobTest::new();
    test.dev.json(&[
        "cluster",
        "settings",
        "--jwt-issuer",
        "https://id.example.org",
    ]);
    let setup = |id| {
        test.dev
            .json(&["oidc", "setup", "vault", "--spiffe-id", id])
    };
    assert!(setup(DEPLOY).get("warnings").is_none());
    let warnings = setup("spiffe://example.org/ci/deplyo")["warnings"].to_string();
    assert!(warnings.contains("no entry found"), "{warnings}");
    let warnings = setup("spiffe://example.org/ci-deploy")["warnings"].to_string();
    assert!(warnings.contains(DEPLOY), "{warnings}");
}

#[test]
fn a_job_gets_the_key_type_and_the_roots_of_its_entry() {
    let test = GithubJobTest::with_flags(&["--pq", "full"]);
    require_post_quantum(&test.dev, DEPLOY);
    let folder = test.runner.home().join("svid");
    let output = test
        .exchange(BEARER)
        .arg("--write")
        .arg(&folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    for name in ["svid.pem", "bundle.pem"] {
        assert_eq!(
            key_algorithms(&std::fs::read(folder.join(name)).unwrap()),
            ["ml-dsa-65"],
            "{name}"
        );
    }
}
