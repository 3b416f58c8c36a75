//! The direction of the imports and `State` method calls between the crate's modules: `agents` uses
//! `governance/privilege`, and both use `audit`. Access through a feature's own struct is not restricted.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns each line of a module and of its submodules with its file, ignoring comments.
fn code_lines(module: impl AsRef<Path>) -> Vec<(PathBuf, String)> {
    let module = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("src")
        .join(module);
    let file = module.with_extension("rs");
    let source = fs::read_to_string(&file).unwrap();
    let code = source.lines().filter(|line| !line.trim().starts_with("//"));
    let mut lines: Vec<_> = code.map(|line| (file.clone(), line.to_owned())).collect();
    for child in fs::read_dir(&module).into_iter().flatten() {
        let child = child.unwrap().path();
        if child.is_file() {
            lines.extend(code_lines(child.with_extension("")));
        }
    }
    lines
}

fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':')
}

fn assert_does_not_name(module: &str, forbidden: &[&str]) {
    let is_forbidden = |path: &str| {
        let is_internal = path.starts_with("crate::") || path.starts_with("super::");
        is_internal && path.split("::").any(|name| forbidden.contains(&name))
    };
    for (file, line) in code_lines(module) {
        assert!(
            !paths(&line).any(is_forbidden),
            "{}: {line}",
            file.display()
        );
    }
}

/// Returns the names of the `State` methods that a module defines. Relies on rustfmt's layout.
fn state_methods(module: &str) -> Vec<String> {
    let mut methods = Vec::new();
    let mut is_in_state = false;
    for (_, line) in code_lines(module) {
        match line.as_str() {
            "impl State {" | "impl crate::State {" => is_in_state = true,
            "}" => is_in_state = false,
            _ if is_in_state => {
                let name = paths(&line).skip_while(|word| *word != "fn").nth(1);
                methods.extend(name.map(str::to_owned));
            }
            _ => {}
        }
    }
    assert!(!methods.is_empty(), "found no methods in {module}");
    methods
}

/// Matches methods by name, because the text does not show a receiver's type.
fn assert_does_not_call(module: &str, forbidden: &str) {
    let lines = code_lines(module);
    for method in state_methods(forbidden) {
        let calls = [format!(".{method}("), format!(".{method}::<")];
        let references = [format!("State::{method}"), format!("Self::{method}")];
        let is_reference = |path: &str| references.iter().any(|one| path.ends_with(one));
        for (file, line) in lines.iter().filter(|(_, line)| line.contains(&method)) {
            assert!(
                !calls.iter().any(|call| line.contains(call)) && !paths(line).any(is_reference),
                "{} calls State::{method}, which {forbidden} defines: {line}",
                file.display()
            );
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

#[test]
fn state_method_calls_between_agents_privilege_and_audit_have_no_cycle() {
    assert_does_not_call("audit", "agents");
    assert_does_not_call("audit", "governance");
    assert_does_not_call("governance/privilege", "agents");
}
