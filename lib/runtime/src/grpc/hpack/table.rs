//! HPACK's static and dynamic tables (RFC 7541 section 2.3 and appendix A).
//!
//! The dynamic table's entries never exceed its current maximum size, which never exceeds the initial limit.

use std::collections::VecDeque;

use super::HpackError;

/// The per-entry overhead in the dynamic table, RFC 7541 section 4.1.
const ENTRY_OVERHEAD: usize = 32;

/// Returns the size of a table entry, or of a field in a header list.
pub(super) const fn entry_size(name: &[u8], value: &[u8]) -> usize {
    name.len() + value.len() + ENTRY_OVERHEAD
}

#[derive(Debug)]
struct HeaderEntry {
    name: Box<[u8]>,
    value: Box<[u8]>,
}

impl HeaderEntry {
    const fn size(&self) -> usize {
        entry_size(&self.name, &self.value)
    }
}

/// The static table and one direction's dynamic table, in one index space.
#[derive(Debug)]
pub(super) struct HeaderTable {
    /// Newest first.
    entries: VecDeque<HeaderEntry>,
    size: usize,
    size_max: usize,
    /// The upper bound for size updates.
    protocol_size_limit: usize,
}

impl HeaderTable {
    pub(super) const fn new(protocol_size_limit: usize) -> Self {
        Self {
            entries: VecDeque::new(),
            size: 0,
            size_max: protocol_size_limit,
            protocol_size_limit,
        }
    }

    /// Returns the name and value at a 1-based index.
    pub(super) fn get(&self, index: usize) -> Result<(&[u8], &[u8]), HpackError> {
        let index = index.checked_sub(1).ok_or(HpackError::InvalidIndex)?;
        if let Some((name, value)) = STATIC.get(index) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let entry = self.entries.get(index - STATIC.len());
        let entry = entry.ok_or(HpackError::InvalidIndex)?;
        Ok((&entry.name, &entry.value))
    }

    /// Adds an entry, evicting the oldest ones as needed. An entry larger than the whole table empties it, which is not
    /// an error (RFC 7541 section 4.4).
    pub(super) fn insert(&mut self, name: &[u8], value: &[u8]) {
        let size = entry_size(name, value);
        self.shrink_to(self.size_max.saturating_sub(size));
        if size <= self.size_max {
            self.size += size;
            self.entries.push_front(HeaderEntry {
                name: name.into(),
                value: value.into(),
            });
        }
    }

    /// Applies a dynamic table size update, RFC 7541 section 6.3.
    pub(super) fn resize(&mut self, size_max: usize) -> Result<(), HpackError> {
        if size_max > self.protocol_size_limit {
            return Err(HpackError::InvalidTableSizeUpdate);
        }
        self.size_max = size_max;
        self.shrink_to(size_max);
        Ok(())
    }

    fn shrink_to(&mut self, size: usize) {
        while self.size > size
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= oldest.size();
        }
    }

    #[cfg(test)]
    pub(super) const fn size(&self) -> usize {
        self.size
    }
}

/// RFC 7541 appendix A.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];
