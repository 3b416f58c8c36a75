//! Templates in custom resources, compared with Go's `text/template` on the types of the Kubernetes API.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use chaos_tests::real_processes::spire::build_go_program;
use mintmark_kubernetes::entries::template::Template;
use serde_json::Value;

fn run_reference(arguments: &[&str]) -> String {
    static PROGRAM: std::sync::OnceLock<std::path::PathBuf> = std::sync::OnceLock::new();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/spire/templates.go");
    let program = PROGRAM.get_or_init(|| build_go_program(&source));
    let output = Command::new(program).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_table_of_fields_matches_the_kubernetes_api() {
    assert!(
        run_reference(&["types"])
            == include_str!("../../../../ca-server/kubernetes/src/entries/template/go_types.txt"),
        "replace go_types.txt with the output of `target/tmp/templates types`"
    );
}

#[derive(serde::Deserialize)]
struct Case {
    data: Value,
    /// Go's output for each template, or `None` for an error.
    results: BTreeMap<String, Option<String>>,
}

#[test]
fn a_template_renders_as_in_go_or_fails() {
    let (mut equal, mut rejected_by_both, mut stricter) = (0, 0, 0);
    let mut differences = Vec::new();
    for line in run_reference(&["cases", "500"]).lines() {
        let Case { data, results } = serde_json::from_str(line).unwrap();
        for (source, expected) in results {
            let rendered = Template::parse(&source).and_then(|template| template.render(&data));
            match (rendered, expected) {
                (Ok(text), Some(expected)) if text == expected => equal += 1,
                (Err(_), None) => rejected_by_both += 1,
                // Go prints a placeholder, an address or a whole object, or does not reach the faulty branch.
                (Err(_), Some(_)) => stricter += 1,
                (rendered, expected) => differences.push(format!(
                    "{source:?}: {rendered:?}, but Go gives {expected:?}"
                )),
            }
        }
    }
    let counts =
        format!("{equal} equal, {rejected_by_both} rejected by both, {stricter} only by us");
    differences.sort_by_key(String::len);
    differences.truncate(20);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert!(
        equal > 10_000 && rejected_by_both > 10_000 && stricter < equal,
        "{counts}"
    );
}
