//! Policies that define which witnesses must cosign a checkpoint (C2SP tlog-policy).
//!
//! Each key and each group member appears only once, so a witness is never counted twice. A group can refer only to
//! earlier lines, so there are no cycles. Names are octet strings, as in the specification.

use std::collections::BTreeMap;
use std::fmt;

use thiserror::Error;

use crate::cosignature::{CosignatureError, WitnessKey};
use crate::key::SignatureKind;
use crate::note::{NoteError, NoteVerifier, SignedNote};

/// Maximum length of a policy in bytes.
pub const POLICY_LENGTH_MAX: usize = 64 * 1024;
/// Maximum number of logs in a policy.
pub const LOGS_MAX: usize = 64;
/// Maximum number of witnesses in a policy. Their signatures must fit in a note together with the log's signature.
pub const WITNESSES_MAX: usize = 48;
/// Maximum number of ML-DSA-44 witnesses, whose cosignatures take 3 KiB each.
pub const ML_DSA_WITNESSES_MAX: usize = 16;
/// Maximum number of groups in a policy.
pub const GROUPS_MAX: usize = 64;

/// The name of the quorum that requires no cosignatures.
const NONE: &[u8] = b"none";

/// A log that the policy accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyLog {
    /// The log's public key, whose name is the log's origin.
    pub key: NoteVerifier,
    /// The URL, if the policy specifies one.
    pub url: Option<String>,
}

/// A witness listed in the policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyWitness {
    /// Its name in the policy.
    pub name: String,
    /// Its public key.
    pub key: WitnessKey,
    /// The URL for submitting checkpoints, if specified in the policy.
    pub url: Option<String>,
}

/// A witness or a group. Group members are indexes into the list of voters, and are lower than the group's own index.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Voter {
    /// An index into the list of witnesses.
    Witness(usize),
    /// Satisfied by at least `needed` of its members.
    Group { needed: usize, members: Vec<usize> },
}

/// The trusted logs and witnesses, and the required quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessPolicy {
    logs: Vec<PolicyLog>,
    witnesses: Vec<PolicyWitness>,
    voters: Vec<Voter>,
    /// The index of the voter that must be satisfied, or `None` if no cosignature is required.
    quorum: Option<usize>,
}

/// An error parsing a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("line {line}: {problem}")]
pub struct PolicyError {
    /// The 1-based number of the first invalid line.
    pub line: usize,
    /// The problem on that line.
    pub problem: PolicyProblem,
}

/// The kinds of errors in a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PolicyProblem {
    /// More than [`POLICY_LENGTH_MAX`] bytes.
    #[error("the policy is longer than 64 KiB")]
    TooLong,
    /// A control character other than tab and newline.
    #[error(
        "there is a control character; save the file with line ends of Unix, and without others"
    )]
    ControlCharacter,
    /// The keyword is not `log`, `witness`, `group` or `quorum`.
    #[error("it begins with none of log, witness, group, quorum")]
    UnknownKeyword,
    /// Too few or too many words.
    #[error("it has too few or too many words")]
    WrongWordCount,
    /// The key is malformed or has the wrong type.
    #[error("the key cannot be used there: {0}")]
    InvalidKey(NoteError),
    /// The key already appears on an earlier line.
    #[error("an earlier line has the same key")]
    DuplicateKey,
    /// The name is already in use, or is `none`.
    #[error("the name is taken")]
    NameTaken,
    /// The name is not defined on an earlier line.
    #[error("no earlier line defines that name")]
    UnknownName,
    /// The name is already a member of a group.
    #[error("one of the names is in a group already")]
    AlreadyInGroup,
    /// The threshold is not a number between 1 and the number of members.
    #[error("the number has to be any, all, or from 1 to the number of members")]
    InvalidThreshold,
    /// The policy has a second `quorum` line.
    #[error("there is a quorum already")]
    SecondQuorum,
    /// The policy has no `quorum` line. The error is reported at the last line of the policy.
    #[error("the policy ends without a line `quorum NAME`")]
    NoQuorum,
    /// There are more logs, witnesses or groups than this build supports.
    #[error("there are too many logs, witnesses or groups")]
    TooManyItems,
}

/// The result of evaluating a note against a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyEvaluation {
    /// The Unix time of each witness's cosignature, in policy order; `None` if it has not cosigned.
    pub cosignature_times: Vec<Option<u64>>,
    /// Whether the cosignatures satisfy the quorum.
    pub meets_quorum: bool,
}

/// A witness's signature line is invalid, which invalidates the whole note.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the cosignature of {witness} is wrong")]
pub struct WrongCosignature {
    /// The witness's name in the policy.
    pub witness: String,
}

#[derive(Default)]
struct PolicyParser<'a> {
    allows_ml_dsa: bool,
    logs: Vec<PolicyLog>,
    witnesses: Vec<PolicyWitness>,
    voters: Vec<Voter>,
    names: BTreeMap<&'a [u8], NamedVoter>,
    quorum: Option<Option<usize>>,
}

