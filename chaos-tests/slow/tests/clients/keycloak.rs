//! A real Keycloak with a real directory behind it. The script says what happens there.

use std::path::Path;
use std::process::{Command, Stdio};

use chaos_tests::real_processes::binary;

#[test]
fn people_of_a_directory_sign_in_at_keycloak_until_they_leave() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/test/keycloak");
    let output = Command::new(script)
        .env("MINTMARK", binary::mintmark_binary())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
