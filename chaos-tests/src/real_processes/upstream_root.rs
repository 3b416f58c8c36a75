//! Upstream roots made with OpenSSL, and clusters below them.

use std::path::Path;
use std::process::Command;

use crate::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use crate::real_processes::{binary, wait};

/// Makes a root called `name` in `directory`.
pub fn root(directory: &Path, name: &str) {
    shell(
        directory,
        &format!(
            "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out {name}.key && chmod 600 {name}.key && \
             openssl req -x509 -new -key {name}.key -subj '/CN={name}' -days 30 -out {name}.pem \
             -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign"
        ),
    );
}

pub fn shell(directory: &Path, script: &str) {
    let made = Command::new("sh")
        .args(["-ec", script])
        .current_dir(directory)
        .output();
    let made = made.unwrap();
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
}

/// Waits until OpenSSL verifies the workload's SVID with only the root.
pub fn leads_to(cluster: &DaemonCluster, name: &str) {
    let directory = cluster.directory();
    let verify = format!(
        "mintmark x509 fetch --write tls >/dev/null && \
         openssl verify -CAfile {name}.pem -untrusted tls/svid.0.pem tls/svid.0.pem"
    );
    let path = binary::mintmark_binary()
        .parent()
        .unwrap()
        .display()
        .to_string();
    let path = format!("{path}:{}", std::env::var("PATH").unwrap());
    wait::wait_until("an SVID leads to the root", WAIT_MAX, || {
        let verified = Command::new("sh")
            .args(["-ec", &verify])
            .env("PATH", &path)
            .env("MINTMARK_DIR", directory)
            .current_dir(directory)
            .output()
            .unwrap();
        verified.status.success().then_some(())
    });
}

/// Puts the cluster below the authority in these files.
pub fn below(cluster: &DaemonCluster, name: &str) {
    let file = |end: &str| cluster.directory().join(format!("{name}.{end}"));
    let (certificate, key) = (file("pem"), file("key"));
    let section = format!(
        "\n[upstream.disk]\ncertificate = \"{}\"\nkey = \"{}\"\n",
        certificate.display(),
        key.display()
    );
    cluster.edit_config("server-1", |text| text + &section);
}

/// The X.509 authorities in this state.
pub fn authorities(cluster: &DaemonCluster, state: &str) -> Vec<String> {
    let all = cluster.run_json_until_success(None, &["authority", "list"]);
    let all = all.as_array().unwrap().iter();
    let those = all.filter(|one| one["kind"] == "x509" && one["state"] == state);
    let ids = those.map(|one| one["id"].as_str().unwrap().to_owned());
    ids.collect()
}
