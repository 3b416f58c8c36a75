//! The console's overview and its pages of agents and entries, without a browser.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "tests"
)]

use std::time::Duration;

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::ui_page::UiPage;
use chaos_tests::real_processes::wait;

const PATIENCE: Duration = Duration::from_secs(30);

/// Fetches a page until it contains `text`.
fn page_with(ui: &UiPage, path: &str, text: &str) -> String {
    wait::wait_until(&format!("/{path} shows {text}"), PATIENCE, || {
        let page = ui.fetch(path);
        (page.code == 200 && page.body.contains(text)).then_some(page.body)
    })
}

/// Returns the first link that starts with `prefix`.
fn link(page: &str, prefix: &str) -> String {
    let mut links = page
        .split("href=\"")
        .filter_map(|rest| rest.split('"').next());
    let found = links.find(|link| link.starts_with(prefix));
    found
        .unwrap_or_else(|| panic!("no link to {prefix}: {page}"))
        .replace("&amp;", "&")
}

#[test]
fn the_overview_summarizes_the_cluster_and_leads_to_agents_and_entries() {
    let dev = DevCluster::start(&[]);
    let (_, entry) = dev.register(
        "shop/web",
        &[
            "--expires-at",
            "8h",
            "--hint",
            "<b>web</b>",
            "--subject=O=<b>Shop",
            "--jwt-claim=team=<b>payments",
        ],
    );
    let ui = UiPage::open(dev.command(&["ui"]));

    let overview = page_with(&ui, "", "Healthy");
    assert_eq!(
        link(&overview, "panel?name=findings"),
        "panel?name=findings&range="
    );
    // A busy machine defers any panel, so each is fetched on its own.
    for (name, text) in [
        ("issuance", " SVID"),
        ("agents", "1</span> attested"),
        ("servers", "leader"),
        ("rotation", "Successor due in"),
        ("findings", "checks passed"),
        ("approvals", "is waiting for approval"),
        ("federations", "does not federate"),
        ("expiring", "/shop/web"),
    ] {
        assert!(overview.contains(&format!("<div id=\"{name}\">")), "{name}");
        page_with(&ui, &format!("panel?name={name}"), text);
    }
    page_with(&ui, "panel?name=issuance&range=1h", "<rect");
    page_with(&ui, "", "checks passed");
    page_with(&ui, "search?q=quorum", "<h2>Health checks</h2>");

    let agents = page_with(
        &ui,
        &link(
            &page_with(&ui, "panel?name=agents", "attested"),
            "agents?state=active",
        ),
        "1 agent",
    );
    page_with(&ui, "agents?state=offline", "0 agents");
    let joins = page_with(&ui, "changes?actor=attested+node", ">attested node<");
    assert!(!joins.contains(">unauthenticated<"), "{joins}");
    page_with(&ui, "agents?state=missing", "0 agents");
    let shared = UiPage::open(dev.command(&["ui", "agents?state=offline"]));
    let first_page = page_with(&shared, "", "0 agents");
    assert!(first_page.contains("mintmark ui 'agents?state=offline'"));
    let agent_link = link(&agents, "agent?id=");
    let agent = page_with(&ui, &agent_link, "Entries served");
    let entry_link = link(&agent, &format!("entry?id={entry}"));
    let entry = page_with(&ui, &entry_link, "entry.create");
    assert_eq!(link(&entry, "agent?id="), agent_link);
    for text in ["O=&lt;b&gt;Shop", "JWT claims", "&lt;b&gt;payments"] {
        assert!(entry.contains(text), "{text}: {entry}");
    }
    for page in [agent, entry] {
        assert!(
            page.contains("&lt;b&gt;web") && !page.contains("<b>"),
            "{page}"
        );
    }
    assert_eq!(
        link(&ui.fetch("entry?id=gone").body, "changes?"),
        "changes?about=gone"
    );
    for path in [
        "agent",
        "agent?id=spiffe://example.org/spire/agent/none",
        "entry?id=none",
        "panel?name=none",
    ] {
        assert_eq!(ui.fetch(path).code, 404, "{path}");
    }
}

#[test]
fn the_audit_page_names_tokens_and_nodes_instead_of_showing_hashes() {
    let dev = DevCluster::start(&[]);
    assert!(
        dev.command(&["token", "server"])
            .output()
            .unwrap()
            .status
            .success()
    );
    let ui = UiPage::open(dev.command(&["ui"]));
    let page = page_with(&ui, "changes", "server token: grants all CA keys");
    assert!(page.contains("join token for /"), "{page}");
    let texts = page.split('>').filter_map(|rest| rest.split('<').next());
    for run in texts.flat_map(|text| text.split(|c: char| !c.is_ascii_hexdigit())) {
        assert!(run.len() < 32, "{run}");
    }
}

#[test]
fn lists_are_sorted_and_filtered_like_the_pages_of_the_console() {
    let dev = DevCluster::start(&[]);
    for (path, hint) in [
        ("shop/web", "nginx"),
        ("shop/api", "go"),
        ("shopping", "nginx-2"),
    ] {
        dev.register(path, &["--hint", hint]);
    }
    let json = |line: &str| -> serde_json::Value {
        let words = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
        let output = dev.command(&words).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    };
    for (flags, hints) in [
        ("--scope /shop", &["go", "nginx"][..]),
        ("--filter NGINX", &["nginx", "nginx-2"]),
        ("--scope /shop --filter nginx", &["nginx"]),
        ("--spiffe-id /shop/api", &["go"]),
    ] {
        let entries = json(&format!("entry list {flags}"));
        let found = entries.as_array().unwrap().iter();
        let found = Vec::from_iter(found.map(|one| one["hint"].as_str().unwrap()));
        assert_eq!(found, hints, "{flags}");
    }
    assert_eq!(json("entry count --scope /shop")["count"], 2);

    let agents = json("agent list --state active,banned");
    let id = agents[0]["id"].as_str().unwrap();
    let path = &id[id.find("/spire/").unwrap()..];
    let short = format!("/spire/agent/join_token/…{}", &id[id.len() - 8..]);
    for form in [path, &short] {
        assert_eq!(json(&format!("agent show {form}"))["id"], id);
        assert_eq!(json(&format!("agent list --filter {form}"))[0]["id"], id);
    }
    for flags in ["--state offline", "--filter no-such-node"] {
        assert_eq!(json(&format!("agent list {flags}")), serde_json::json!([]));
    }
}
