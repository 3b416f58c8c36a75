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
    reader.check_refuses_others(&guide, "Java").await;
}
