//! Which witnesses have to cosign a checkpoint (C2SP tlog-policy).
//!
//! Always holds: a policy names each key, and each member of a group, only once, so a witness counts in one way; a group
//! names what stands above it, so there are no circles. Names are octets, as in the specification.
//!
//! Not here: asking witnesses.

use std::collections::BTreeMap;
use std::fmt;

use thiserror::Error;

use crate::cosignature::{CosignatureError, WitnessKey};
use crate::key::SignatureKind;
use crate::note::{NoteError, NoteVerifier, SignedNote};

/// Longest policy that is read.
pub const POLICY_LENGTH_MAX: usize = 64 * 1024;
/// Most logs of a policy.
pub const LOGS_MAX: usize = 64;
/// Most witnesses of a policy: with the log's own, their signatures fit into a note.
pub const WITNESSES_MAX: usize = 48;
/// Most of them with ML-DSA-44: a cosignature has 3 KiB.
pub const ML_DSA_WITNESSES_MAX: usize = 16;
/// Most groups of a policy.
pub const GROUPS_MAX: usize = 64;

/// The name of a quorum that nobody has to be in.
const NONE: &[u8] = b"none";

/// A log that the policy accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyLog {
    /// Its public key, named by its origin.
    pub key: NoteVerifier,
    /// Where it is, if the policy says so.
    pub url: Option<String>,
}

/// A witness that the policy knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyWitness {
    /// What the policy calls it.
    pub name: String,
    /// Its public key.
    pub key: WitnessKey,
    /// Where checkpoints are sent to, if the policy says so.
    pub url: Option<String>,
}

/// What can be asked for in a quorum. Members are places in the list of all voters, and lower than the group's own.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Voter {
    /// The place of a witness among the witnesses.
    Witness(usize),
    /// So many of its members.
    Group { needed: usize, members: Vec<usize> },
}

/// Logs, witnesses, and how many of them it takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessPolicy {
    logs: Vec<PolicyLog>,
    witnesses: Vec<PolicyWitness>,
    voters: Vec<Voter>,
    /// The voter that decides; `None`: no cosignature is needed.
    quorum: Option<usize>,
}

/// A text that is not a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("line {line}: {problem}")]
pub struct PolicyError {
    /// The first line that is wrong, counted from 1.
    pub line: usize,
    /// What is wrong with it.
    pub problem: PolicyProblem,
}

/// What can be wrong in a policy.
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
    /// Neither log, witness, group nor quorum.
    #[error("it begins with none of log, witness, group, quorum")]
    UnknownKeyword,
    /// Too few or too many words.
    #[error("it has too few or too many words")]
    WrongWordCount,
    /// A key that cannot be used there.
    #[error("the key cannot be used there: {0}")]
    InvalidKey(NoteError),
    /// A key that stands in an earlier line.
    #[error("an earlier line has the same key")]
    DuplicateKey,
    /// A name that is taken, or `none`.
    #[error("the name is taken")]
    NameTaken,
    /// A name that no earlier line defines.
    #[error("no earlier line defines that name")]
    UnknownName,
    /// A name that is a member of a group already.
    #[error("one of the names is in a group already")]
    AlreadyInGroup,
    /// A threshold that is not a number from 1 to the number of members.
    #[error("the number has to be any, all, or from 1 to the number of members")]
    InvalidThreshold,
    /// The policy has a second `quorum` line.
    #[error("there is a quorum already")]
    SecondQuorum,
    /// No quorum; found at the end.
    #[error("the policy ends without a line `quorum NAME`")]
    NoQuorum,
    /// More logs, witnesses or groups than this build reads.
    #[error("there are too many logs, witnesses or groups")]
    TooManyItems,
}

/// How far a note satisfies a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyEvaluation {
    /// When each witness cosigned, in seconds since 1970, in the order of the policy; `None`: it has not.
    pub cosignature_times: Vec<Option<u64>>,
    /// Whether there are enough of them.
    pub meets_quorum: bool,
}

/// A line in the name of a witness is wrong, which spoils the note.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the cosignature of {witness} is wrong")]
pub struct WrongCosignature {
    /// What the policy calls the witness.
    pub witness: String,
}

/// A policy while it is read.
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
    /// Reads a policy.
    ///
    /// # Errors
    /// The first line that is wrong.
    pub fn parse(text: &[u8]) -> Result<Self, PolicyError> {
        Self::read(text, true)
    }

    /// Reads a policy as those do who know no keys with ML-DSA-44.
    ///
    /// # Errors
    /// As for [`Self::parse`]; also when there is such a key.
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

    /// The logs that it accepts. Empty if they are known from elsewhere.
    #[must_use]
    pub fn logs(&self) -> &[PolicyLog] {
        &self.logs
    }

    /// The witnesses, in their order.
    #[must_use]
    pub fn witnesses(&self) -> &[PolicyWitness] {
        &self.witnesses
    }

    /// Whether a checkpoint needs any cosignature at all.
    #[must_use]
    pub fn needs_witnesses(&self) -> bool {
        self.quorum.is_some()
    }

    /// Whether these witnesses are enough, said of each in the order of the policy.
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

    /// Looks for the witnesses' cosignatures on a note. Whether the log has signed it is another question.
    ///
    /// # Errors
    /// When a line in the name of a witness is wrong.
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

/// Tab is the one control character within a line; DEL is another.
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

/// Names are octets; people see them as text.
fn shown(octets: &[u8]) -> String {
    String::from_utf8_lossy(octets).into_owned()
}

impl fmt::Display for PolicyWitness {
    /// The line of the policy that defines it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "witness {} {}", self.name, self.key)?;
        match &self.url {
            Some(url) => write!(f, " {url}"),
            None => Ok(()),
        }
    }
}
