//! The identity provider of the guide, `oidc-provider` from npm, at which a script signs in as a person does.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::guide::{Guide, indented_lines};
use chaos_tests::real_processes::python::PythonEnvironment;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments, log_in};
use chaos_tests::real_processes::{free_address, wait};

use serde_json::{Value, json};

use super::{OIDC_PROVIDER, npm_folder};

const GUIDE: &str = "docs/guides/operators.md";
const HEADING: &str = "2. An identity provider";
/// Whom the guide for delegation has as an example.
const EXAMPLE_PERSON: &str =
    "spiffe://example.org/mintmark/operator/5b0e6f7a8b9c4d51a8f2660e9d4b1c0d";

/// A provider that ends with the value.
pub struct Provider {
    child: Child,
    pub issuer: String,
}

impl Drop for Provider {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the provider of the guide.
pub fn provider() -> Provider {
    let folder = npm_folder(OIDC_PROVIDER);
    let files = Guide::read(GUIDE).files(HEADING);
    std::fs::write(folder.join("provider.mjs"), &files["provider.mjs"]).unwrap();
    let issuer = format!("http://{}", free_address::free_address());
    let child = Command::new("node")
        .arg("provider.mjs")
        .env("ISSUER", &issuer)
        .current_dir(folder)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    Provider { child, issuer }
}

/// Signs in as this person, at every form that the provider shows.
fn sign_in(far: &RemoteUser, flags: &[&str], person: &str) -> std::process::Output {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/browser.py");
    log_in(far, flags, |address| {
        let output = Command::new("python3")
            .arg(&script)
            .args([&address, person])
            .output();
        let output = output.unwrap();
        let (page, said) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        assert!(page.contains("close this window"), "{page}\n{said}");
    })
}

/// The same once the provider is up. The person has to have a role.
pub fn sign_in_when_ready(far: &RemoteUser, flags: &[&str], person: &str) {
    let output = wait::wait_until("the provider answers", Duration::from_secs(60), || {
        let output = sign_in(far, flags, person);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (!said.contains("MM-1352")).then_some((output.status, said))
    });
    assert!(output.0.success(), "{}", output.1);
}

/// A cluster whose people sign in at the provider, and a machine where one of them does.
struct Place {
    _provider: Provider,
    dev: DevCluster,
    far: RemoteUser,
}

impl Place {
    /// The group `acme` has the role developer in its own scope.
    fn new() -> Self {
        let (provider, dev, far) = (provider(), DevCluster::start(&[]), RemoteUser::create());
        dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
        let scoped = ["--role", "developer", "--scope", "/acme"];
        let grant = ["grant", "create", "--who", "oidc:group:acme"];
        dev.json(&[&grant[..], &scoped].concat());
        let known = [
            "--oidc-issuer",
            &provider.issuer,
            "--oidc-client-id",
            "mintmark",
        ];
        dev.json(&[&["cluster", "settings"][..], &known].concat());
        let line = invitation_arguments(&dev, "try");
        far.json(&line.iter().map(String::as_str).collect::<Vec<_>>());
        let _provider = provider;
        Self {
            _provider,
            dev,
            far,
        }
    }

    fn sign_in(&self, person: &str) {
        sign_in_when_ready(&self.far, &[], person);
    }
}

#[test]
fn people_sign_in_at_a_provider_of_others() {
    let place = Place::new();
    let Place { dev, far, .. } = &place;
    let (domain, node) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    for (parent, path) in [
        (format!("spiffe://{domain}/acme/nodes"), "acme/db"),
        (node, "web"),
    ] {
        let id = format!("spiffe://{domain}/{path}");
        let named = ["--parent-id", &parent, "--spiffe-id", &id];
        let entry = ["entry", "create", "--selector", "unix:uid:4242"];
        dev.json(&[&entry[..], &named].concat());
    }

    place.sign_in("ada");
    let me = far.json(&["whoami"]);
    assert_eq!(
        (&me["name"], &me["roles"]),
        (&json!("ada"), &json!(["developer /acme"]))
    );
    // One of the team's entries, and none of the others.
    let seen = far.json(&["entry", "list"]);
    let seen = seen.as_array().unwrap().iter();
    let seen: Vec<_> = seen.map(|one| one["spiffe_id"].as_str().unwrap()).collect();
    assert_eq!(seen, [format!("spiffe://{domain}/acme/db")]);

    let output = sign_in(far, &[], "bob");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        said.contains("no grant") && said.contains("flow:browser"),
        "{said}"
    );
}

