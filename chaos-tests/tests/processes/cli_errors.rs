//! Tests CLI errors with the real binary: each code of `docs/errors.md`, with its exit code. Errors
//! that need a broken daemon use a fake one.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::time::Duration;

use chaos_tests::real_processes::broken_daemon::{BrokenDaemon, CannedAnswer};
use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::failed_command::{alone_fails, command, fails, text};
use chaos_tests::real_processes::wait;
use mintmark_proto::mintmark::audit::v1::{LogInfo, TailResponse};
use mintmark_tlog::note::NoteSigner;
use prost::Message as _;
use tonic::Code;

const PATIENCE: Duration = Duration::from_secs(90);

#[test]
fn wrong_words_and_absent_daemons_are_named() {
    alone_fails(&["entry", "list", "--nope"], "MM-3004", 2);
    alone_fails(&["dev", "--exec"], "MM-3004", 2);
    let absent = ["entry", "list", "--mintmark-dir", "/nonexistent"];
    alone_fails(&absent, "MM-3020", 5);
    let socket = ["entry", "list", "--server-socket", "/nonexistent.sock"];
    alone_fails(&socket, "MM-3021", 5);
    let fetch = ["x509", "fetch", "--socket"];
    alone_fails(&[&fetch[..], &["tcp:no"]].concat(), "MM-3401", 2);
    let nobody = "unix:///nonexistent/api.sock";
    alone_fails(&[&fetch[..], &[nobody]].concat(), "MM-3410", 5);
    alone_fails(&["x509", "inspect", "/nonexistent"], "MM-3003", 2);
    let stranger = ["exchange", "--server", "127.0.0.1:1", "--", "true"];
    alone_fails(&stranger, "MM-3670", 2);
}

#[test]
fn help_explains_an_error_code() {
    let output = command(&["help", "mm-3203"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("MM-3203: "), "{text}");
    assert!(text.contains("(2).\nnext: "), "{text}");
}

#[test]
fn variables_of_two_clusters_are_noticed() {
    let scratch = tempfile::tempdir().unwrap();
    std::fs::write(scratch.path().join("endpoints.json"), "{}").unwrap();
    let socket = format!("unix://{}/public/api.sock", scratch.path().display());
    let output = command(&["x509", "fetch"])
        .env("MINTMARK_DIR", "/nonexistent")
        .env("SPIFFE_ENDPOINT_SOCKET", socket)
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let warning =
        "warning: MINTMARK_DIR is /nonexistent, but the Workload API belongs to the cluster in";
    assert!(said.contains(warning), "{said}");
}

#[test]
fn output_that_cannot_be_written_is_an_error() {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full");
    let output = command(&["version"])
        .stdout(full.unwrap())
        .output()
        .unwrap();
    fails(&output, "MM-3001", 1);
}

#[test]
fn certificates_that_are_none_or_no_svids_are_told_apart() {
    let scratch = tempfile::tempdir().unwrap();
    let junk = scratch.path().join("junk.der");
    std::fs::write(&junk, [0x30, 0x03, 1, 2, 3]).unwrap();
    alone_fails(&["x509", "inspect", text(&junk)], "MM-3428", 8);

    let plain = rcgen::generate_simple_self_signed(vec!["example.org".to_owned()]).unwrap();
    let file = scratch.path().join("plain.pem");
    std::fs::write(&file, plain.cert.pem()).unwrap();
    let verify = ["x509", "verify", text(&file), "--bundle", text(&file)];
    alone_fails(&verify, "MM-3427", 8);
}

#[test]
fn a_development_cluster_refuses_what_it_cannot_start_from() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = |name: &str| scratch.path().join(name);
    alone_fails(&["dev", "--dir", "/proc/self/nowhere"], "MM-3100", 1);
    let long = dir(&"long".repeat(40));
    alone_fails(&["dev", "--dir", text(&long)], "MM-3101", 2);
    let unreadable = dir("unreadable");
    std::fs::create_dir(&unreadable).unwrap();
    std::fs::write(unreadable.join("dev.json"), "{").unwrap();
    alone_fails(&["dev", "--dir", text(&unreadable)], "MM-3102", 2);
    let ttl = ["dev", "--x509-ttl", "10m", "--ca-ttl", "11m"];
    alone_fails(&ttl, "MM-3106", 2);
    let run = ["dev", "--exec", "--", "no-such-command-at-all"];
    let output = command(&run).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(127), "{said}");
    assert!(said.contains("error[MM-3131]: "), "{said}");
}

