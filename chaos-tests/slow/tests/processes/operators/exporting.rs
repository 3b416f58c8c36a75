//! Certificate files for workloads: `export`, and `x509 fetch --watch --write`.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use chaos_tests::real_processes::dev::{DevCluster, send_signal};
use chaos_tests::real_processes::operator::{PATIENCE, complaint, refused};
use chaos_tests::real_processes::wait;

fn read(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn openssl(arguments: &[&str]) -> String {
    let output = Command::new("openssl").args(arguments).output().unwrap();
    let complaint = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {complaint}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn one_identity_becomes_files_in_the_forms_that_programs_want() {
    let dev = DevCluster::start(&[]);
    let (id, _) = dev.register("web", &[]);
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().join("tls");
    let told = folder.path().join("told");
    let on_renew = format!("cat \"$MINTMARK_EXPORT_DIR/svid.pem\" > {}", told.display());
    let export = [
        "export",
        "--once",
        "--spiffe-id",
        &id,
        "--combined",
        "--pkcs12",
        "--pkcs12-alias=user",
        "--mode",
        "0640",
    ];
    let mut command = dev.command(&export);
    let output = command
        .arg("--dir")
        .arg(&tls)
        .args(["--on-renew", &on_renew])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", complaint(&output));
    assert!(String::from_utf8_lossy(&output.stdout).contains(&id));

    assert_eq!(read(&told), read(&tls.join("svid.pem")));
    check_forms(&tls, &id);
    // With fewer formats, the files that are no longer requested are removed.
    let output = dev
        .command(&["export", "--once", "--dir"])
        .arg(&tls)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", complaint(&output));
    assert!(tls.join("svid.key").exists() && !tls.join("keystore.p12").exists());
}

/// OpenSSL reads every form, and finds the same key and certificate in each.
fn check_forms(tls: &Path, id: &str) {
    let file = |name: &str| tls.join(name).display().to_string();
    let certificate = read(&tls.join("svid.pem")).unwrap();
    assert!(
        openssl(&[
            "x509",
            "-in",
            &file("svid.pem"),
            "-noout",
            "-ext",
            "subjectAltName"
        ])
        .contains(id)
    );
    let public = openssl(&["x509", "-in", &file("svid.pem"), "-noout", "-pubkey"]);
    assert_eq!(
        openssl(&["pkey", "-in", &file("svid.key"), "-pubout"]),
        public
    );
    assert_eq!(
        openssl(&["pkey", "-in", &file("combined.pem"), "-pubout"]),
        public
    );
    let store = file("keystore.p12");
    let unpacked = openssl(&[
        "pkcs12",
        "-in",
        &store,
        "-passin",
        "pass:changeit",
        "-nodes",
    ]);
    assert_eq!(unpacked.matches("friendlyName: user").count(), 2);
    assert!(unpacked.contains("BEGIN PRIVATE KEY"), "{unpacked}");
    assert!(unpacked.contains(certificate.trim()), "{unpacked}");
    openssl(&[
        "pkcs12",
        "-in",
        &file("truststore.p12"),
        "-passin",
        "pass:changeit",
        "-nokeys",
    ]);
    for (name, mode) in [
        ("svid.key", 0o640),
        ("combined.pem", 0o640),
        ("keystore.p12", 0o640),
        ("svid.pem", 0o644),
    ] {
        let found = std::fs::metadata(tls.join(name))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(found & 0o777, mode, "{name}");
    }
}

#[test]
fn an_identity_that_is_not_there_is_named_and_waited_for() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().display().to_string();
    let domain = dev.endpoints().trust_domain;
    let wanted = format!("spiffe://{domain}/later");
    refused(
        &dev,
        &["x509", "fetch", "--spiffe-id", &wanted],
        3,
        "MM-3430",
    );
    let once = ["export", "--once", "--dir", &tls, "--spiffe-id", &wanted];
    refused(
        &dev,
        &[&once[..], &["--timeout", "1s"]].concat(),
        7,
        "MM-3434",
    );
    refused(
        &dev,
        &["export", "--dir", &tls, "--mode", "0644"],
        2,
        "MM-3435",
    );
    let waiting = dev.command(&once).stderr(Stdio::piped()).spawn().unwrap();
    dev.register("later", &[]);
    let output = waiting.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", complaint(&output));
    assert!(folder.path().join("svid.key").exists());
}

/// A command that runs until this value is dropped, and the file with its stderr.
struct Watching {
    child: Child,
    log: std::path::PathBuf,
}

impl Watching {
    fn start(command: &mut Command, log: &Path) -> Self {
        let file = std::fs::File::create(log).unwrap();
        let child = command.stdout(Stdio::null()).stderr(file).spawn().unwrap();
        Self {
            child,
            log: log.to_owned(),
        }
    }

    fn complains(&self, of: &str) {
        wait::wait_until(of, PATIENCE, || read(&self.log)?.contains(of).then_some(()));
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        send_signal(self.child.id(), "TERM");
        let _ = self.child.wait();
    }
}

#[test]
fn files_that_cannot_be_written_stay_and_are_written_later() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().join("tls");
    let mut command = dev.command(&["x509", "fetch", "--watch", "--write"]);
    let watching = Watching::start(command.arg(&tls), &folder.path().join("log"));
    let there = |name: &str| {
        let path = tls.join(name);
        wait::wait_until(name, PATIENCE, || path.exists().then_some(()));
    };
    // The last one that is written.
    there("bundle.0.pem");
    let first = read(&tls.join("svid.0.key"));
    // The next set has no place, as on a full disk.
    let aside = folder.path().join("aside");
    std::fs::rename(&tls, &aside).unwrap();
    std::fs::write(&tls, "in the way").unwrap();
    dev.register("second", &[]);
    watching.complains("retrying in");
    assert_eq!(read(&aside.join("svid.0.key")), first, "the old files stay");
    std::fs::remove_file(&tls).unwrap();
    std::fs::rename(&aside, &tls).unwrap();
    there("svid.1.key");
}

