//! Checks the part of the crate's boundary that the compiler cannot. `AuthorityKey` is a public type of
//! `mintmark_identity`, so any crate could name it, and so could a public signature of this one.

#![allow(clippy::disallowed_methods, reason = "reads the repository's sources")]

use std::collections::BTreeSet;
use std::path::Path;

/// The files outside `lib/identity/` that handle a CA key. `SECURITY.md` lists them for auditors.
const KEY_HOLDERS: [&str; 5] = [
    "ca-server/signer/src/authority/lifecycle.rs",
    "ca-server/signer/src/authority/upstream.rs",
    "ca-server/signer/src/issuance/prepared.rs",
    "ca-server/signer/src/vault/keyring.rs",
    "ca-server/signer/src/vault/trust_domain_key.rs",
];
/// Directories and files without product code.
const SKIPPED: [&str; 9] = [
    "target",
    "tests",
    "testing",
    "fixture",
    "conformance",
    "examples",
    "chaos-tests",
    "benches",
    "fuzz",
];

/// Collects the path and the code of each product source file, without comments and its trailing test module.
fn collect_sources(root: &Path, directory: &Path, sources: &mut Vec<(String, String)>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_string_lossy();
        if stem.starts_with('.') || SKIPPED.contains(&&*stem) {
            continue;
        }
        if path.is_dir() {
            collect_sources(root, &path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code = product
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            let name = path.strip_prefix(root).unwrap().display().to_string();
            sources.push((name, code.collect::<Vec<_>>().join("\n")));
        }
    }
}

fn product_sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .unwrap();
    let mut sources = Vec::new();
    collect_sources(root, root, &mut sources);
    sources
}

fn names_a_ca_key(code: &str) -> bool {
    let mut identifiers = code.split(|c: char| !c.is_alphanumeric() && c != '_');
    identifiers.any(|identifier| identifier == "AuthorityKey")
}

/// Loading, generating or using a CA key through `mintmark_identity` requires naming its type.
#[test]
fn only_the_listed_files_name_a_ca_key() {
    let holders: BTreeSet<String> = product_sources()
        .into_iter()
        .filter(|(path, _)| !path.starts_with("lib/identity/"))
        .filter(|(_, code)| names_a_ca_key(code))
        .map(|(path, _)| path)
        .collect();
    assert_eq!(holders, KEY_HOLDERS.map(str::to_owned).into());
}

#[test]
fn no_public_function_of_a_public_type_mentions_a_ca_key() {
    let holders = product_sources().into_iter();
    let mut checked = 0;
    for (path, code) in holders.filter(|(path, _)| KEY_HOLDERS.contains(&path.as_str())) {
        // Top-level items end with a brace in the first column.
        for item in code.split("\n}") {
            let implemented = item.lines().find_map(|line| line.strip_prefix("impl "));
            let is_private = implemented
                .and_then(|rest| rest.split([' ', '<']).next())
                .is_some_and(|name| {
                    ["crate", "super"]
                        .iter()
                        .any(|scope| code.contains(&format!("pub({scope}) struct {name}")))
                });
            let item = item.replace("pub async fn ", "pub fn ");
            for function in item.split("pub fn ").skip(1).filter(|_| !is_private) {
                let signature = function.split('{').next().unwrap();
                assert!(!names_a_ca_key(signature), "{path}: {signature}");
                checked += 1;
            }
        }
    }
    assert!(checked > 0);
}
