//! The guide for applications, followed as it stands with the libraries of Go and Java. `processes` has Rust and Python.

use chaos_tests::real_processes::guide::Guide;

const GUIDE: &str = "docs/guides/applications.md";

#[tokio::test]
async fn the_go_programs_of_the_guide_talk_to_each_other_and_to_nobody_else() {
    let guide = Guide::read(GUIDE);
    let mut reader = guide.start_following();
    reader.follow(&guide, "Two paths");
    reader.follow(&guide, "Go");
    reader.check_refuses_others(&guide, "Go").await;
}

#[test]
fn the_go_program_of_the_guide_picks_its_identity_by_hint() {
    let guide = Guide::read(GUIDE);
    let mut reader = guide.start_following();
    reader.follow(&guide, "Two hints");
    reader.follow(&guide, "Several identities in one process");
}

#[tokio::test]
async fn the_java_programs_of_the_guide_talk_to_each_other_and_to_nobody_else() {
    let guide = Guide::read(GUIDE);
    let mut reader = guide.start_following();
    reader.follow(&guide, "Two hints");
    reader.follow(&guide, "Java");
    reader.run_script(&format!(
        "mintmark export --once --dir probe --combined --hint orders\n\
         python3 '{}/tests/servers/connection_limits.py' 127.0.0.1:8443 probe requests 2",
        env!("CARGO_MANIFEST_DIR")
    ));
    reader.check_refuses_others(&guide, "Java").await;
}
