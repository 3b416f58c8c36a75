use super::*;

const ONE: &str = r#"{"spiffe_id": "spiffe://example.org/web", "parent_id": "spiffe://example.org/node",
    "selectors": [{"type": "unix", "value": "uid:1000"}, "unix:gid:5"], "x509_svid_ttl": 60}"#;

#[test]
fn one_entry_a_list_and_the_wrapped_shape_read_alike() {
    let one = parse_entries("one", ONE).unwrap();
    assert_eq!(parse_entries("list", &format!("[{ONE}]")).unwrap(), one);
    assert_eq!(
        parse_entries("wrapped", &format!("{{\"entries\": [{ONE}]}}")).unwrap(),
        one
    );
    let yaml = "entries:\n- spiffe_id: spiffe://example.org/web\n  parent_id: spiffe://example.org/node\n  \
                selectors:\n  - {type: unix, value: 'uid:1000'}\n  - unix:gid:5\n  x509_svid_ttl: 60\n";
    assert_eq!(parse_entries("yaml", yaml).unwrap(), one);
}

#[test]
fn what_is_printed_can_be_given_back() {
    let wire = parse_entries("one", ONE)
        .unwrap()
        .remove(0)
        .to_wire()
        .unwrap();
    let document = EntryDocument::from_wire(&wire);
    let text = serde_json::to_string(&document).unwrap();
    assert_eq!(
        parse_entries("again", &text)
            .unwrap()
            .remove(0)
            .to_wire()
            .unwrap(),
        wire
    );
}

#[test]
fn additional_attributes_are_sent_and_shown() {
    for (prefetch, jti) in [(true, false), (false, true), (true, true)] {
        let text = ONE.replacen(
            '{',
            &format!(
                "{{\"disable_x509_svid_prefetch\": {prefetch}, \"jwt_svid_include_jti\": {jti}, "
            ),
            1,
        );
        let wire = parse_entries("one", &text)
            .unwrap()
            .remove(0)
            .to_wire()
            .unwrap();
        let sent = wire.additional_attributes.unwrap();
        assert_eq!(sent.disable_x509_svid_prefetch, prefetch);
        assert_eq!(sent.jwt_svid_include_jti, jti);
        let shown = EntryDocument::from_wire(&wire);
        assert_eq!(shown.to_wire().unwrap(), wire);
    }
}

/// As `spire-server entry show -output json` prints it, with every field and numbers as text.
const OF_SPIRE: &str = r#"{"entries": [{"id": "e1", "spiffe_id": {"trust_domain": "example.org", "path": "/web"},
    "parent_id": {"trust_domain": "example.org", "path": "/node"}, "selectors": [{"type": "unix", "value": "uid:1000"}],
    "x509_svid_ttl": 600, "federates_with": [], "hint": "", "admin": false, "created_at": "1795518000",
    "downstream": false, "expires_at": "0", "dns_names": [], "revision_number": "3", "store_svid": false,
    "jwt_svid_ttl": 0, "additional_attributes": null}], "next_page_token": ""}"#;

#[test]
fn an_export_of_spire_is_read_as_it_is() {
    let entry = parse_entries("spire", OF_SPIRE).unwrap().remove(0);
    assert_eq!(entry.spiffe_id, "spiffe://example.org/web");
    assert_eq!((entry.x509_svid_ttl, entry.revision_number), (600, 3));
    assert_eq!(entry.revision, 0, "another server counted");
    assert_eq!(entry.created_at, 1_795_518_000);
    entry.to_wire().unwrap();
}

#[test]
fn lifetimes_and_times_are_read_as_people_write_them() {
    let yaml = |fields: &str| {
        let text = format!(
            "spiffe_id: spiffe://example.org/web\nparent_id: spiffe://example.org/node\nselector: [unix:uid:1]\n{fields}\n"
        );
        parse_entries("yaml", &text).map(|mut entries| entries.remove(0))
    };
    for ttl in ["600", "10m", "'600'", "600s", "600.0"] {
        let entry = yaml(&format!("x509_svid_ttl: {ttl}\nhint:\ndns_names:")).unwrap();
        assert_eq!(entry.x509_svid_ttl, 600, "{ttl}");
    }
    for time in [
        "2027-01-01",
        "2027-01-01T00:00:00Z",
        "1798761600",
        "'1798761600'",
    ] {
        let entry = yaml(&format!("expires_at: {time}")).unwrap();
        assert_eq!(entry.expires_at, ExpiryTime(1_798_761_600), "{time}");
    }
    for wrong in [
        "x509_svid_ttl: soon",
        "expires_at: 01/02/2027",
        "x509_svid_ttl: -1",
        "x509_svid_ttl: 1.5",
    ] {
        let failure = yaml(wrong).unwrap_err().to_string();
        assert!(failure.contains("why:"), "{failure}");
    }
}

#[test]
fn documents_of_one_file_are_read_together_and_long_files_whole() {
    let two = format!(
        "---\n{}\n---\n- {}\n",
        ONE.replace('\n', " "),
        ONE.replace('\n', " ")
    );
    assert_eq!(parse_entries("two", &two).unwrap().len(), 2);
    let one = parse_entries("one", ONE).unwrap();
    let many: Vec<&EntryDocument> = std::iter::repeat_n(&one[0], 9_000).collect();
    let text = serde_saphyr::to_string(&many).unwrap();
    assert_eq!(parse_entries("many", &text).unwrap().len(), 9_000);
}

#[test]
fn one_selector_needs_no_list_and_what_is_wrong_is_told_with_its_line() {
    let yaml = |selectors: &str| {
        let text = format!(
            "spiffe_id: spiffe://example.org/web\nparent_id: spiffe://example.org/node\n{selectors}\n"
        );
        parse_entries("yaml", &text).map(|mut entries| entries.remove(0).selectors)
    };
    let one = [SelectorDocument::Text("unix:uid:1000".to_owned())];
    for good in [
        "selectors: unix:uid:1000",
        "selector: [unix:uid:1000]",
        "selectors:\n- unix:uid:1000",
    ] {
        assert_eq!(yaml(good).unwrap(), one, "{good}");
    }
    for (wrong, says) in [
        (
            "selectors:\n- unix:uid: 1000",
            "the space after `unix:uid:`",
        ),
        ("selecters: [unix:uid:1]", "did you mean `selectors`?"),
        ("selectors: 7", "such as unix:uid:1000"),
        ("selectors:\u{a0}unix:uid:1", "line 3 has"),
        ("selectors: [unix:uid:1]\nexpires_at: 8h", "2027-01-31"),
    ] {
        let refused = yaml(wrong).unwrap_err().to_string();
        assert!(refused.contains(says), "{wrong}: {refused}");
        assert!(
            refused.contains("line ") && refused.lines().count() < 5,
            "{refused}"
        );
    }
}

#[test]
fn a_wrong_field_is_named() {
    let unknown = ONE.replace("x509_svid_ttl", "x509_ttl");
    assert!(parse_entries("f", &unknown).is_err());
    let id = ONE.replace("spiffe://example.org/web", "http://example.org/web");
    let failure = parse_entries("f", &id)
        .unwrap()
        .remove(0)
        .to_wire()
        .unwrap_err();
    assert!(
        failure
            .to_string()
            .contains("spiffe_id is not a valid SPIFFE ID"),
        "{failure}"
    );
    let selector = ONE.replace("unix:gid:5", "nothing");
    assert!(
        parse_entries("f", &selector)
            .unwrap()
            .remove(0)
            .to_wire()
            .is_err()
    );
    assert!(parse_entries("f", "").is_err());
    assert!(parse_entries("f", "[{]").is_err());
}
