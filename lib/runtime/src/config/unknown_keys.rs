//! Finds the remaining unknown keys of a file, so that all of them can be reported at once.
//!
//! The file is parsed repeatedly, each time with the last unknown key corrected or removed. Only unknown keys from the
//! original file are reported; other errors could be artifacts of the edits.

use std::borrow::Cow;
use std::iter::zip;
use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{ConfigFormat, ConfigParseError, parse_yaml, read_table};

/// Maximum number of keys to find. A file with more is probably meant for another program.
const KEYS_MAX: usize = 20;

/// Returns the unknown keys other than the one in `first_error`.
pub(super) fn find_other_unknown_keys<T: DeserializeOwned>(
    text: &str,
    format: ConfigFormat,
    first_error: &ConfigParseError,
) -> Vec<ConfigParseError> {
    match format {
        ConfigFormat::Toml => {
            let Ok(mut table) = DeTable::parse(text) else {
                return Vec::new();
            };
            collect(first_error, |last| {
                if !correct_key(table.get_mut(), last.span.as_ref()?, last.meant()) {
                    return None;
                }
                read_table::<T>(table.clone(), text).err()
            })
        }
        ConfigFormat::Yaml => {
            let mut text = text.to_owned();
            collect(first_error, |last| {
                // The suggested key may already be present, and duplicates are invalid, so fall back to removal.
                let renamed = last.meant().and_then(|name| renamed(&text, last, name));
                let changed = [renamed, without_key(&text, last)];
                changed.into_iter().flatten().find_map(|changed| {
                    let next = parse_yaml::<T>(&changed).err()?;
                    next.unknown.as_ref()?;
                    text = changed;
                    Some(next)
                })
            })
        }
    }
}

/// Parses repeatedly, correcting the last unknown key each time.
fn collect(
    first: &ConfigParseError,
    mut read_corrected: impl FnMut(&ConfigParseError) -> Option<ConfigParseError>,
) -> Vec<ConfigParseError> {
    let mut found: Vec<ConfigParseError> = Vec::new();
    while found.len() < KEYS_MAX {
        let next = read_corrected(found.last().unwrap_or(first));
        let Some(next) = next.filter(|fault| fault.unknown.is_some()) else {
            break;
        };
        found.push(next);
    }
    found
}

/// Renames the key at `place` to `meant`, or removes it. Returns true if it was found.
fn correct_key(table: &mut DeTable<'_>, place: &Range<usize>, meant: Option<&str>) -> bool {
    let wrong = table.keys().find(|key| key.span() == *place).cloned();
    let Some(wrong) = wrong else {
        let mut values = table.iter_mut();
        return values.any(|(_, value)| correct_below(value.get_mut(), place, meant));
    };
    let value = table.remove(&wrong);
    if let (Some(value), Some(meant)) = (value, meant)
        && !table.contains_key(meant)
    {
        let right = Spanned::new(place.clone(), Cow::Owned(meant.to_owned()));
        table.insert(right, value);
    }
    true
}

fn correct_below(value: &mut DeValue<'_>, place: &Range<usize>, meant: Option<&str>) -> bool {
    match value {
        DeValue::Table(table) => correct_key(table, place, meant),
        DeValue::Array(items) => items
            .iter_mut()
            .any(|item| correct_below(item.get_mut(), place, meant)),
        _ => false,
    }
}

/// Returns the text before and after the key on its YAML line, if the line starts with the key.
fn around_key<'a>(text: &'a str, fault: &ConfigParseError) -> Option<(&'a str, &'a str)> {
    let (key, _) = fault.unknown.as_deref()?;
    let index = usize::try_from(fault.line?).ok()?.checked_sub(1)?;
    let line = text.lines().nth(index)?;
    let words = line.trim_start_matches([' ', '-']);
    let after = words.strip_prefix(key.as_str())?;
    let before = line.get(..line.len().checked_sub(words.len())?)?;
    after.starts_with(':').then_some((before, after))
}

/// Returns the text with the key renamed.
fn renamed(text: &str, fault: &ConfigParseError, name: &str) -> Option<String> {
    let (before, after) = around_key(text, fault)?;
    let lines = zip(1_u64.., text.lines()).map(|(number, line)| match fault.line {
        Some(wrong) if wrong == number => Cow::Owned(format!("{before}{name}{after}")),
        _ => Cow::Borrowed(line),
    });
    Some(lines.collect::<Vec<_>>().join("\n"))
}

/// Returns the text without the key and its value, preserving line numbers.
fn without_key(text: &str, fault: &ConfigParseError) -> Option<String> {
    let (before, _) = around_key(text, fault)?;
    let mut is_inside = false;
    let lines = zip(1_u64.., text.lines()).map(|(number, line)| {
        if fault.line == Some(number) {
            is_inside = true;
            return before;
        }
        let words = line.trim_start_matches(' ');
        let indent = line.len().saturating_sub(words.len());
        // List items may have the same indentation as their key.
        let is_item = indent == before.len() && words.starts_with("- ");
        let is_blank = words.is_empty() || words.starts_with('#');
        is_inside &= is_blank || is_item || indent > before.len();
        if is_inside { "" } else { line }
    });
    Some(lines.collect::<Vec<_>>().join("\n"))
}