/// Waits until the cluster reports this error code and exits.
fn ended(dev: DevCluster, code: &str) {
    let said = || dev.output();
    wait::wait_until("the cluster ends", PATIENCE, || {
        said().contains(&format!("error[{code}]: ")).then_some(())
    });
    assert_eq!(dev.wait_until_ended().code(), Some(1));
}

#[test]
fn a_development_cluster_says_which_of_its_daemons_ended() {
    let dev = DevCluster::start(&[]);
    let agent = u32::try_from(dev.endpoints().agent_pid).unwrap();
    send_signal(agent, "KILL");
    ended(dev, "MM-3122");

    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    let dev = DevCluster::start_in(temporary.path(), &["--trust-domain", "example.org"]);
    let server = u32::try_from(dev.endpoints().servers[0].pid).unwrap();
    send_signal(server, "KILL");
    ended(dev, "MM-3123");

    // The directory that is left is one of another trust domain, and of a server that cannot start.
    let dir = text(temporary.path());
    let other = ["dev", "--dir", dir, "--trust-domain", "other.org"];
    alone_fails(&other, "MM-3105", 6);
    let config = temporary.path().join("config/server-1.toml");
    let lonely = [
        "server",
        "run",
        "--exit-with-parent",
        "--config",
        text(&config),
    ];
    let output = command(&lonely).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("MM-3112"), "{said}");
    std::fs::write(&config, "trust_domian = \"example.org\"\n").unwrap();
    let output = command(&["dev", "--dir", dir]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("error[MM-3121]: "), "{said}");
}

#[test]
fn a_description_of_the_cluster_that_cannot_be_written_ends_it() {
    let temporary = tempfile::Builder::new().prefix("mm").tempdir().unwrap();
    // A directory occupies the file's path.
    std::fs::create_dir_all(temporary.path().join("endpoints.json/in")).unwrap();
    let output = command(&["dev", "--dir", text(temporary.path())]).output();
    let output = output.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("error[MM-3103]: "), "{said}");
}

/// Runs a command of a working cluster that has to fail.
#[track_caller]
fn refused(dev: &DevCluster, arguments: &[&str], code: &str, exit: i32) {
    fails(&dev.run(arguments), code, exit);
}

#[test]
fn what_a_working_cluster_refuses_has_its_code() {
    let dev = DevCluster::start(&[]);
    let scratch = tempfile::tempdir().unwrap();
    let written = scratch.path().join("svid");
    dev.json(&["x509", "fetch", "--write", text(&written)]);
    let (svid, bundle) = (written.join("svid.0.pem"), written.join("bundle.0.pem"));
    let (svid, bundle) = (text(&svid), text(&bundle));
    let verify = ["x509", "verify", svid, "--bundle"];
    dev.json(&[&verify[..], &[bundle]].concat());
    let hybrid = [&verify[..], &[bundle, "--require-hybrid"]].concat();
    refused(&dev, &hybrid, "MM-3422", 8);
    refused(&dev, &[&verify[..], &[svid]].concat(), "MM-3423", 8);
    let nowhere = ["x509", "fetch", "--write", "/proc/self/nowhere"];
    refused(&dev, &nowhere, "MM-3416", 1);

    let id = format!("spiffe://{}/minted", dev.endpoints().trust_domain);
    let mint = ["x509", "mint", "--spiffe-id", &id];
    let names = [&mint[..], &["--dns-name", "höst"]].concat();
    refused(&dev, &names, "MM-3425", 2);
    let foreign = ["x509", "mint", "--spiffe-id", "spiffe://other.org/a"];
    refused(&dev, &foreign, "MM-3015", 2);

    refused(&dev, &["issuer", "add", "ci"], "MM-3673", 2);
    let setup = ["oidc", "setup", "aws", "--spiffe-id", &id];
    refused(&dev, &setup, "MM-3674", 3);
    refused(&dev, &["exchange", "--", "true"], "MM-3671", 3);

    let log = dev.json(&["audit", "verify"]);
    let origin = log["origin"].as_str().unwrap();
    let other = NoteSigner::from_seed(origin, &[7; 32]).unwrap();
    let other = other.verifier().to_string();
    refused(&dev, &["audit", "verify", "--vkey", &other], "MM-3501", 8);
    refused(&dev, &["audit", "verify", "--vkey", "key"], "MM-3503", 2);

    let own = [
        "entry",
        "list",
        "--spiffe-id",
        &dev.endpoints().workload_spiffe_id,
    ];
    let own = dev.json(&own);
    dev.json(&["entry", "delete", own[0]["id"].as_str().unwrap()]);
    wait::wait_until("the agent has dropped the entry", PATIENCE, || {
        let output = dev.run(&["x509", "fetch", "-o", "json"]);
        (!output.status.success()).then(|| fails(&output, "MM-3411", 4))
    });
}

