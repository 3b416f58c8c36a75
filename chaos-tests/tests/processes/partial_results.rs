//! Commands report what they drop, shorten or skip, and `doctor` reports what stays that way.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::partners::finding;
use chaos_tests::real_processes::wait;
use serde_json::{Value, json};

/// Runs a command that must succeed, and returns its JSON output and its stderr.
fn run(dev: &DevCluster, line: &str) -> (Value, String) {
    let arguments = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
    let output = dev.run(&arguments);
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{line}: {stderr}");
    (serde_json::from_slice(&output.stdout).unwrap(), stderr)
}

/// Returns the command's only warning, which must be both in its JSON output and on stderr.
fn warning(dev: &DevCluster, line: &str) -> String {
    let (output, stderr) = run(dev, line);
    let warnings = output["warnings"].as_array();
    assert_eq!(warnings.map(Vec::len), Some(1), "{line}: {output}");
    let warning = output["warnings"][0].as_str().unwrap();
    assert!(stderr.contains(&format!("warning: {warning}")), "{stderr}");
    warning.to_owned()
}

fn write(dev: &DevCluster, name: &str, content: &str) -> String {
    let path = dev.directory().join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

fn stdout(dev: &DevCluster, arguments: &[&str]) -> String {
    String::from_utf8(dev.run(arguments).stdout).unwrap()
}

#[test]
fn partial_results_are_reported_until_they_are_corrected() {
    let dev = DevCluster::start(&["--trust-domain", "example.test", "--ca-ttl", "24h"]);
    assert_eq!(finding(&dev, "restore"), None, "no restore was tried");
    entry_ttl(&dev);
    import(&dev);
    partner_bundle(&dev);
    issuer_keys(&dev);
    duplicate_hint(&dev);
    list_limit(&dev);
    minted_ttl(&dev);
}

fn entry_ttl(dev: &DevCluster) {
    let (_, id) = dev.register("batch", &["--x509-svid-ttl", "5h"]);
    let found = finding(dev, "entry-ttls").unwrap();
    assert_eq!(found["severity"], "warning", "{found}");
    let parts = Vec::from_iter(found["fix"].as_str().unwrap().split('`'));
    let advice = format!("{} {}", parts[1], parts[3]);
    assert!(advice.contains(&id), "{advice}");
    run(dev, advice.strip_prefix("mintmark ").unwrap());
    assert_eq!(finding(dev, "entry-ttls"), None);
}

fn import(dev: &DevCluster) {
    let entry = json!({
        "spiffe_id": "spiffe://example.test/imported",
        "parent_id": "spiffe://example.test/node/a",
        "selectors": ["unix:uid:7"],
        "jwt_svid_ttl": 86_400,
    });
    let records = json!([
        {"entries": [entry], "next_page_token": "2"},
        {"trust_domain": "plain.test", "bundle_endpoint_url": "http://127.0.0.1:1"},
        {"keys": [{"use": "sig"}]},
    ]);
    let file = write(dev, "spire.json", &records.to_string());
    let (planned, planned_stderr) = run(dev, &format!("import spire {file} --dry-run"));
    let (done, stderr) = run(dev, &format!("import spire {file}"));
    assert_eq!(planned_stderr, stderr);
    assert_eq!(planned["left_out"], done["left_out"]);
    for skipped in ["further entries", "plain.test", "keys[0]"] {
        assert!(done["left_out"].to_string().contains(skipped), "{done}");
        assert!(stderr.contains(skipped), "{stderr}");
    }
    assert!(done["notes"].to_string().contains("/imported"), "{done}");
}

fn partner_bundle(dev: &DevCluster) {
    let accept = |content: &str| {
        let file = write(dev, "partner", content);
        format!("federation accept partner.test --bundle {file}")
    };
    let own = stdout(dev, &["bundle", "show", "--format", "spiffe"]);
    assert!(warning(dev, &accept(&own)).contains("an authority of spiffe://example.test"));
    let partner = DevCluster::start(&["--trust-domain", "partner.test"]);
    let document = stdout(&partner, &["bundle", "show", "--format", "spiffe"]);
    let pem = stdout(&partner, &["bundle", "show"]);
    let with_unknown_key = document.replacen('[', r#"[{"use":"sig"},"#, 1);
    assert!(warning(dev, &accept(&with_unknown_key)).contains("keys[0]"));
    assert!(warning(dev, &accept(&pem)).contains("no JWT authorities"));
    let key = "-----BEGIN PUBLIC KEY-----\nAQI=\n-----END PUBLIC KEY-----\n";
    assert!(warning(dev, &accept(&format!("{pem}{key}"))).contains("PUBLIC KEY"));
    assert_eq!(run(dev, &accept(&document)).0.get("warnings"), None);

    let other = json!({"trust_domain": "partner.test", "x509_authorities": []});
    let file = write(dev, "others.json", &other.to_string());
    let (imported, _) = run(dev, &format!("import spire {file}"));
    let different = imported["different"].to_string();
    assert!(different.contains("partner.test"), "{imported}");
}

fn issuer_keys(dev: &DevCluster) {
    let add = |keys: &str| {
        let file = write(dev, "keys.json", keys);
        let url = "https://127.0.0.1:1";
        run(
            dev,
            &format!("issuer add prod --platform kubernetes --url {url} --keys {file} --replace"),
        );
        finding(dev, "issuer-keys")
    };
    let keys = stdout(dev, &["bundle", "show", "--format", "jwks"]);
    let found = add(&keys.replacen('[', r#"[{"kty":"unknown"},"#, 1)).unwrap();
    assert!(found["what"].to_string().contains("keys[0]"), "{found}");
    assert_eq!(add(&keys), None);
}

fn duplicate_hint(dev: &DevCluster) {
    dev.register("first", &["--hint", "same"]);
    dev.register("second", &["--hint", "same"]);
    let explain = format!("explain --pid {}", std::process::id());
    wait::wait_until("the hint is reported", Duration::from_secs(60), || {
        let matches = run(dev, &explain).0["matches"].to_string();
        matches.contains("its own hint").then_some(())
    });
}

fn list_limit(dev: &DevCluster) {
    for name in ["a", "b"] {
        dev.register(name, &["--expires-at", "1h"]);
    }
    let (listed, stderr) = run(dev, "expiring --limit 1");
    assert_eq!(listed.as_array().unwrap().len(), 1);
    assert!(stderr.contains("the list is truncated after"), "{stderr}");
    assert_eq!(run(dev, "expiring").1, "");
}

fn minted_ttl(dev: &DevCluster) {
    let id = "--spiffe-id spiffe://example.test/ops";
    let mints = [
        format!("x509 mint {id}"),
        format!("jwt mint {id} --audience a"),
    ];
    for mint in &mints {
        let (minted, stderr) = run(dev, &format!("{mint} --ttl 4h"));
        assert_eq!((minted.get("warnings"), stderr.as_str()), (None, ""));
        assert!(warning(dev, &format!("{mint} --ttl 5h")).contains("ttl.ca"));
    }
    // The active authority keeps its expiry.
    run(dev, "cluster settings --ttl-ca 30d");
    let shortened = warning(dev, &format!("{} --ttl 3d", mints[0]));
    assert!(shortened.contains("cannot outlive"), "{shortened}");
}
