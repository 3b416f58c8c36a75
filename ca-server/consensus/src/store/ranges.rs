//! A set of indices stored as ranges, used to track missing leaves.

/// Sorted, disjoint, non-empty, half-open ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeSet(Vec<(u64, u64)>);

impl RangeSet {
    /// Builds a set from ranges in any order, which may overlap.
    pub fn from_pairs(pairs: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let mut ranges = Self::default();
        for (start, end) in pairs {
            ranges.insert(start, end);
        }
        ranges
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of indices in the set.
    pub fn count(&self) -> u64 {
        self.iter()
            .map(|(start, end)| end.saturating_sub(start))
            .sum()
    }

    pub fn first(&self) -> Option<(u64, u64)> {
        self.0.first().copied()
    }

    /// Returns the lowest index in the set that is within `start..end`.
    pub fn first_within(&self, start: u64, end: u64) -> Option<u64> {
        self.iter()
            .map(|(from, to)| (from.max(start), to.min(end)))
            .find(|(from, to)| from < to)
            .map(|(from, _)| from)
    }

    /// Adds `start..end`.
    pub fn insert(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        let (mut start, mut end) = (start, end);
        self.0.retain(|(from, to)| {
            let touches = *from <= end && start <= *to;
            if touches {
                start = start.min(*from);
                end = end.max(*to);
            }
            !touches
        });
        let at = self.0.partition_point(|(from, _)| *from < start);
        self.0.insert(at, (start, end));
    }

    /// Removes `start..end`.
    pub fn remove(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        let mut kept = Vec::with_capacity(self.0.len().saturating_add(1));
        for (from, to) in self.iter() {
            kept.extend([(from, to.min(start)), (from.max(end), to)]);
        }
        kept.retain(|(from, to)| from < to);
        kept.dedup();
        self.0 = kept;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_behave_like_a_set(
            steps in prop::collection::vec((any::<bool>(), 0_u64..40, 0_u64..40), 0..30)
        ) {
            let mut ranges = RangeSet::default();
            let mut set = std::collections::BTreeSet::new();
            for (add, start, end) in steps {
                if add {
                    ranges.insert(start, end);
                    set.extend(start..end);
                } else {
                    ranges.remove(start, end);
                    set.retain(|index| *index < start || *index >= end);
                }
                let listed: Vec<u64> = ranges.iter().flat_map(|(from, to)| from..to).collect();
                prop_assert_eq!(&listed, &set.iter().copied().collect::<Vec<_>>());
                prop_assert!(ranges.0.windows(2).all(|pair| pair[0].1 < pair[1].0));
                prop_assert_eq!(ranges.first_within(start, end), set.range(start.min(end)..end).next().copied());
            }
        }
    }
}
