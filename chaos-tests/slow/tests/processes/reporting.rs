//! Evidence for auditors: access reviews, incident deadlines, and reports that count both.

use chaos_tests::real_processes::dev::DevCluster;
use chaos_tests::real_processes::operator::{PATIENCE, code, complaint, refused, seconds_between};
use chaos_tests::real_processes::remote_user::RemoteUser;
use chaos_tests::real_processes::wait::wait_until;
use serde_json::{Value, json};

/// Each framework, a part of its title, one of its incident controls, and one control that is out
/// of scope.
const FRAMEWORKS: [[&str; 4]; 5] = [
    ["iso-27001", "ISO/IEC 27001", "5.26", "6.3"],
    ["gdpr", "GDPR", "Art. 33", "Art. 37"],
    ["hipaa", "HIPAA", "308(a)(6)", "310"],
    ["nist-csf", "NIST", "RS.MA", "GV"],
    ["law-09-08", "law 09-08", "–", "Art. 12"],
];
const HOUR: i64 = 3_600;

#[test]
fn reviews_and_incidents_are_counted_in_reports_that_verify_elsewhere() {
    let dev = DevCluster::start(&[]);
    dev.json(&["cluster", "finish-upgrade"]);
    dev.json(&["governance", "enable", "--who", "oidc:group:admins"]);
    review_access(&dev);
    open_incidents(&dev);
    for [kind, title, about_incidents, not_ours] in FRAMEWORKS {
        let text = write_report(&dev, kind, "json");
        let report: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(report["report"], kind);
        assert!(report["title"].as_str().unwrap().contains(title), "{kind}");
        assert_eq!(control(&report, not_ours)["answer"], "not this product's");
        let incidents = control(&report, about_incidents);
        assert_eq!(
            incidents["answer"], "gap",
            "a deadline has passed: {incidents}"
        );
        assert_eq!(count(incidents, "incidents-opened"), Some(2), "{kind}");
        if kind == "iso-27001" {
            assert_eq!(count(control(&report, "5.18"), "grants-confirmed"), Some(1));
        }

        let page = write_report(&dev, kind, "html");
        let (_, body) = page.split_once("<body>").unwrap();
        let controls = report["controls"].as_array().unwrap();
        assert_eq!(body.matches("<section ").count(), controls.len(), "{kind}");
        for content in [text.as_str(), body] {
            let has_score = content.contains('%') || content.contains("percent");
            assert!(!has_score, "{kind} gives a percentage: {content}");
        }
        for content in [&text, &page] {
            verify_elsewhere(content, kind, report["vkey"].as_str().unwrap());
        }
    }
    reports_claim_only_what_exists(&dev);
    deadlines_outlive_their_incident(&dev);
    inventory_follows_the_keys(&dev);
}

fn reports_claim_only_what_exists(dev: &DevCluster) {
    let page = write_report(dev, "soc2", "html");
    let (page, _) = page.split_once("<script").unwrap();
    for expected in [
        "(development cluster)",
        "log begins at",
        "oidc:group:admins",
    ] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    for unwanted in [
        "`",
        "single sign-on",
        "subject to an approval rule",
        ">gap<",
    ] {
        assert!(!page.contains(unwanted), "{unwanted}: {page}");
    }
    let report = |since, until| dev.json(&["report", "soc2", "--since", since, "--until", until]);
    let past = report("2020-01-01", "2021-01-01");
    assert_eq!(past["covered"], Value::Null);
    let controls = past["controls"].as_array().unwrap();
    assert!(controls.iter().all(|one| one["answer"] != "shown"));
    let open_ended = report("2020-01-01", "2099-01-01");
    let covered = &open_ended["covered"];
    assert!(seconds_between(&covered["since"], &covered["until"]) < HOUR);
    assert!(open_ended["warnings"].to_string().contains("has not ended"));
}

fn deadlines_outlive_their_incident(dev: &DevCluster) {
    let list = || String::from_utf8(dev.run(&["incident", "list"]).stdout).unwrap();
    let closed = dev.run(&["incident", "close", "2"]);
    assert_eq!(code(&closed), 0);
    assert!(complaint(&closed).contains("incident note 2 TEXT --done gdpr"));
    assert!(list().contains("gdpr 2025-01-09T09:40:00Z (overdue)"));
    let refusal = complaint(&dev.run(&["incident", "note", "2", "more"]));
    assert!(refusal.contains("only a note with --done"), "{refusal}");
    dev.json(&["incident", "note", "2", "sent", "--done", "gdpr"]);
    assert!(!list().contains("overdue"));

    let opened = dev.json(&["incident", "open", "a drill", "--duty", "none"]);
    assert_eq!(opened["duties"], json!([]));
    let closed = dev.run(&["incident", "close", "3"]);
    assert_eq!((code(&closed), complaint(&closed)), (0, String::new()));
}