struct NamedVoter {
    voter: usize,
    is_member: bool,
}

impl WitnessPolicy {
    /// Parses a policy.
    ///
    /// # Errors
    /// The first invalid line.
    pub fn parse(text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(text, true)
    }

    /// Parses a policy like an implementation without ML-DSA-44 support.
    ///
    /// # Errors
    /// The same errors as [`Self::parse`], plus an error if the policy contains an ML-DSA-44 key.
    pub fn parse_ed25519_only(text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(text, false)
    }

    fn read(text: &[u8], allows_ml_dsa: bool) -> Result<Self, PolicyError> {
        let at = |line, problem| PolicyError { line, problem };
        if text.len() > POLICY_LENGTH_MAX {
            return Err(at(1, PolicyProblem::TooLong));
        }
        let mut reading = PolicyParser {
            allows_ml_dsa,
            ..PolicyParser::default()
        };
        let mut last = 1;
        for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            last = number;
            reading.line(line).map_err(|problem| at(number, problem))?;
        }
        let quorum = reading.quorum.ok_or(at(last, PolicyProblem::NoQuorum))?;
        Ok(Self {
            logs: reading.logs,
            witnesses: reading.witnesses,
            voters: reading.voters,
            quorum,
        })
    }

    /// Returns the accepted logs. The list is empty if they are configured elsewhere.
    #[must_use]
    pub fn logs(&self) -> &[PolicyLog] {
        &self.logs
    }

    /// Returns the witnesses in policy order.
    #[must_use]
    pub fn witnesses(&self) -> &[PolicyWitness] {
        &self.witnesses
    }

    /// Whether a checkpoint needs any cosignature at all.
    #[must_use]
    pub fn needs_witnesses(&self) -> bool {
        self.quorum.is_some()
    }

    /// Returns true if the quorum is met, given one flag per witness in policy order.
    #[must_use]
    pub fn meets_quorum(&self, has_cosigned: &[bool]) -> bool {
        let mut votes: Vec<bool> = Vec::with_capacity(self.voters.len());
        let is_for = |votes: &[bool], place: &usize| votes.get(*place).copied().unwrap_or(false);
        for voter in &self.voters {
            let vote = match voter {
                Voter::Witness(place) => is_for(has_cosigned, place),
                Voter::Group { needed, members } => {
                    let given = members.iter().filter(|place| is_for(&votes, place));
                    given.count() >= *needed
                }
            };
            votes.push(vote);
        }
        self.quorum.is_none_or(|place| is_for(&votes, &place))
    }

    /// Verifies the witnesses' cosignatures on a note. It does not check the log's own signature.
    ///
    /// # Errors
    /// If any signature line for a listed witness is invalid.
    pub fn evaluate(&self, note: &SignedNote) -> Result<PolicyEvaluation, WrongCosignature> {
        let mut cosignature_times = Vec::with_capacity(self.witnesses.len());
        for witness in &self.witnesses {
            cosignature_times.push(match witness.key.cosigned_at(note) {
                Ok(time) => Some(time),
                Err(CosignatureError::Missing) => None,
                Err(CosignatureError::InvalidSignature) => {
                    let witness = witness.name.clone();
                    return Err(WrongCosignature { witness });
                }
            });
        }
        let has_cosigned: Vec<bool> = cosignature_times.iter().map(Option::is_some).collect();
        Ok(PolicyEvaluation {
            meets_quorum: self.meets_quorum(&has_cosigned),
            cosignature_times,
        })
    }
}

impl<'a> PolicyParser<'a> {
    fn line(&mut self, line: &'a [u8]) -> Result<(), PolicyProblem> {
        if line.iter().any(|byte| is_forbidden(*byte)) {
            return Err(PolicyProblem::ControlCharacter);
        }
        let words = line.split(|byte| matches!(byte, b' ' | b'\t'));
        let mut words = words.filter(|word| !word.is_empty());
        let Some(keyword) = words.next().filter(|word| !word.starts_with(b"#")) else {
            return Ok(());
        };
        let words: Vec<&[u8]> = words.collect();
        match (keyword, words.as_slice()) {
            (b"log", [key]) => self.log(key, None),
            (b"log", [key, url]) => self.log(key, Some(url)),
            (b"witness", [name, key]) => self.witness(name, key, None),
            (b"witness", [name, key, url]) => self.witness(name, key, Some(url)),
            (b"group", [name, needed, members @ ..]) if !members.is_empty() => {
                self.group(name, needed, members)
            }
            (b"quorum", [name]) => self.quorum(name),
            (b"log" | b"witness" | b"group" | b"quorum", _) => Err(PolicyProblem::WrongWordCount),
            _ => Err(PolicyProblem::UnknownKeyword),
        }
    }

