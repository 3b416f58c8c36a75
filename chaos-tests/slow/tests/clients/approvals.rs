//! The guide to approvals, typed line by line: from a new cluster to an authority that two people have revoked.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStderr, Output, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::guide::Guide;
use chaos_tests::real_processes::remote_user::{RemoteUser, invitation_arguments};
use chaos_tests::real_processes::wait;

use super::sign_in::{Provider, provider, sign_in_when_ready};

const GUIDE: &str = "docs/guides/approvals.md";
const HEADINGS: [&str; 3] = [
    "1. A cluster and an identity provider",
    "2. Two people",
    "3. A revocation",
];
/// The guide's commands that the test replaces with its own setup.
const STOOD_IN: [&str; 4] = [
    "mintmark dev --dir ./try --trust-domain try.example",
    "export MINTMARK_DIR=$PWD/try",
    "npm install oidc-provider@9.16.1",
    "node provider.mjs",
];
const ISSUER: &str = "http://127.0.0.1:9000";
const PATIENCE: Duration = Duration::from_secs(90);

/// A command that waits for an approval.
struct WaitingCommand {
    child: Child,
    request: String,
    /// Open until the command ends: it has more to say.
    said: Lines<BufReader<ChildStderr>>,
}

/// A user who follows the guide, with one terminal on the server's machine and one elsewhere.
struct GuideReader {
    provider: Provider,
    dev: DevCluster,
    far: RemoteUser,
    /// The authority whose key has leaked.
    authority: String,
    waiting: Option<WaitingCommand>,
}

impl GuideReader {
    fn new() -> Self {
        let dev = DevCluster::start(&["--trust-domain", "try.example"]);
        let all = dev.json(&["authority", "list"]);
        let mut all = all.as_array().unwrap().iter();
        let active = all.find(|one| one["kind"] == "x509" && one["state"] == "active");
        let authority = active.unwrap()["id"].as_str().unwrap().to_owned();
        Self {
            provider: provider(),
            dev,
            far: RemoteUser::create(),
            authority,
            waiting: None,
        }
    }

    fn type_line(&mut self, line: &str) {
        let line = line.replace(ISSUER, &self.provider.issuer);
        let line = line.replace("AUTHORITY_ID", &self.authority);
        let words = split_words(&line);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (program, command) = words.split_first().unwrap();
        assert_eq!(*program, "mintmark", "the test does not know this: {line}");
        match command {
            ["context", "invite", "--name", name] => {
                let printed = invitation_arguments(&self.dev, name);
                let printed: Vec<&str> = printed.iter().map(String::as_str).collect();
                check_success(&line, &self.far.run(&printed));
            }
            ["login", "--context", person] => {
                sign_in_when_ready(&self.far, &["--context", person], person);
            }
            ["authority", "taint" | "revoke", ..] => self.ask(command),
            ["request", "approve", "REQUEST_ID", approver @ ..] => self.approve(approver),
            _ if command.contains(&"--context") => check_success(&line, &self.far.run(command)),
            _ => check_success(&line, &self.dev.run(command)),
        }
    }

    /// Starts a command, and reads which request has to be approved.
    fn ask(&mut self, command: &[&str]) {
        let mut started = self.far.command(command);
        started.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = started.spawn().unwrap();
        let mut said = BufReader::new(child.stderr.take().unwrap()).lines();
        let request = said.by_ref().map_while(Result::ok).find_map(|line| {
            let (_, id) = line.trim().split_once("mintmark request approve ")?;
            Some(id.to_owned())
        });
        self.waiting = Some(WaitingCommand {
            child,
            request: request.expect("somebody else has to approve it"),
            said,
        });
    }

    /// Approves the request that the other terminal is waiting for, which then continues
    /// automatically.
    fn approve(&mut self, approver: &[&str]) {
        let waiting = self.waiting.take();
        let mut waiting = waiting.expect("a command waits");
        // There is no user to answer a prompt.
        let approve = ["request", "approve", &waiting.request, "--yes"];
        let done = self.far.json(&[&approve[..], approver].concat());
        assert_eq!(done["state"], "done");
        let left: Vec<String> = waiting.said.map_while(Result::ok).collect();
        assert!(waiting.child.wait().unwrap().success(), "{left:?}");
        // It takes seconds, as a reader does.
        wait::wait_until("another authority signs", PATIENCE, || {
            let states = self.dev.json(&["authority", "list"]);
            let mut states = states.as_array().unwrap().iter();
            let is_active = |one: &serde_json::Value| {
                one["id"] == self.authority.as_str() && one["state"] == "active"
            };
            (!states.any(is_active)).then_some(())
        });
    }
}

/// The words of a line, of which some are in single quotes.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (number, part) in line.split('\'').enumerate() {
        if number % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

fn check_success(line: &str, output: &Output) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{line}\n{said}");
}

#[test]
fn two_people_revoke_an_authority_by_the_guide() {
    let guide = Guide::read(GUIDE);
    let lines: Vec<&str> = HEADINGS
        .iter()
        .flat_map(|one| guide.commands(one))
        .collect();
    for line in STOOD_IN {
        assert!(lines.contains(&line), "{line} is not in the guide any more");
    }
    let mut reader = GuideReader::new();
    let typed = lines.iter().filter(|line| !STOOD_IN.contains(line));
    for line in typed {
        reader.type_line(line);
    }
    // "Ada approves that too."
    reader.approve(&["--context", "ada"]);
    let listed = reader.dev.json(&["authority", "list"]);
    let mut listed = listed.as_array().unwrap().iter();
    let is_left = |one: &serde_json::Value| {
        one["id"] == reader.authority.as_str() && one["state"] != "revoked"
    };
    assert!(!listed.any(is_left), "it is revoked");
}
