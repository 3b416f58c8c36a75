//! The top-level modules of this crate, and those of the API, must not import each other in a cycle. Test code is exempt.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// For each module, the other modules that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Returns the product code of a file or directory, without comments.
fn product_code(path: &Path) -> String {
    let name = path.file_stem().unwrap().to_string_lossy();
    if name == "tests" || name.ends_with("_tests") {
        return String::new();
    }
    if path.is_dir() {
        let children = std::fs::read_dir(path).unwrap();
        return children
            .map(|child| product_code(&child.unwrap().path()))
            .collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    lines
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Returns the first name of each path that starts with `prefix`.
fn names_after<'a>(prefix: &'a str, code: &'a str) -> impl Iterator<Item = String> {
    code.split(prefix).skip(1).map(move |rest| {
        assert!(
            !rest.starts_with('{'),
            "write one `use {prefix}…` for each module"
        );
        rest.chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect()
    })
}

/// Returns the modules that are part of a cycle or import one, by repeatedly removing those that import none.
fn cyclic(mut imports: Imports) -> Imports {
    loop {
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|_, imported| {
            imported.retain(|name| left.contains(name));
            !imported.is_empty()
        });
        if imports.len() == left.len() {
            return imports;
        }
    }
}

/// Checks the crate in `sources`, whose module `upper` is known to import `lower`.
fn assert_no_cycle(sources: &str, upper: &str, lower: &str) {
    let mut imports = Imports::new();
    for child in std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(sources)).unwrap() {
        let path = child.unwrap().path();
        let module = path.file_stem().unwrap().to_str().unwrap();
        let mut code = product_code(&path);
        if path.is_file() {
            code = code.replace("super::", "crate::");
        }
        // `lib.rs` re-exports only items of `app`, and only their names are capitalized or start with `run`.
        let names = names_after("crate::", &code).map(|name| {
            let is_reexport = name.starts_with(char::is_uppercase) || name.starts_with("run");
            if is_reexport { "app".to_owned() } else { name }
        });
        let others = names.filter(|name| name != module);
        imports.entry(module.to_owned()).or_default().extend(others);
    }
    assert!(
        imports.get(upper).unwrap().contains(lower),
        "the sources were not parsed"
    );
    assert_eq!(cyclic(imports.clone()), Imports::new());

    imports.get_mut(lower).unwrap().insert(upper.to_owned());
    assert!(cyclic(imports).contains_key(lower), "a cycle is found");
}

#[test]
fn top_level_modules_form_no_cycle() {
    assert_no_cycle("src", "app", "config");
    assert_no_cycle("api/src", "services", "request");
}