#[test]
fn many_programs_are_served_and_what_is_taken_back_is_removed() {
    let dev = DevCluster::start(&[]);
    let (web, entry) = dev.register("web", &[]);
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let later = web.replace("/web", "/later");
    let told = path("told").display().to_string();
    let config = format!(
        "\u{feff}[[export]]\r\ndir = '{}'\r\nspiffe_id = '{web}'\r\non_renew = 'echo web >> {told}'\r\n\r\n\
         [[export]]\r\ndir = '{}'\r\non_renew = 'false'\r\n\
         [[export]]\r\ndir = '{}'\r\nspiffe_id = '{later}'\r\non_renew = 'echo later >> {told}'\r\n",
        path("web").display(),
        path("other").display(),
        path("later").display()
    );
    std::fs::write(path("exports.toml"), config).unwrap();
    let mut command = dev.command(&["export", "--config"]);
    let watching = Watching::start(command.arg(path("exports.toml")), &path("log"));
    for name in ["web/svid.key", "other/svid.key"] {
        wait::wait_until(name, PATIENCE, || path(name).exists().then_some(()));
    }
    watching.complains("MM-3432");
    dev.register("later", &[]);
    wait::wait_until("later", PATIENCE, || {
        read(path("told").as_path())?
            .contains("later")
            .then_some(())
    });
    dev.json(&["entry", "delete", &entry]);
    wait::wait_until("the key is gone", PATIENCE, || {
        let names = std::fs::read_dir(path("web")).unwrap().flatten();
        let left = names.filter(|one| one.file_name().to_string_lossy().starts_with("svid"));
        (left.count() == 0).then_some(())
    });
    assert!(path("other/svid.key").exists());
    // A new certificate for one workload does not make another reload. The second reload is the withdrawal.
    let told = read(path("told").as_path()).unwrap();
    assert_eq!(told.matches("web").count(), 2, "{told}");
}
