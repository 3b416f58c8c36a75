//! Reports that release 0.3 sealed still verify.

#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_reports::{is_report, verify_report};
use mintmark_tlog::note::NoteVerifier;

const LOG_KEY: &str =
    "example.org/audit/1-d24ce347+8ea473ef+Aa7VAtt5MhD9hhMUpX9tE4VtMPkiFllDNQ0rCu2oEdTh";

#[test]
fn reports_of_release_0_3_verify_unless_modified() {
    let verifier = NoteVerifier::parse(LOG_KEY).unwrap();
    for text in [
        include_str!("v0.3/report.html"),
        include_str!("v0.3/report.json"),
    ] {
        assert!(is_report(text.as_bytes()));
        let report = verify_report(text, &verifier).unwrap().report;
        assert_eq!(report.framework, "law-09-08");
        assert!(!report.samples.is_empty());
        let modified = text.replacen("Art. 23", "Art. 24", 1);
        let error = verify_report(&modified, &verifier).unwrap_err();
        assert!(error.contains("does not match the hash"), "{error}");
    }
}
