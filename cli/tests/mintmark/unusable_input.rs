//! Names, certificates and requests that cannot work are reported when they are given, and later by `doctor`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use mintmark_identity::pem;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, KeyUsagePurpose, date_time_ymd};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::apply::Cluster;

const CREATE: &str = "entry create --parent-id spiffe://example.org/node --selector unix:uid:7 --spiffe-id spiffe://example.org";
const MINT: &str = "x509 mint --spiffe-id spiffe://example.org/minted";

fn shell(directory: &Path, script: &str) {
    let output = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Returns the text of the findings with this ID, whatever the exit code.
fn findings(directory: &Path, line: &str, id: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mintmark"));
    command
        .env_clear()
        .current_dir(directory)
        .args(line.split(' '))
        .args(["-o", "json"]);
    let output = command.output().unwrap();
    assert!(!output.stdout.is_empty(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let all = [&report["warnings"], &report["findings"], &report]
        .into_iter()
        .find_map(Value::as_array);
    let matching = all.unwrap().iter().filter(|one| one["id"] == id);
    let fields = matching.flat_map(|one| [&one["what"], &one["severity"]]);
    Vec::from_iter(fields.map(|one| one.as_str().unwrap())).join(" ")
}

fn doctor(cluster: &Cluster, id: &str) -> String {
    findings(cluster.directory.path(), "doctor --config server.toml", id)
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in {text:?}");
}

/// Writes `NAME.pem` and `NAME.key`, valid between the two years.
fn write_certificate(directory: &Path, name: &str, is_ca: bool, (from, until): (i32, i32)) {
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
    (params.is_ca, params.key_usages) = match is_ca {
        true => (
            IsCa::Ca(BasicConstraints::Unconstrained),
            vec![KeyUsagePurpose::KeyCertSign],
        ),
        false => (IsCa::ExplicitNoCa, vec![KeyUsagePurpose::DigitalSignature]),
    };
    let write = |end, text| std::fs::write(directory.join(format!("{name}.{end}")), text).unwrap();
    write("pem", params.self_signed(&key).unwrap().pem());
    write("key", key.serialize_pem());
}

/// Starts a cluster, and has its CSR signed under a root that permits only `corp.test`. The chain is in `chain.p7b`.
fn cluster_with_signed_csr(ca: &Path, more: &str) -> Cluster {
    let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let sign = "openssl x509 -req -days 90 -extfile ca.ext";
    shell(ca, &format!(
        "printf 'basicConstraints=critical,CA:TRUE\\nkeyUsage=critical,keyCertSign\\n' > ca.ext
         openssl req -x509 {new_key} -keyout root.key -out root.pem -subj /CN=root -days 300 \
             -addext keyUsage=critical,keyCertSign -addext 'nameConstraints=critical,permitted;DNS:corp.test'
         openssl req -new {new_key} -keyout issuer.key -subj /CN=issuer | {sign} -CA root.pem -CAkey root.key > issuer.pem"
    ));
    let cluster = Cluster::with_configuration(&format!(
        "upstream.offline.roots = '{}/root.pem'\n{more}",
        ca.display()
    ));
    std::fs::write(ca.join("own.csr"), cluster.run(0, "authority csr").0).unwrap();
    shell(ca, &format!(
        "{sign} -in own.csr -CA issuer.pem -CAkey issuer.key > own.pem
         openssl crl2pkcs7 -nocrl -certfile root.pem -certfile own.pem -certfile issuer.pem -outform DER > chain.p7b"
    ));
    cluster.write("chain.p7b", std::fs::read(ca.join("chain.p7b")).unwrap());
    cluster
}

#[test]
fn a_pkcs7_chain_is_imported_in_every_encoding() {
    let ca = TempDir::new().unwrap();
    let cluster = cluster_with_signed_csr(ca.path(), "");
    let der = std::fs::read(ca.path().join("chain.p7b")).unwrap();
    cluster.write("cut.p7b", &der[..der.len() / 2]);
    cluster.refuses(2, "authority import cut.p7b", "truncated");
    // Nine certificates would exceed the servers' limit.
    let imported = cluster.json(0, "authority import chain.p7b chain.p7b chain.p7b");
    let of_ad_cs = pem::encode("CERTIFICATE", &der).replace('\n', "\r\n");
    let bare: String = of_ad_cs
        .lines()
        .filter(|line| !line.starts_with('-'))
        .collect();
    let utf16 = format!("\u{feff}{of_ad_cs}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let indefinite_length = [&[0x30, 0x80], &der[4..], &[0, 0]].concat();
    let texts = [
        pem::encode("PKCS7", &der),
        pem::encode("CMS", &der),
        of_ad_cs,
        bare,
    ];
    for content in texts
        .map(String::into_bytes)
        .into_iter()
        .chain([utf16, indefinite_length])
    {
        cluster.write("other.p7b", content);
        let again = cluster.json(0, "authority import other.p7b");
        assert_eq!(again["id"].as_str().unwrap(), imported["id"]);
    }
}

#[test]
fn names_that_an_upstream_forbids_are_reported_before_and_after_the_move() {
    let ca = TempDir::new().unwrap();
    let cluster = cluster_with_signed_csr(
        ca.path(),
        "istio = { dns_names = ['ca.mesh.test'], clusters.east = {} }",
    );
    cluster.run(
        0,
        &format!("{CREATE}/db --entry-id db --dns-name db.other.test --dns-name db.third.test"),
    );
    let checked = |id| findings(cluster.directory.path(), "config check server.toml", id);
    assert_contains(&checked("entry-names"), "db.other.test");
    assert_contains(&checked("certificate-names"), "ca.mesh.test");
    cluster.run(0, "governance enable --who oidc:group:admins");
    cluster.sign_in("admin");
    cluster.run(0, "governance approvals --require 1");
    cluster.write(
        "tool.yaml",
        "entries:\n- {spiffe_id: 'spiffe://example.org/tool', parent_id: 'spiffe://example.org/n', \
        selectors: ['unix:uid:8'], admin: true, dns_names: [tool.other.test]}",
    );
    cluster.run(8, "apply -f tool.yaml --context ci");

    cluster.refuses(0, "authority import chain.p7b", "db.other.test");
    assert_eq!(
        doctor(&cluster, "entry-names")
            .matches("db.other.test")
            .count(),
        1
    );
    assert_contains(&doctor(&cluster, "requests"), "tool.other.test");
    let request = cluster.json(0, "request list")[0]["id"].clone();
    cluster.run(0, &format!("request deny {}", request.as_str().unwrap()));
    assert_eq!(doctor(&cluster, "requests"), "");
    let permitted = "permit only names under corp.test";
    cluster.refuses(
        2,
        &format!("{CREATE}/web --dns-name web.other.test"),
        permitted,
    );
    cluster.refuses(2, "entry update db --dns-name db.fourth.test", permitted);
    cluster.run(
        0,
        "entry update db --dns-name db.third.test --selector unix:uid:9",
    );
    cluster.run(0, "entry update db --dns-name db.corp.test");
    assert_eq!(doctor(&cluster, "entry-names"), "");

    let has_moved = (0..300).any(|_| {
        std::thread::sleep(Duration::from_millis(200));
        let minted = cluster.json(0, &format!("{MINT} --dns-name a.corp.test"));
        minted["certificate_pem"]
            .to_string()
            .matches("BEGIN")
            .count()
            > 1
    });
    assert!(has_moved);
    cluster.refuses(2, &format!("{MINT} --dns-name a.other.test"), permitted);
}

#[test]
fn a_forbidden_istio_name_does_not_leave_the_server_without_an_svid() {
    let ca = TempDir::new().unwrap();
    shell(
        ca.path(),
        "umask 077; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out root \
         -subj /CN=root -addext keyUsage=critical,keyCertSign -addext 'nameConstraints=critical,permitted;DNS:corp.test'",
    );
    let cluster = Cluster::with_configuration(&format!(
        "upstream.disk = {{ certificate = '{0}/root', key = '{0}/key' }}\n\
         istio = {{ dns_names = ['ca.mesh.test'], clusters.east = {{}} }}",
        ca.path().display()
    ));
    // Signing in needs a TLS connection.
    cluster.run(0, "governance enable --who oidc:group:admins");
    cluster.sign_in("auditor");
    assert_contains(&doctor(&cluster, "certificate-names"), "ca.mesh.test");
}

#[test]
fn names_that_would_not_work_as_given_are_reported_until_the_list_is_cleared() {
    let cluster = Cluster::with_configuration("");
    let address = "looks like an IP address";
    cluster.refuses(
        0,
        &format!("{CREATE}/db --entry-id db --dns-name 10.0.0.1 --federates-with b.test"),
        address,
    );
    assert_contains(&doctor(&cluster, "entry-names"), address);
    for name in ["10.0.0.1", "::1"] {
        cluster.refuses(2, &format!("{MINT} --dns-name {name}"), address);
    }
    cluster.refuses(
        2,
        "entry update db --dns-name= --dns-name a.test",
        "not a DNS name",
    );
    cluster.run(2, "entry update db --selector=");
    let cleared = cluster.json(0, "entry update db --dns-name=");
    assert_eq!(
        [&cleared["dns_names"], &cleared["federates_with"]],
        [&json!([]), &json!(["b.test"])]
    );
    assert_eq!(
        cluster.json(0, "entry update db --federates-with=")["federates_with"],
        json!([])
    );
    assert_eq!(doctor(&cluster, "entry-names"), "");

    let long = format!(" --dns-name {0}.{0}.{0}.{0}", "a".repeat(61));
    for command in [MINT, "entry update db"] {
        // The largest list that is accepted can really be signed.
        cluster.refuses(
            0,
            &format!("{command}{}", long.repeat(57)),
            "no common name",
        );
        cluster.refuses(2, &format!("{command}{}", long.repeat(58)), "has room for");
    }
}

#[test]
fn an_expired_bundle_is_reported_until_it_is_replaced() {
    let cluster = Cluster::with_configuration("");
    write_certificate(cluster.directory.path(), "old", true, (2000, 2001));
    write_certificate(cluster.directory.path(), "new", true, (2000, 2999));
    let expired = "expired at 2001";
    cluster.write(
        "b.yaml",
        "federations:\n- {trust_domain: b.test, bundle_file: old.pem}",
    );
    cluster.refuses(0, "apply -f b.yaml", expired);
    cluster.refuses(0, "federation create b.test --bundle old.pem", expired);
    assert_eq!(cluster.json(0, "federation list")[0]["state"], "expired");
    assert_contains(&doctor(&cluster, "federation-keys"), expired);
    shell(cluster.directory.path(), "cat old.pem new.pem > both.pem");
    cluster.run(0, "federation create b.test --bundle both.pem");
    assert_eq!(doctor(&cluster, "federation-keys"), "");
}

#[test]
fn a_role_request_that_cannot_succeed_is_reported_and_ends_with_its_period() {
    let cluster = Cluster::with_configuration("");
    cluster.run(0, "governance enable --who oidc:group:admins");
    cluster.sign_in("auditor");
    cluster.run(0, "governance approvals --require 1");
    let elevate = "request elevate --context ci --role security --until";
    cluster.refuses(2, &format!("{elevate} 2020-01-01"), "in the past");
    cluster.refuses(4, &format!("{elevate} 5s"), "period expired");
    assert_eq!(cluster.json(0, "request list"), json!([]));
}

/// Writes expired, current and future CAs, client certificates and kubeconfigs.
fn write_credentials(at: &Path) {
    for (name, years) in [
        ("old", (2000, 2001)),
        ("good", (2000, 2999)),
        ("early", (2998, 2999)),
    ] {
        write_certificate(at, &format!("{name}-ca"), true, years);
        write_certificate(at, name, false, years);
        let kubeconfig = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1", "certificate-authority": "good-ca.pem"}}],
            "users": [{"name": "u", "user": {"client-certificate": format!("{name}.pem"), "client-key": format!("{name}.key")}}],
        });
        std::fs::write(at.join(format!("{name}.yaml")), kubeconfig.to_string()).unwrap();
    }
    shell(
        at,
        "cat old-ca.pem good-ca.pem > both.pem; cat good.pem old-ca.pem > chain.pem",
    );
}

#[test]
fn configured_certificates_and_names_are_reported_until_they_are_replaced() {
    let directory = TempDir::new().unwrap();
    let at = directory.path();
    write_credentials(at);
    let server = |more: &str| {
        format!(
            "listen = {{ api = '127.0.0.1:1', peer = '127.0.0.1:2', admin_socket = '@/s' }}\n{more}"
        )
    };
    let agent = |bundle: &str, certificate: &str, key: &str| {
        format!(
            "server_addresses = ['127.0.0.1:1']\nkeys_dir = '@/keys'\nsocket_path = '@/api/s'\nadmin_socket_path = '@/s'\n\
         trust_bundle_path = '@/{bundle}.pem'\n\
         attestation.x509pop = {{ certificate_path = '@/{certificate}.pem', private_key_path = '@/{key}.key' }}"
        )
    };
    let write = |domain: &str, settings: &str| {
        let text = format!("trust_domain = '{domain}'\ndata_dir = '@/data'\n{settings}");
        std::fs::write(
            at.join("some.toml"),
            text.replace('@', at.to_str().unwrap()),
        )
        .unwrap();
    };
    for (settings, expected) in [
        (
            server("attestation.x509pop.ca_bundle_paths = ['@/good-ca.pem']"),
            "",
        ),
        (
            server("attestation.x509pop.ca_bundle_paths = ['@/both.pem']"),
            "certificate 1 is ignored",
        ),
        (
            server("attestation.x509pop.ca_bundle_paths = ['@/good.pem']"),
            "not a CA",
        ),
        (
            server("attestation.tpm.ca_bundle_paths = ['@/old-ca.pem']"),
            "",
        ),
        (server("federation.ca = '@/both.pem'"), ""),
        (server("federation.ca = '@/old-ca.pem'"), "expired at"),
        (server("kubernetes.kubeconfig = '@/good.yaml'"), ""),
        (server("kubernetes.kubeconfig = '@/old.yaml'"), "expired at"),
        (agent("good-ca", "good", "good"), ""),
        (agent("old-ca", "good", "good"), "trust_bundle_path"),
        (agent("good-ca", "good", "old"), "does not match the key"),
        (agent("good-ca", "early", "early"), "not valid before"),
        (
            agent("good-ca", "chain", "good"),
            "2001-01-01T00:00:00Z warning",
        ),
        (agent("good-ca", "good-ca", "good-ca"), "digitalSignature"),
    ] {
        write("example.org", &settings);
        for line in ["config check some.toml", "doctor --config some.toml"] {
            let found = findings(at, line, "certificates");
            assert_eq!(
                found.is_empty(),
                expected.is_empty(),
                "{line}: {settings}: {found}"
            );
            assert_contains(&found, expected);
        }
    }
    for (domain, is_usable) in [("example.org.", false), ("example.org", true)] {
        write(domain, &server(""));
        assert_eq!(
            findings(at, "config check some.toml", "certificate-names").is_empty(),
            is_usable
        );
    }
}
