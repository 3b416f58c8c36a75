//! The errors that commands report for the answers of a broken agent.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use chaos_tests::real_processes::broken_daemon::{BrokenDaemon, CannedAnswer};
use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::failed_command::{alone_fails, command, fails, text};
use mintmark_proto::spiffe::workload::{X509svid, X509svidResponse};
use prost::Message as _;
use tonic::Code;

/// An SVID as a working agent gives it, of the cluster's own user.
fn svid_of(dev: &DevCluster, directory: &Path) -> X509svid {
    dev.json(&["x509", "fetch", "--write", text(directory)]);
    let file = |name: &str| -> PathBuf { directory.join(name) };
    let certificates = |name: &str| {
        use rustls_pki_types::CertificateDer;
        use rustls_pki_types::pem::PemObject as _;
        CertificateDer::pem_file_iter(file(name))
            .unwrap()
            .flat_map(|certificate| certificate.unwrap().to_vec())
            .collect::<Vec<u8>>()
    };
    let key = {
        use rustls_pki_types::PrivateKeyDer;
        use rustls_pki_types::pem::PemObject as _;
        PrivateKeyDer::from_pem_file(file("svid.0.key")).unwrap()
    };
    X509svid {
        spiffe_id: dev.endpoints().workload_spiffe_id,
        x509_svid: certificates("svid.0.pem"),
        x509_svid_key: key.secret_der().to_vec(),
        bundle: certificates("bundle.0.pem"),
        ..X509svid::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_broken_agent_answers_is_not_taken_for_an_svid() {
    let fetch = |agent: &BrokenDaemon, code, exit| {
        let address = format!("unix://{}", agent.path());
        alone_fails(&["x509", "fetch", "--socket", &address], code, exit);
    };
    let cases = [
        (Code::PermissionDenied, "MM-3411", 4),
        (Code::Unavailable, "MM-3412", 5),
        (Code::DeadlineExceeded, "MM-3413", 7),
        (Code::InvalidArgument, "MM-3414", 2),
        (Code::Internal, "MM-3415", 1),
    ];
    for (grpc, code, exit) in cases {
        let agent = BrokenDaemon::start(move |_| CannedAnswer::Status(grpc)).await;
        fetch(&agent, code, exit);
    }
    let agent = BrokenDaemon::start(|_| CannedAnswer::Status(Code::PermissionDenied)).await;
    let address = format!("unix://{}", agent.path());
    let person = format!("spiffe://example.org/mintmark/operator/{}", "ab".repeat(16));
    let act = ["jwt", "fetch", "--audience", "a", "--spiffe-id", &person];
    let act = [&act[..], &["--socket", &address]].concat();
    alone_fails(&act, "MM-3417", 4);
    let silent = BrokenDaemon::start(|_| CannedAnswer::Silence).await;
    let address = format!("unix://{}", silent.path());
    let waiting = command(&["jwt", "fetch", "--audience", "a", "--socket", &address])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let dev = DevCluster::start(&[]);
    let first = svid_of(&dev, &scratch.path().join("first"));
    let swapped = X509svid {
        x509_svid_key: rcgen::KeyPair::generate().unwrap().serialize_der(),
        ..first.clone()
    };
    for (svid, good) in [(first, true), (swapped, false)] {
        let answer = X509svidResponse {
            svids: vec![svid],
            ..X509svidResponse::default()
        };
        let answer = answer.encode_to_vec();
        let agent = BrokenDaemon::start(move |_| CannedAnswer::Message(answer.clone())).await;
        if good {
            let address = format!("unix://{}", agent.path());
            let output = command(&["x509", "fetch", "--socket", &address]).output();
            assert!(output.unwrap().status.success(), "the stand-in speaks well");
        } else {
            fetch(&agent, "MM-3424", 8);
        }
    }
    fails(&waiting.wait_with_output().unwrap(), "MM-3413", 7);
}
