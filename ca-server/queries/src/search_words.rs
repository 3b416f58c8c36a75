//! Case-insensitive keyword search in entries, agents and other records.

use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::AttestedNode;

/// Maximum size of a search text, in bytes.
pub const TEXT_MAX: usize = 4_096;
/// Maximum number of words in a search text.
pub const WORDS_MAX: usize = 16;

/// Search terms that must all occur in a record. An empty list matches every record.
#[derive(Debug, Clone, Default)]
pub struct SearchWords {
    words: Vec<String>,
    /// Reused, because a search may examine every entry.
    buffer: String,
}

impl SearchWords {
    /// Returns `None` if the text exceeds [`TEXT_MAX`] or [`WORDS_MAX`].
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let words: Vec<String> = text.split_whitespace().map(str::to_lowercase).collect();
        (text.len() <= TEXT_MAX && words.len() <= WORDS_MAX).then(|| Self {
            words,
            buffer: String::new(),
        })
    }

    /// Searches an entry's IDs, hint, DNS names, selectors, federated trust domains and privileges.
    pub fn match_entry(&mut self, entry: &RegistrationEntry) -> bool {
        self.matches(|text| {
            let ids = [&entry.spiffe_id, &entry.parent_id].map(SpiffeId::as_str);
            push_lines(text, &ids);
            push_lines(text, &[entry.id.as_str(), &entry.hint]);
            push_lines(text, &entry.dns_names);
            if entry.has_claims_or_subject() {
                push_lines(
                    text,
                    &[entry.jwt_claims.as_str(), &entry.subject.to_string()],
                );
            }
            for selector in &entry.selectors {
                push_lines(text, &[selector.as_str()]);
            }
            for domain in &entry.federates_with {
                push_lines(text, &[domain.as_str()]);
            }
            if entry.admin {
                text.push_str("admin\n");
            }
            if entry.store_svid {
                text.push_str("store SVID\n");
            }
            if entry.downstream {
                text.push_str("downstream\n");
            }
        })
    }

    /// `node_names` is called only if there are words.
    pub fn match_agent<'a>(
        &mut self,
        agent: &AttestedNode,
        node_names: impl FnOnce() -> Vec<&'a SpiffeId>,
    ) -> bool {
        self.matches(|text| {
            push_lines(text, &[&agent.agent_id, &agent.host]);
            push_lines(text, &[&agent.attestation_type, &agent.agent_version]);
            for selector in &agent.selectors {
                text.extend([&selector.kind, ":", &selector.value, "\n"]);
            }
            for name in node_names() {
                push_lines(text, &[name.as_str()]);
            }
        })
    }

    /// Returns true if all words occur in the text that `write` produces.
    fn matches(&mut self, write: impl FnOnce(&mut String)) -> bool {
        if self.words.is_empty() {
            return true;
        }
        let text = &mut self.buffer;
        text.clear();
        write(text);
        if text.is_ascii() {
            text.make_ascii_lowercase()
        } else {
            *text = text.to_lowercase();
        }
        self.words.iter().all(|word| text.contains(word.as_str()))
    }
}

fn push_lines(text: &mut String, lines: &[impl AsRef<str>]) {
    for line in lines {
        text.push_str(line.as_ref());
        text.push('\n');
    }
}
