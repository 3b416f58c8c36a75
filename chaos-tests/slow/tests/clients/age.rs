//! `age` itself reads what `mintmark backup` writes, and the reverse.

use std::io::Read as _;
use std::process::{Command, Output};

use chaos_tests::counterparts::Counterpart;
use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::dev::DevCluster;
use mintmark_backup::age::{AgeIdentity, Decryptor};

fn run(program: &str, arguments: &[&str]) -> Output {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}; install age"));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {said}");
    output
}

#[test]
fn back_ups_are_files_of_age() {
    exchange_files("age", &[]);
}

#[test]
fn post_quantum_backups_are_files_of_age() {
    let age = Counterpart::PostQuantumAge.program();
    exchange_files(age.to_str().unwrap(), &["-pq"]);
}

fn exchange_files(age: &str, keygen_flags: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (key, backup) = (path("key"), path("cluster.age"));
    run(
        &format!("{age}-keygen"),
        &[keygen_flags, &["-o", &key]].concat(),
    );
    let identities = AgeIdentity::parse_file(&std::fs::read_to_string(&key).unwrap()).unwrap();
    let recipient = identities[0].recipient().to_string();
    let dev = DevCluster::start(&[]);
    let made = dev.run(&["backup", "create", &backup, "--recipient", &recipient]);
    assert!(made.status.success());
    let content = run(age, &["-d", "-i", &key, &backup]).stdout;
    assert!(content.starts_with(b"mintmark-backup-v1\n"));

    let (plain, theirs) = (path("plain"), path("theirs.age"));
    std::fs::write(&plain, &content).unwrap();
    run(age, &["-r", &recipient, "-o", &theirs, &plain]);
    let file = std::fs::File::open(&theirs).unwrap();
    let mut read = Vec::new();
    let mut decryptor = Decryptor::new(file, &identities).unwrap();
    decryptor.read_to_end(&mut read).unwrap();
    assert!(read == content);
}

#[test]
fn age_opens_a_key_that_has_a_passphrase() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (key, secret, words) = (path("key"), path("secret"), path("words"));
    std::fs::write(&words, "open sesame\n").unwrap();
    let keygen = ["backup", "keygen", &key, "--passphrase-file", &words];
    run(binary::mintmark_binary().to_str().unwrap(), &keygen);
    // It asks at a terminal only.
    let asked = format!("age -d -o {secret} {key}");
    let typed = std::fs::File::open(&words).unwrap();
    let opened = Command::new("script")
        .args(["-qec", &asked, "/dev/null"])
        .stdin(typed)
        .output()
        .unwrap();
    assert!(opened.status.success(), "{opened:?}");
    let keys = AgeIdentity::parse_file(&std::fs::read_to_string(&secret).unwrap());
    assert_eq!(keys.unwrap().len(), 1);
}
