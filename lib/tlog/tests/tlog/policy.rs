//! Parsing and evaluation of valid and invalid witness policies.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_tlog::Checkpoint;
use mintmark_tlog::cosignature::WitnessSigner;
use mintmark_tlog::note::{NoteError, NoteSigner, SignedNote};
use mintmark_tlog::witness_policy::{
    GROUPS_MAX, POLICY_LENGTH_MAX, PolicyProblem, WITNESSES_MAX, WitnessPolicy,
};
use proptest::prelude::*;

fn witness(seed: u8) -> WitnessSigner {
    WitnessSigner::from_seed(&format!("witness.example/{seed}"), &[seed; 32]).unwrap()
}

/// Lines that define the witnesses 1 to `count`, called w1, w2 and so on.
fn witnesses(count: u8) -> String {
    let line = |seed| format!("witness w{seed} {}\n", witness(seed).key());
    (1..=count).map(line).collect()
}

fn problem(text: impl AsRef<[u8]>) -> (usize, PolicyProblem) {
    let error = WitnessPolicy::parse(text.as_ref()).unwrap_err();
    (error.line, error.problem)
}

fn cosigned_by(seeds: &[u8]) -> SignedNote {
    let log = NoteSigner::from_seed("example.org/audit/1", &[99; 32]).unwrap();
    let checkpoint = Checkpoint {
        origin: log.verifier().name().to_owned(),
        size: 3,
        root: [7; 32],
    };
    let mut note = log.sign(&checkpoint.to_text()).unwrap();
    for seed in seeds {
        let witness = witness(*seed);
        note = witness.cosign(&note, 1_000).unwrap().1;
    }
    note
}

/// Two levels of groups, as in the specification: two of the first three, and one of the others.
#[test]
fn nested_groups_count_as_the_specification_says() {
    let log = NoteSigner::from_seed("example.org/audit/1", &[99; 32]).unwrap();
    let text = format!(
        "# comment\n\n \t# another\nlog {} https://log.example\n{}\
         group X \t 2 w1 w2 w3 \ngroup Y any w4 w5\n\tgroup both all X Y\nquorum both\n",
        log.verifier(),
        witnesses(5)
    );
    let policy = WitnessPolicy::parse(text.as_bytes()).unwrap();
    assert_eq!(policy.logs()[0].url.as_deref(), Some("https://log.example"));
    assert_eq!(policy.witnesses().len(), 5);
    assert!(policy.needs_witnesses());
    for (seeds, meets_quorum) in [
        (&[1, 2, 4][..], true),
        (&[3, 1, 5], true),
        (&[1, 2, 3, 4, 5], true),
        (&[1, 2, 3], false),
        (&[1, 4, 5], false),
        (&[], false),
    ] {
        let judgement = policy.evaluate(&cosigned_by(seeds)).unwrap();
        assert_eq!(judgement.meets_quorum, meets_quorum, "{seeds:?}");
        let count = judgement.cosignature_times.iter().flatten().count();
        assert_eq!(count, seeds.len());
    }
}

#[test]
fn a_single_witness_or_none_can_be_the_quorum() {
    let one = WitnessPolicy::parse(format!("{}quorum w2\n", witnesses(2)).as_bytes()).unwrap();
    assert!(one.evaluate(&cosigned_by(&[2])).unwrap().meets_quorum);
    assert!(!one.evaluate(&cosigned_by(&[1])).unwrap().meets_quorum);
    // A file written in an editor may lack the final newline.
    let none = WitnessPolicy::parse(b"quorum none").unwrap();
    assert!(!none.needs_witnesses());
    assert!(none.evaluate(&cosigned_by(&[])).unwrap().meets_quorum);
}

#[test]
fn a_wrong_line_in_the_name_of_a_witness_spoils_the_note() {
    let policy = WitnessPolicy::parse(format!("{}quorum w1\n", witnesses(2)).as_bytes()).unwrap();
    let note = cosigned_by(&[1]);
    let (mut line, _) = witness(2).cosign(&note, 5).unwrap();
    line.signature[20] ^= 1;
    let note = SignedNote::parse(&format!("{note}{line}\n")).unwrap();
    assert_eq!(policy.evaluate(&note).unwrap_err().witness, "w2");
}

#[test]
fn names_are_octets() {
    let (one, two) = (witness(1), witness(2));
    let line = |name: &[u8], rest: String| [b"witness ", name, b" ", rest.as_bytes()].concat();
    let mut text = line(b"\xff", format!("{}\n", one.key()));
    text.extend(line(b"\xfe", format!("{}\n", two.key())));
    text.extend(b"group \xc3\xa4 all \xfe \xff\n# \x80\nquorum \xc3\xa4\n");
    let policy = WitnessPolicy::parse(&text).unwrap();
    assert!(!policy.meets_quorum(&[true, false]));
    assert!(policy.meets_quorum(&[true, true]));
}

