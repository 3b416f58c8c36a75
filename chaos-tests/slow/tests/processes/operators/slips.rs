//! What is wrong on the command line about roles and witnesses is said before anything happens.

use chaos_tests::real_processes::dev::DevCluster;

use super::refused as refused_words;

fn refused(dev: &DevCluster, arguments: &[impl AsRef<str>], exit: i32, says: &str) {
    let words: Vec<&str> = arguments.iter().map(AsRef::as_ref).collect();
    refused_words(dev, &words, exit, says);
}

#[test]
fn grants_and_witnesses_that_cannot_be_read_are_refused_with_the_reason() {
    let dev = DevCluster::start(&[]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    std::fs::write(&file, "quorum\n").unwrap();
    let file = file.to_str().unwrap();
    let scoped = [
        "grant",
        "create",
        "--who",
        "oidc:group:a",
        "--role",
        "tenant",
    ];
    refused(&dev, &scoped, 2, "MM-3600");
    refused(&dev, &["grant", "create", "--file", file], 2, "MM-3601");
    let nobody = "5b0e6f7a8b9c4d51a8f2660e9d4b1c0d";
    refused(&dev, &["grant", "show", nobody], 3, "MM-3602");
    refused(&dev, &["audit", "verify", "--policy", file], 2, "MM-3565");

    let own = folder.path().join("witness");
    let run = ["witness", "run", "--dir", own.to_str().unwrap(), "--listen"];
    let run = |listen: &str, log: &str| -> Vec<String> {
        let words = run.iter().chain([&listen, &"--log", &log]);
        words.map(|word| (*word).to_owned()).collect()
    };
    refused(&dev, &run("127.0.0.1:0", "no key"), 2, "MM-3560");
    let log = dev.json(&["audit", "verify"])["vkey"].clone();
    let taken = dev.endpoints().servers[0].api.clone();
    refused(&dev, &run(&taken, log.as_str().unwrap()), 2, "MM-3563");
}
