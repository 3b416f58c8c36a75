//! The direction of the imports between the crate's modules: `agents` uses `governance/privilege`, and both use `audit`.

use std::fs;
use std::path::Path;

/// Checks the code of a module and of its submodules, ignoring comments.
fn assert_does_not_name(module: impl AsRef<Path>, forbidden: &[&str]) {
    let module = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("src")
        .join(module);
    let source = fs::read_to_string(module.with_extension("rs")).unwrap();
    for line in source.lines().filter(|line| !line.trim().starts_with("//")) {
        let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
        let is_forbidden = |path: &str| {
            let is_internal = path.starts_with("crate::") || path.starts_with("super::");
            is_internal && path.split("::").any(|name| forbidden.contains(&name))
        };
        assert!(!words.any(is_forbidden), "{}: {line}", module.display());
    }
    for child in fs::read_dir(&module).into_iter().flatten() {
        let child = child.unwrap().path();
        if child.is_file() {
            assert_does_not_name(child.with_extension(""), forbidden);
        }
    }
}

#[test]
fn imports_between_agents_privilege_and_audit_have_no_cycle() {
    assert_does_not_name("audit", &["agents", "governance"]);
    assert_does_not_name("governance/privilege", &["agents"]);
    // `State` would give access to every feature without an import.
    assert_does_not_name("audit/changes", &["State"]);
}
