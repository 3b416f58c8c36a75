//! Every relative link in a Markdown file leads to a file that exists, and to a heading that it
//! has. So do the paths of this repository that documents name. The reference tables are complete.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "tests")]

use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Collects all Markdown files under a directory, except hidden and generated ones.
fn documents(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" {
            continue;
        }
        if path.is_dir() {
            documents(&path, found);
        } else if name.ends_with(".md") {
            found.push(path);
        }
    }
}

/// Returns the targets of `[text](target)` links within this repository.
fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.contains("://") && !target.starts_with("mailto:"))
}

/// Returns backquoted paths that start with a directory of the repository, such as
/// `docs/errors.md`.
fn paths(text: &str) -> impl Iterator<Item = &str> {
    let spans = text
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2));
    spans.filter(|span| {
        let first = span.split_once('/').map(|(first, _)| first);
        let is_path = !span.contains([' ', '*', '…', '{']);
        is_path
            && first.is_some_and(|first| {
                let is_crate = !first.is_empty() && root().join(first).join("Cargo.toml").exists();
                is_crate || [".ci", ".github", "deploy", "docs", "lib"].contains(&first)
            })
    })
}

/// The anchors of a document's headings, as GitHub makes them.
fn anchors(text: &str) -> Vec<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|line| {
            let title = line.trim_start_matches('#').trim().to_lowercase();
            let kept = title
                .chars()
                .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
            kept.map(|c| if c == ' ' { '-' } else { c }).collect()
        })
        .collect()
}

/// Whether a link of this document leads somewhere.
fn leads_somewhere(document: &Path, target: &str) -> bool {
    // Pages that the forge adds beside the sources.
    if ["../../actions/", "../../releases/"]
        .iter()
        .any(|page| target.starts_with(page))
    {
        return true;
    }
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if path.is_empty() {
        document.to_owned()
    } else {
        document.parent().unwrap().join(path)
    };
    if anchor.is_empty() {
        return file.exists();
    }
    std::fs::read_to_string(file).is_ok_and(|text| anchors(&text).iter().any(|one| one == anchor))
}

#[test]
fn every_link_and_path_in_the_documents_exists() {
    let mut files = Vec::new();
    documents(&root(), &mut files);
    let (mut count, mut missing) = (0, Vec::new());
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap();
        let wrong_links = links(&text).filter(|target| !leads_somewhere(&file, target));
        let wrong_paths = paths(&text).filter(|path| !root().join(path).exists());
        missing.extend(
            wrong_links
                .chain(wrong_paths)
                .map(|target| format!("{}: {target}", file.display())),
        );
        count += links(&text).count() + paths(&text).count();
    }
    assert!(missing.is_empty(), "{}", missing.join("\n"));
    assert!(count > 60, "{count} were found");
}

#[test]
fn a_link_that_leads_nowhere_is_found() {
    let readme = root().join("README.md");
    for good in [
        "LICENSE",
        "docs/errors.md",
        "docs/errors.md#node-agent",
        "#how-it-works",
    ] {
        assert!(leads_somewhere(&readme, good), "{good}");
    }
    for bad in ["docs/no-such.md", "docs/errors.md#no-such", "#no-such"] {
        assert!(!leads_somewhere(&readme, bad), "{bad}");
    }
    let text = "see [a](b.md), [c](https://d.e/f) and `docs/g.md`, `ca-server/h.rs`, `i/j`";
    assert_eq!(links(text).collect::<Vec<_>>(), ["b.md"]);
    assert_eq!(
        paths(text).collect::<Vec<_>>(),
        ["docs/g.md", "ca-server/h.rs"]
    );
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

#[test]
fn every_page_is_within_two_clicks_of_the_index() {
    let linked = |page: &PathBuf| -> Vec<PathBuf> {
        let text = std::fs::read_to_string(page).unwrap();
        let files = links(&text).filter_map(|target| target.split('#').next());
        let files = files.filter(|file| file.ends_with(".md"));
        files
            .filter_map(|file| page.parent()?.join(file).canonicalize().ok())
            .collect()
    };
    let index = root().join("docs/README.md").canonicalize().unwrap();
    let first = linked(&index);
    let second: Vec<PathBuf> = first.iter().flat_map(linked).collect();
    let mut pages = Vec::new();
    documents(index.parent().unwrap(), &mut pages);
    pages.retain(|page| *page != index && !first.contains(page) && !second.contains(page));
    assert!(pages.is_empty(), "{pages:?}");
}

#[test]
fn instructions_name_the_release_key_only_if_it_is_committed() {
    let key = "mintmark.pub";
    let mut pages = vec![root().join("README.md"), root().join("SECURITY.md")];
    documents(&root().join("docs/guides"), &mut pages);
    pages.retain(|page| std::fs::read_to_string(page).unwrap().contains(key));
    assert!(pages.is_empty() || root().join(key).exists(), "{pages:?}");
}

#[test]
fn every_table_of_defaults_has_the_description_in_its_last_column() {
    let mut pages = Vec::new();
    documents(&root().join("docs"), &mut pages);
    let mut count = 0;
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap();
        let tables = text
            .split("\n\n")
            .filter(|block| block.contains(" | Default | "));
        for row in tables.flat_map(str::lines) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            let is_complete = matches!(cells[..], ["", _, _, meaning, ""] if !meaning.is_empty());
            assert!(is_complete, "{}: {row}", page.display());
            count += 1;
        }
    }
    assert!(count > 200, "{count} rows were found");
}

#[test]
fn the_helm_reference_has_every_value_of_the_chart() {
    let (page, values) = (read("docs/helm.md"), read("deploy/chart/values.yaml"));
    let rows = page.lines().filter_map(|row| row.split('|').nth(1));
    let listed: Vec<&str> = rows.flat_map(|cell| cell.split(['`', '.'])).collect();
    let lines = values
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'));
    for (key, _) in lines.filter_map(|line| line.split_once(':')) {
        // `requests` is a field of a Kubernetes type, not a value of its own.
        assert!(key == "requests" || listed.contains(&key), "{key}");
    }
}