#[test]
fn entries_that_are_not_written_as_they_must_be_are_refused() {
    let dev = DevCluster::start(&[]);
    let create = ["entry", "create"];
    let entry = [
        "--parent-id",
        "spiffe://example.org/node",
        "--spiffe-id",
        "spiffe://example.org/web",
        "--selector",
    ];
    refused(&dev, &[&create[..], &entry[..4]].concat(), "MM-3205", 2);
    let selector = [&create[..], &entry, &["uid"]].concat();
    refused(&dev, &selector, "MM-3202", 2);
    let long = ["unix:uid:1", "--x509-svid-ttl", "2147483648s"];
    refused(&dev, &[&create[..], &entry, &long].concat(), "MM-3204", 2);
    let past = ["unix:uid:1", "--expires-at", "2020-01-31"];
    refused(&dev, &[&create[..], &entry, &past].concat(), "MM-3206", 2);
    let scratch = tempfile::tempdir().unwrap();
    let file = scratch.path().join("entries.yaml");
    std::fs::write(&file, "entries: 7\n").unwrap();
    let from_file = [&create[..], &["--file", text(&file)]].concat();
    refused(&dev, &from_file, "MM-3201", 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_broken_server_answers_is_passed_on_with_its_code() {
    let cases = [
        (Code::PermissionDenied, "MM-3011", 4),
        (Code::Unavailable, "MM-3012", 5),
        (Code::DeadlineExceeded, "MM-3014", 7),
        (Code::Internal, "MM-3016", 1),
    ];
    for (grpc, code, exit) in cases {
        let server = BrokenDaemon::start(move |_| CannedAnswer::Status(grpc)).await;
        let list = ["entry", "list", "--server-socket", server.path()];
        alone_fails(&list, code, exit);
    }
    let server = BrokenDaemon::start(|_| CannedAnswer::Message(Vec::new())).await;
    let ask = |arguments: &[&str], code, exit| {
        let arguments = [arguments, &["--server-socket", server.path()]].concat();
        alone_fails(&arguments, code, exit);
    };
    ask(&["bundle", "show"], "MM-3301", 1);
    let id = ["--spiffe-id", "spiffe://example.org/a"];
    ask(&[&["x509", "mint"], &id[..]].concat(), "MM-3426", 1);
    let mint = [&["jwt", "mint", "--audience", "a"], &id[..]].concat();
    ask(&mint, "MM-3403", 1);

    let server = BrokenDaemon::start(|method| {
        let info = LogInfo {
            size: 1,
            ..LogInfo::default()
        };
        let leaves = TailResponse {
            leaves: vec![vec![0xff]],
            tree_size: 1,
            ..TailResponse::default()
        };
        CannedAnswer::Message(match method {
            "GetLogInfo" => info.encode_to_vec(),
            _ => leaves.encode_to_vec(),
        })
    })
    .await;
    let tail = ["audit", "tail", "--server-socket", server.path()];
    alone_fails(&tail, "MM-3502", 8);
}