fn inventory_follows_the_keys(dev: &DevCluster) {
    let inventory = || dev.json(&["report", "crypto"]).to_string();
    assert!(!inventory().contains("RSA"));
    dev.json(&["cluster", "settings", "--jwt-key", "rs256"]);
    wait_until("an RSA key is listed", PATIENCE, || {
        inventory().contains("RSA-2048-PKCS1-SHA256").then_some(())
    });
}

fn review_access(dev: &DevCluster) {
    let grant = |who: &str, flag: &str| {
        let made = dev.json(&[
            "grant", "create", "--role", "auditor", "--who", who, flag, "10d",
        ]);
        made["id"].as_str().unwrap().to_owned()
    };
    let due = grant("oidc:group:auditors", "--review-by");
    let ending = grant("oidc:group:visitors", "--until");
    let review = |flags: &[&str]| {
        let listed = dev.json(&[&["access", "review"][..], flags].concat());
        let grants = listed.as_array().unwrap().iter();
        grants.map(|one| one["review"].clone()).collect::<Value>()
    };
    assert_eq!(review(&[]), json!(["due", "no date"]));
    assert_eq!(review(&["--within", "5d"]), json!(["no date"]));
    let before = dev.json(&["access", "review"])[0].clone();
    assert_eq!(before["id"], due.as_str());

    let confirmed = dev.json(&["access", "confirm", &due, "--review-by", "100d"]);
    let gained = seconds_between(&before["review_by"], &confirmed["review_by"]);
    assert_eq!(gained / HOUR, 90 * 24);
    assert_eq!(review(&[]), json!(["no date"]));
    let all = review(&["--all"]);
    assert_eq!(all[0], "confirmed");
    assert!(all.as_array().unwrap().contains(&json!("ends")), "{all}");

    // Confirming never restores a grant that was ended.
    dev.json(&["grant", "delete", &ending]);
    refused(
        dev,
        &["access", "confirm", &ending],
        3,
        "access review --all",
    );
}

/// Opens two, and the second one is overdue.
fn open_incidents(dev: &DevCluster) {
    let open = ["incident", "open", "a key leaked", "--aware"];
    let flags = [
        "2h",
        "--duty",
        "gdpr",
        "--duty",
        "hipaa",
        "--contract",
        "24h",
    ];
    let recent = dev.json(&[&open[..], &flags].concat());
    let aware = &recent["aware_at"];
    // The clock is read twice, so the difference may be a second short.
    assert_eq!((seconds_between(aware, &recent["opened_at"]) + 1) / HOUR, 2);
    let duties = recent["duties"].as_array().unwrap().iter().map(|one| {
        let hours = seconds_between(aware, &one["due_at"]) / HOUR;
        json!([one["duty"], one["state"], hours])
    });
    let expected = json!([
        ["gdpr", "to do", 72],
        ["hipaa", "to do", 1_440],
        ["contract", "to do", 24]
    ]);
    assert_eq!(duties.collect::<Value>(), expected);

    let old = dev.json(&[&open[..], &["2025-01-06T09:40:00Z"]].concat());
    let overdue = json!([{ "duty": "gdpr", "state": "overdue", "due_at": "2025-01-09T09:40:00Z" }]);
    assert_eq!(old["duties"], overdue);
    refused(dev, &[&open[..], &["2099-01-01"]].concat(), 2, "MM-3682");
    refused(dev, &[&open[..], &["24:00"]].concat(), 2, "09:40");
}

fn write_report(dev: &DevCluster, kind: &str, format: &str) -> String {
    let output = dev.run(&["report", kind, "--since", "1h", "-o", format]);
    assert_eq!(code(&output), 0, "{kind}: {}", complaint(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn control<'a>(report: &'a Value, id: &str) -> &'a Value {
    let mut controls = report["controls"].as_array().unwrap().iter();
    controls.find(|one| one["control"] == id).unwrap()
}

fn count(control: &Value, query: &str) -> Option<u64> {
    let mut figures = control["figures"].as_array()?.iter();
    figures.find(|one| one["query"] == query)?["count"].as_u64()
}

/// A report verifies on a machine that knows no cluster, and fails once a figure is changed.
fn verify_elsewhere(content: &str, kind: &str, vkey: &str) {
    let elsewhere = RemoteUser::create();
    let file = elsewhere.home().join("report");
    let verify = ["report", "verify", file.to_str().unwrap(), "--vkey", vkey];
    std::fs::write(&file, content).unwrap();
    let verified = elsewhere.json(&verify);
    assert_eq!(verified["report"], kind);
    assert!(verified["samples"].as_u64() > Some(0), "{verified}");
    let changed = content.replacen("2 incidents opened", "0 incidents opened", 1);
    std::fs::write(&file, changed).unwrap();
    elsewhere.run_refused(&verify, 8, &["does not match the hash"]);
}
