//! Removes the developer's settings from a test binary's environment, so that no command that it starts inherits them.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]
#![expect(
    unsafe_code,
    reason = "the environment can be changed only before the harness starts its threads"
)]

use std::env;

/// The prefixes of the variables that `mintmark` reads.
const REMOVED: &str = "ACTIONS_ AWS_ AZURE_ BAO_ CLICOLOR COLUMNS GITHUB_ACTIONS GOOGLE_ KUBECONFIG KUBERNETES_SERVICE_ \
                       MINTMARK_ NOTIFY_SOCKET NO_COLOR SPIFFE_ VAULT_ XDG_CONFIG_HOME";
/// These control the tests, or keep them away from a cloud.
const KEPT: &str =
    "AWS_EC2_METADATA_DISABLED MINTMARK_BUG MINTMARK_EXHAUSTIVE MINTMARK_PICTURES MINTMARK_TEST_";
/// A test that runs its own binary again chooses that process's variables.
const IS_CLEAN: &str = "MINTMARK_TEST_CLEAN";
/// Leaves room for a socket's path, which is limited to 107 bytes.
const TMPDIR_LEN_MAX: usize = 32;

#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = clean;

extern "C" fn clean() {
    if env::var_os(IS_CLEAN).is_some() {
        return;
    }
    for (name, value) in env::vars_os() {
        if is_removed(&name.to_string_lossy(), &value.to_string_lossy()) {
            // SAFETY: no other thread exists before `main`.
            unsafe { env::remove_var(name) };
        }
    }
    // SAFETY: as above.
    unsafe { env::set_var(IS_CLEAN, "1") };
}

fn is_removed(name: &str, value: &str) -> bool {
    // Tests substitute temporary paths into the unquoted commands of the guides.
    if name == "TMPDIR" {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        return value.len() > TMPDIR_LEN_MAX || !value.chars().all(is_plain);
    }
    let is_in = |prefixes: &str| prefixes.split(' ').any(|prefix| name.starts_with(prefix));
    is_in(REMOVED) && !is_in(KEPT)
}

#[test]
fn a_test_does_not_see_the_developers_settings() {
    const IS_CHILD: &str = "MINTMARK_TEST_DEVELOPER";
    let settings = ["CLICOLOR_FORCE", "MINTMARK_CONTEXT", "TMPDIR"];
    if env::var_os(IS_CHILD).is_some() {
        assert_eq!(settings.map(env::var_os), [None, None, None]);
        return;
    }
    let child = std::process::Command::new(env::current_exe().unwrap())
        .arg("a_test_does_not_see_the_developers_settings")
        .env_remove(IS_CLEAN)
        .env(IS_CHILD, "1")
        .envs(settings.map(|name| (name, "/my files")))
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&child.stdout).contains(" 1 passed"),
        "{child:?}"
    );
}