#[test]
fn what_is_no_policy_is_told_with_its_line() {
    use PolicyProblem as P;
    let log = NoteSigner::from_seed("log", &[9; 32]).unwrap();
    let log = log.verifier();
    let same_key = WitnessSigner::from_seed("another/name", &[1; 32]).unwrap();
    let two = witnesses(2);
    let cases = [
        (String::new(), (1, P::NoQuorum)),
        (two.clone(), (3, P::NoQuorum)),
        ("quorum none\nquorum none\n".into(), (2, P::SecondQuorum)),
        ("quorum w1\n".into(), (1, P::UnknownName)),
        (format!("quorum w1\n{two}"), (1, P::UnknownName)),
        ("quorum none\r\n".into(), (1, P::ControlCharacter)),
        ("\0".into(), (1, P::ControlCharacter)),
        ("\u{7f}".into(), (1, P::ControlCharacter)),
        ("Quorum none\n".into(), (1, P::UnknownKeyword)),
        ("quorum\n".into(), (1, P::WrongWordCount)),
        ("quorum none none\n".into(), (1, P::WrongWordCount)),
        (format!("log {log} url more\n"), (1, P::WrongWordCount)),
        (format!("log {log}\nlog {log}\n"), (2, P::DuplicateKey)),
        (
            format!("log {}\n", same_key.key()),
            (1, P::InvalidKey(NoteError::WrongAlgorithm)),
        ),
        (
            format!("witness w {log}\n"),
            (1, P::InvalidKey(NoteError::WrongAlgorithm)),
        ),
        (
            "witness w key\n".into(),
            (1, P::InvalidKey(NoteError::MalformedVerifierKey)),
        ),
        (
            format!("{two}witness w3 {}\n", same_key.key()),
            (3, P::DuplicateKey),
        ),
        (
            format!("witness none {}\n", same_key.key()),
            (1, P::NameTaken),
        ),
        (format!("{two}group w1 any w2\n"), (3, P::NameTaken)),
        (format!("{two}group none any w2\n"), (3, P::NameTaken)),
        (format!("{two}group g any\n"), (3, P::WrongWordCount)),
        (format!("{two}group g 0 w1\n"), (3, P::InvalidThreshold)),
        (format!("{two}group g 2 w1\n"), (3, P::InvalidThreshold)),
        (format!("{two}group g +1 w1\n"), (3, P::InvalidThreshold)),
        (format!("{two}group g some w1\n"), (3, P::InvalidThreshold)),
        (format!("{two}group g any w1 w3\n"), (3, P::UnknownName)),
        (format!("{two}group g any g\n"), (3, P::UnknownName)),
        (format!("{two}group g any none\n"), (3, P::UnknownName)),
        (format!("{two}group g any w1 w1\n"), (3, P::AlreadyInGroup)),
        (
            format!("{two}group g any w1\ngroup h any w2 w1\n"),
            (4, P::AlreadyInGroup),
        ),
        ("#".repeat(POLICY_LENGTH_MAX + 1), (1, P::TooLong)),
    ];
    for (text, expected) in cases {
        assert_eq!(problem(&text), expected, "{text}");
    }
}

#[test]
fn a_policy_may_be_as_large_as_the_specification_asks_and_no_larger_than_a_note() {
    let most = u8::try_from(WITNESSES_MAX).unwrap();
    let all: String = (1..=most).map(|seed| format!(" w{seed}")).collect();
    let text = format!("{}group all all{all}\nquorum all\n", witnesses(most));
    let policy = WitnessPolicy::parse(text.as_bytes()).unwrap();
    let everybody: Vec<u8> = (1..=most).collect();
    assert!(
        policy
            .evaluate(&cosigned_by(&everybody))
            .unwrap()
            .meets_quorum
    );
    assert_eq!(
        problem(witnesses(most + 1)),
        (WITNESSES_MAX + 1, PolicyProblem::TooManyItems)
    );
    let long = |seed| {
        let signer = WitnessSigner::ml_dsa_from_seed("w", &[seed; 32]).unwrap();
        format!("witness q{seed} {}\n", signer.key())
    };
    let text: String = (1..=17).map(long).collect();
    assert_eq!(problem(text), (17, PolicyProblem::TooManyItems));
    let known_lately = WitnessPolicy::parse_ed25519_only(long(1).as_bytes()).unwrap_err();
    let expected = PolicyProblem::InvalidKey(NoteError::WrongAlgorithm);
    assert_eq!((known_lately.line, known_lately.problem), (1, expected));
    let mut text = witnesses(1);
    let mut inner = "w1".to_owned();
    for number in 0..=GROUPS_MAX {
        text.push_str(&format!("group g{number} any {inner}\n"));
        inner = format!("g{number}");
    }
    assert_eq!(problem(text), (GROUPS_MAX + 2, PolicyProblem::TooManyItems));
}

proptest! {
    #[test]
    fn a_threshold_counts_each_witness_once(
        needed in 1_usize..=6,
        has_cosigned in proptest::collection::vec(any::<bool>(), 6),
    ) {
        let text = format!("{}group g {needed} w1 w2 w3 w4 w5 w6\nquorum g\n", witnesses(6));
        let policy = WitnessPolicy::parse(text.as_bytes()).unwrap();
        let count = has_cosigned.iter().filter(|it| **it).count();
        prop_assert_eq!(policy.meets_quorum(&has_cosigned), count >= needed);
    }
}
