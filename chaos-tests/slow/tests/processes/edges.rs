//! Entries that are too large for one message.

use chaos_tests::real_processes::dev::DevCluster;

/// More than gRPC's clients take by default in one answer: 400 entries of 60 names with 190 letters each.
#[test]
fn entries_of_megabytes_are_created_from_one_file_and_listed() {
    let dev = DevCluster::start(&[]);
    let (domain, parent) = (dev.endpoints().trust_domain, dev.endpoints().node_alias());
    let label = "a".repeat(60);
    let entries: Vec<serde_json::Value> = (0..400)
        .map(|n| {
            let names = (0..60).map(|m| format!("n{m}.{label}.{label}.{label}"));
            serde_json::json!({
                "spiffe_id": format!("spiffe://{domain}/many/{n}"),
                "parent_id": parent,
                "selectors": [format!("unix:uid:{}", 100_000 + n)],
                "dns_names": names.collect::<Vec<_>>(),
            })
        })
        .collect();
    let file = dev.directory().join("many.json");
    std::fs::write(&file, serde_json::to_vec(&entries).unwrap()).unwrap();
    let made = dev.json(&["entry", "create", "--file", file.to_str().unwrap()]);
    assert_eq!(made.as_array().unwrap().len(), entries.len());
    let listed = dev.json(&["entry", "list", "--parent-id", &parent]);
    assert!(listed.as_array().unwrap().len() >= entries.len());
}