/// The token that the program of the guide gets, which has nothing of ours.
fn run_assistant(dev: &DevCluster, person: &str, service: &str) -> String {
    let files = Guide::read("docs/guides/delegation.md").files("Get a token");
    let packages = PythonEnvironment::create("spiffe", &["spiffe==0.3.2"]);
    let output = packages
        .python()
        .args(["-c", &files["assistant.py"], person, service])
        .env("SPIFFE_ENDPOINT_SOCKET", dev.endpoints().workload_socket)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The token that the guide's HTTP request gets.
fn run_curl(dev: &DevCluster, person: &str) -> String {
    let lines = indented_lines("docs/guides/delegation.md", "Get a token");
    let line = lines.iter().find(|line| line.starts_with("curl "));
    let socket = dev.endpoints().workload_socket;
    let socket = socket.strip_prefix("unix://").unwrap_or(&socket);
    let line = line
        .unwrap()
        .replace("/run/mintmark/agent/public/api.sock", socket)
        .replace(EXAMPLE_PERSON, person);
    let output = Command::new("sh").args(["-c", &line]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
    let token = answer["access_token"].as_str();
    token.unwrap_or_else(|| panic!("{answer}")).to_owned()
}

#[test]
fn a_program_acts_for_a_person_who_lets_it() {
    let place = Place::new();
    let Place { dev, far, .. } = &place;
    let (domain, node) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let assistant = format!("spiffe://{domain}/acme/assistant");
    let uid = std::fs::metadata("/proc/self").unwrap().uid();
    let selector = format!("unix:uid:{uid}");
    let named = ["--parent-id", &node, "--spiffe-id", &assistant];
    let entry = ["entry", "create", "--selector", &selector];
    dev.json(&[&entry[..], &named].concat());
    place.sign_in("ada");
    let ada = far.json(&["whoami"])["caller"].as_str().unwrap().to_owned();

    let mail = "https://mail.example.org";
    let act = ["jwt", "fetch", "--audience", mail, "--spiffe-id", &ada];
    let refusal = |dev: &DevCluster| {
        let output = dev.run(&act);
        assert!(!output.status.success());
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert!(refusal(dev).contains("MM-3417"));
    let delegation = ["delegation", "create", &assistant, "--audience", mail];
    let made = far.json(&delegation);
    assert_eq!(made["spiffe_id"], ada);
    let token = wait::wait_until("the agent knows the entry", Duration::from_secs(60), || {
        let output = dev.run(&[&act[..], &["-o", "json"]].concat());
        serde_json::from_slice::<Value>(&output.stdout).ok()
    });
    let by_command = token[0]["token"].as_str().unwrap().to_owned();
    let by_library = run_assistant(dev, &ada, mail);
    for token in [by_command, by_library, run_curl(dev, &ada)] {
        let valid = dev.json(&["jwt", "validate", "--audience", mail, &token]);
        let claims = &valid["claims"];
        assert_eq!(
            (&claims["sub"], &claims["act"]),
            (&json!(ada), &json!({ "sub": assistant }))
        );
        let life = claims["exp"].as_i64().unwrap() - claims["iat"].as_i64().unwrap();
        // `iat` is backdated by 10 s.
        assert!((11..=310).contains(&life), "{life}");
    }

    far.json(&["delegation", "end", &assistant]);
    assert!(refusal(dev).contains(&assistant));
    assert_eq!(far.json(&["delegation", "list"]), json!([]));
    // One record for each token names both.
    let issued = ["audit", "list", "--action", "jwt.issue", "-o", "json"];
    let output = dev.run(&[&issued[..], &["--spiffe-id", &ada]].concat());
    let leaves = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let accepted = leaves.map(Result::unwrap);
    let accepted: Vec<_> = accepted
        .filter(|leaf| leaf["decision"] == "accepted")
        .collect();
    assert_eq!(accepted.len(), 3, "{accepted:?}");
    for leaf in accepted {
        assert_eq!(
            (&leaf["subject"], &leaf["issuance"]["on_behalf_of"]),
            (&json!(assistant), &json!(ada))
        );
    }
}
