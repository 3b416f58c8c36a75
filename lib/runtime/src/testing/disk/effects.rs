//! Numbers a machine's externally visible effects. Reads do not count, and numbering continues across restarts.

use std::collections::BTreeMap;

/// Effects so far.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineEffects {
    total: u64,
    kinds: BTreeMap<String, Vec<u64>>,
}

impl MachineEffects {
    /// Returns the total count, which is also the number of the next effect.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the effect numbers by kind, such as writes to one file or sends to one destination.
    pub fn kinds(&self) -> impl Iterator<Item = (&String, &[u64])> {
        self.kinds.iter().map(|(kind, numbers)| (kind, &**numbers))
    }

    /// Counts one, and returns its number.
    pub(super) fn count(&mut self, kind: &str) -> u64 {
        let number = self.total;
        self.total += 1;
        // Strip digits, which differ for every temporary file and port.
        let kind = kind.replace(|letter: char| letter.is_ascii_digit(), "");
        self.kinds.entry(kind).or_default().push(number);
        number
    }
}
