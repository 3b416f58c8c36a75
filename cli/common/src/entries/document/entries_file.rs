//! Parses JSON or YAML files that contain one entry, a list, or SPIRE's `{entries: […]}` form.
//!
//! Errors give the line number and, where possible, a suggested fix.

use mintmark_client::failure::Failure;
use mintmark_identity::text::find_lookalike_character;
use mintmark_proto::code;
use mintmark_runtime::config::YamlDocument;
use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, IgnoredAny, IntoDeserializer as _, MapAccess, SeqAccess, Visitor,
};

use super::EntryDocument;
use crate::entries::syntax_errors;
use crate::entries::yaml_mistakes::find_yaml_mistake;

/// The entries in a file, or in one document of a multi-document file.
struct Entries(Vec<EntryDocument>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntriesVisitor)
    }
}

/// Detects the format from the first key, so that errors point to the problem in the entry instead of reporting that no
/// format matched.
struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Entries;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an entry, a list of entries, or a list under `entries`")
    }

    /// Accepts an empty document, for example at the end of a file.
    fn visit_unit<E: serde::de::Error>(self) -> Result<Entries, E> {
        Ok(Entries(Vec::new()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Entries, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = items.next_element()? {
            entries.push(entry);
        }
        Ok(Entries(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Entries, A::Error> {
        let first: Option<String> = fields.next_key()?;
        if first.as_deref() != Some("entries") {
            let entry = MapAccessDeserializer::new(PeekedMapAccess { first, fields });
            return Ok(Entries(vec![EntryDocument::deserialize(entry)?]));
        }
        let entries = fields.next_value()?;
        // SPIRE's exports include a pagination token.
        while let Some(key) = fields.next_key::<String>()? {
            if key != "next_page_token" {
                return Err(serde::de::Error::unknown_field(&key, &["entries"]));
            }
            fields.next_value::<IgnoredAny>()?;
        }
        Ok(Entries(entries))
    }
}

/// A map whose first key has already been read.
struct PeekedMapAccess<A> {
    first: Option<String>,
    fields: A,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for PeekedMapAccess<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        match self.first.take() {
            Some(first) => seed.deserialize(first.into_deserializer()).map(Some),
            None => self.fields.next_key_seed(seed),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.fields.next_value_seed(seed)
    }
}

/// Parses entries from JSON or YAML text of any length and with any number of documents.
pub fn parse_entries(name: &str, text: &str) -> Result<Vec<EntryDocument>, Failure> {
    let wrong = |mut why: String, line: u64| {
        // The parser detects some errors one line late.
        let mut near = (1..)
            .zip(text.lines())
            .filter(|(number, _)| line.abs_diff(*number) < 2);
        if let Some((number, odd)) =
            near.find_map(|(number, line)| Some((number, find_lookalike_character(line)?)))
        {
            why.push_str(&format!("\nline {number} has {odd}"));
        }
        if text.trim_start().starts_with("//") {
            why.push_str("\nJSON does not support comments: remove the lines that start with //");
        }
        let what = format!("cannot read entries from {name}");
        Failure::new(code::ENTRY_FILE_INVALID, what)
            .with_reason(why)
            .with_next_step("see the example in `mintmark entry create --help`")
    };
    // YAML is a superset of JSON, but the JSON parser gives better errors.
    let documents: Vec<Entries> = if text.trim_start().starts_with(['{', '[']) {
        let parsed = serde_json::from_str(text);
        vec![parsed.map_err(|e| wrong(syntax_errors::describe_json_error(&e), e.line() as u64))?]
    } else {
        let documents = YamlDocument::parse_all(text)
            .and_then(|all| all.iter().map(YamlDocument::read).collect());
        documents.map_err(|e| {
            let why =
                find_yaml_mistake(text).unwrap_or_else(|| syntax_errors::describe_yaml_error(&e));
            wrong(why, e.line)
        })?
    };
    let entries: Vec<EntryDocument> = documents.into_iter().flat_map(|one| one.0).collect();
    if entries.is_empty() && text.trim().is_empty() {
        return Err(wrong("it is empty".to_owned(), 0));
    }
    Ok(entries)
}
