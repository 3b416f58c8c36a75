//! The guide for applications, followed as it stands, as far as Rust and Python go. `slow/tests/clients` has the languages
//! whose libraries have to be fetched.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::Path;

use chaos_tests::real_processes::guide::Guide;

const GUIDE: &str = "docs/guides/applications.md";

#[tokio::test]
async fn the_rust_programs_of_the_guide_talk_to_each_other_and_to_nobody_else() {
    let guide = Guide::read(GUIDE);
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../workload-api/examples");
    for (name, text) in guide.files("Rust").into_iter().chain(guide.files("JWTs")) {
        let example = std::fs::read_to_string(examples.join(&name)).unwrap();
        // Readers have no need of our lints.
        let lines = example.split_inclusive('\n');
        let example: String = lines.filter(|line| !line.starts_with("#![")).collect();
        assert_eq!(text, example, "{name} is the example of that name");
    }
    let mut reader = guide.start_following();
    reader.install_example("server");
    reader.install_example("client");
    reader.follow(&guide, "Two paths");
    reader.follow(&guide, "Rust");
    reader.check_refuses_others(&guide, "Rust").await;
}

#[tokio::test]
async fn the_python_programs_of_the_guide_talk_to_each_other_and_to_nobody_else() {
    let guide = Guide::read(GUIDE);
    let mut reader = guide.start_following();
    reader.follow(&guide, "Two paths");
    reader.follow(&guide, "Python");
    reader.check_refuses_others(&guide, "Python").await;
}

#[test]
fn the_examples_for_http_and_grpc_tell_each_side_who_the_other_is() {
    let guide = Guide::read(GUIDE);
    let answers = [
        ("http", "hello, spiffe://demo.test/orders"),
        ("grpc", "web is Serving"),
    ];
    for (example, answer) in answers {
        let mut reader = guide.start_following();
        reader.install_example(example);
        reader.follow(&guide, "Two hints");
        let program = format!("../target/debug/examples/{example}");
        reader.run_script(&format!(
            "{program} web 127.0.0.1:8443  # keeps running\n\
             {program} orders 127.0.0.1:8443  # prints {answer}\n"
        ));
    }
}

#[test]
fn the_jwt_example_of_the_guide_authenticates_its_caller() {
    let guide = Guide::read(GUIDE);
    let mut reader = guide.start_following();
    reader.install_example("jwt");
    reader.follow(&guide, "Two hints");
    reader.follow(&guide, "JWTs");
}
