//! The boundaries between crates, checked on the dependency graph that Cargo resolves for each of them alone.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// The top-level directories that the crates of each directory may depend on, besides their own, `lib` and `proto`.
const LAYERS: [(&str, &[&str]); 10] = [
    ("lib", &[]),
    ("proto", &[]),
    ("workload-api", &[]),
    ("node-agent", &[]),
    ("ca-server", &[]),
    ("client", &["workload-api"]),
    ("witness", &["client"]),
    (
        "cli",
        &[
            "workload-api",
            "client",
            "witness",
            "ca-server",
            "node-agent",
        ],
    ),
    (
        "benches",
        &[
            "chaos-tests",
            "workload-api",
            "client",
            "ca-server",
            "node-agent",
        ],
    ),
    (
        "chaos-tests",
        &[
            "workload-api",
            "client",
            "witness",
            "cli",
            "ca-server",
            "node-agent",
        ],
    ),
];

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .args(["--locked", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let problem = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{problem}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the packages in the output of `cargo tree`, without development and build dependencies.
fn tree(arguments: &[&str]) -> BTreeSet<String> {
    let command = ["tree", "--edges=normal", "--prefix=none", "--format={p}"];
    let tree = cargo(&[&command, arguments].concat());
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

struct Member {
    /// The top-level directory.
    layer: String,
    /// Includes optional, development and build dependencies.
    dependencies: Vec<String>,
}

fn workspace_members() -> BTreeMap<String, Member> {
    let json = cargo(&["metadata", "--no-deps", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&json).unwrap();
    let root = metadata["workspace_root"].as_str().unwrap();
    let name = |package: &Value| package["name"].as_str().unwrap().to_owned();
    let member = |package: &Value| {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap());
        let layer = manifest.strip_prefix(root).unwrap().iter().next().unwrap();
        let dependencies = package["dependencies"].as_array().unwrap();
        Member {
            layer: layer.to_str().unwrap().to_owned(),
            dependencies: dependencies.iter().map(name).collect(),
        }
    };
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages.map(|one| (name(one), member(one))).collect()
}

fn assert_excludes(arguments: &[&str], forbidden: &[&str]) {
    let names = tree(arguments);
    assert!(names.contains("mintmark-identity"), "{names:?}");
    for name in forbidden {
        assert!(!names.contains(*name), "{arguments:?} depends on {name}");
    }
}

/// Returns each package with its features. A package appears twice if macros use it with other features.
fn packages_with_features(arguments: &[&str]) -> BTreeSet<String> {
    let tree = cargo(&[&["tree", "--prefix=none", "--format={p} {f}"], arguments].concat());
    tree.lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn the_tests_reuse_every_package_of_the_development_build() {
    let first = packages_with_features(&["--package=mintmark", "--features=dev", "--edges=no-dev"]);
    let tests = packages_with_features(&["--workspace"]);
    let rebuilt: Vec<_> = first.difference(&tests).collect();
    assert!(
        rebuilt.is_empty(),
        "the tests enable more features of {rebuilt:#?}; add those to cli/test-features/Cargo.toml"
    );
}

#[test]
fn installed_binaries_have_no_test_features() {
    let has_test_features = |features| {
        packages_with_features(&["--package=mintmark", "--edges=no-dev", features])
            .iter()
            .filter_map(|line| line.rsplit(' ').next())
            .flat_map(|features| features.split(','))
            .any(|feature| ["testing", "test-util"].contains(&feature))
    };
    assert!(!has_test_features("--features=default"));
    assert!(has_test_features("--features=dev"));
}

#[test]
fn nothing_that_does_io_is_a_dependency_of_the_state() {
    let io = [
        "tokio",
        "tonic",
        "rustls",
        "openraft",
        "redb",
        "hyper",
        "mintmark-runtime",
    ];
    assert_excludes(&["--package=mintmark-state"], &io);
}

#[test]
fn applications_build_only_the_spiffe_types_and_the_wire_formats() {
    let mut ours = tree(&["--package=mintmark-workload-api", "--all-features"]);
    ours.retain(|name| name.starts_with("mintmark"));
    let expected = [
        "mintmark-identity",
        "mintmark-proto",
        "mintmark-workload-api",
    ];
    assert_eq!(ours, expected.map(str::to_owned).into());
}

#[test]
fn the_library_forces_no_tls_provider_server_protocol_or_full_tokio_on_applications() {
    let tree = cargo(&[
        "tree",
        "--package=mintmark-workload-api",
        "--no-default-features",
        "--features=axum,tonic,reqwest,testing",
        "--edges=normal",
        "--prefix=none",
        "--format={p} {f}",
    ]);
    for (package, feature) in [
        ("rustls ", "aws_lc_rs"),
        ("mintmark-proto ", "all-protocols"),
        ("reqwest ", "tls"),
        ("tokio ", "full"),
    ] {
        let line = tree.lines().find(|line| line.starts_with(package)).unwrap();
        assert!(!line.contains(feature), "{line}");
    }
}

#[test]
fn the_client_side_builds_without_the_daemons() {
    let portable = ["--package=mintmark", "--no-default-features"];
    let members = workspace_members();
    let server = members.iter().filter(|(_, one)| one.layer == "ca-server");
    let mut daemons: Vec<_> = server.map(|(name, _)| name.as_str()).collect();
    assert!(daemons.contains(&"mintmark-state"), "{daemons:?}");
    daemons.extend(["mintmark-daemon-commands", "node-agent"]);
    assert_excludes(&portable, &daemons);
}

#[test]
fn crates_depend_only_on_their_own_layer_and_lower_ones() {
    let (members, layers) = (workspace_members(), BTreeMap::from(LAYERS));
    for (name, member) in &members {
        let own = member.layer.as_str();
        assert!(layers.contains_key(own), "add {own}/ to LAYERS");
        let allowed = [&[own, "lib", "proto"], layers[own]].concat();
        for dependency in &member.dependencies {
            if let Some(Member { layer, .. }) = members.get(dependency) {
                assert!(
                    allowed.contains(&layer.as_str()),
                    "{name} in {own}/ depends on {dependency} in {layer}/"
                );
            }
        }
    }
}

#[test]
fn the_signer_depends_on_no_feature_of_the_server() {
    let features = [
        "ca-server",
        "mintmark-archive",
        "mintmark-audit",
        "mintmark-backup",
        "mintmark-federation",
        "mintmark-kubernetes",
        "mintmark-pages",
    ];
    assert_excludes(&["--package=mintmark-signer"], &features);
}

#[test]
fn the_agent_builds_without_the_server() {
    let server = [
        "ca-server",
        "mintmark-consensus",
        "mintmark-signer",
        "mintmark-state",
    ];
    assert_excludes(&["--package=node-agent"], &server);
}