    fn log(&mut self, key: &[u8], url: Option<&&[u8]>) -> Result<(), PolicyProblem> {
        let key = NoteVerifier::parse(text_of_key(key)?).map_err(PolicyProblem::InvalidKey)?;
        let is_same = |log: &PolicyLog| log.key.public_key() == key.public_key();
        if self.logs.iter().any(is_same) {
            return Err(PolicyProblem::DuplicateKey);
        }
        if self.logs.len() >= LOGS_MAX {
            return Err(PolicyProblem::TooManyItems);
        }
        let url = url.map(|url| shown(url));
        self.logs.push(PolicyLog { key, url });
        Ok(())
    }

    fn witness(
        &mut self,
        name: &'a [u8],
        key: &[u8],
        url: Option<&&[u8]>,
    ) -> Result<(), PolicyProblem> {
        let key = WitnessKey::parse(text_of_key(key)?).map_err(PolicyProblem::InvalidKey)?;
        let is_ml_dsa = |key: &WitnessKey| key.kind() == SignatureKind::MlDsa44Cosignature;
        if is_ml_dsa(&key) && !self.allows_ml_dsa {
            return Err(PolicyProblem::InvalidKey(NoteError::WrongAlgorithm));
        }
        let is_same = |witness: &PolicyWitness| witness.key.public_key() == key.public_key();
        if self.witnesses.iter().any(is_same) {
            return Err(PolicyProblem::DuplicateKey);
        }
        let long = self.witnesses.iter().filter(|one| is_ml_dsa(&one.key));
        let is_too_long = is_ml_dsa(&key) && long.count() >= ML_DSA_WITNESSES_MAX;
        if self.witnesses.len() >= WITNESSES_MAX || is_too_long {
            return Err(PolicyProblem::TooManyItems);
        }
        self.define(name, Voter::Witness(self.witnesses.len()))?;
        self.witnesses.push(PolicyWitness {
            name: shown(name),
            key,
            url: url.map(|url| shown(url)),
        });
        Ok(())
    }

    fn group(
        &mut self,
        name: &'a [u8],
        needed: &[u8],
        names: &[&'a [u8]],
    ) -> Result<(), PolicyProblem> {
        let needed = match needed {
            b"any" => 1,
            b"all" => names.len(),
            digits => number(digits).ok_or(PolicyProblem::InvalidThreshold)?,
        };
        if !(1..=names.len()).contains(&needed) {
            return Err(PolicyProblem::InvalidThreshold);
        }
        let groups = self.voters.len().saturating_sub(self.witnesses.len());
        if groups >= GROUPS_MAX {
            return Err(PolicyProblem::TooManyItems);
        }
        let mut members = Vec::with_capacity(names.len());
        for name in names {
            let named = self.names.get_mut(name);
            let named = named.ok_or(PolicyProblem::UnknownName)?;
            if std::mem::replace(&mut named.is_member, true) {
                return Err(PolicyProblem::AlreadyInGroup);
            }
            members.push(named.voter);
        }
        self.define(name, Voter::Group { needed, members })
    }

    fn quorum(&mut self, name: &[u8]) -> Result<(), PolicyProblem> {
        let place = match (name, self.names.get(name)) {
            (NONE, _) => None,
            (_, Some(named)) => Some(named.voter),
            (_, None) => return Err(PolicyProblem::UnknownName),
        };
        match self.quorum.replace(place) {
            None => Ok(()),
            Some(_) => Err(PolicyProblem::SecondQuorum),
        }
    }

    fn define(&mut self, name: &'a [u8], voter: Voter) -> Result<(), PolicyProblem> {
        if name == NONE || self.names.contains_key(name) {
            return Err(PolicyProblem::NameTaken);
        }
        let named = NamedVoter {
            voter: self.voters.len(),
            is_member: false,
        };
        self.names.insert(name, named);
        self.voters.push(voter);
        Ok(())
    }
}

/// Tab is the only control character allowed within a line. DEL is a control character too.
fn is_forbidden(byte: u8) -> bool {
    byte.is_ascii_control() && byte != b'\t'
}

fn text_of_key(key: &[u8]) -> Result<&str, PolicyProblem> {
    std::str::from_utf8(key).map_err(|_| PolicyProblem::InvalidKey(NoteError::MalformedVerifierKey))
}

/// A decimal number without a sign.
fn number(digits: &[u8]) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    is_number.then(|| std::str::from_utf8(digits).ok()?.parse().ok())?
}

/// Converts an octet string to text for display.
fn shown(octets: &[u8]) -> String {
    String::from_utf8_lossy(octets).into_owned()
}

impl fmt::Display for PolicyWitness {
    /// Formats the witness as a line of a policy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "witness {} {}", self.name, self.key)?;
        match &self.url {
            Some(url) => write!(f, " {url}"),
            None => Ok(()),
        }
    }
}
