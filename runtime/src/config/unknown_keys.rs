//! The other unknown keys of a file that has one, so that all are told at once.
//!
//! Responsible for reading the file again, each time as if the key that was found last were right or not there. Always
//! holds: what is told stands in the file itself. Other errors are not, because they may only follow from the change.
//! Not here: what an error says.

use std::borrow::Cow;
use std::iter::zip;
use std::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{ConfigFormat, ConfigParseError, parse_yaml, read_table};

/// Keys that are looked for. A file with more is another program's.
const KEYS_MAX: usize = 20;

/// The unknown keys besides the first that was found.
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
                // The right key may be there too, and none may be there twice.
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

/// Reads again and again, each time with the key corrected that was found last.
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

/// Gives the key at this place its right name, or takes it out. Whether it was found.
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

/// What stands before and after the key in its line of YAML, if the line begins with it.
fn around_key<'a>(text: &'a str, fault: &ConfigParseError) -> Option<(&'a str, &'a str)> {
    let (key, _) = fault.unknown.as_deref()?;
    let index = usize::try_from(fault.line?).ok()?.checked_sub(1)?;
    let line = text.lines().nth(index)?;
    let words = line.trim_start_matches([' ', '-']);
    let after = words.strip_prefix(key.as_str())?;
    let before = line.get(..line.len().checked_sub(words.len())?)?;
    after.starts_with(':').then_some((before, after))
}

/// The text with another name for this key.
fn renamed(text: &str, fault: &ConfigParseError, name: &str) -> Option<String> {
    let (before, after) = around_key(text, fault)?;
    let lines = zip(1_u64.., text.lines()).map(|(number, line)| match fault.line {
        Some(wrong) if wrong == number => Cow::Owned(format!("{before}{name}{after}")),
        _ => Cow::Borrowed(line),
    });
    Some(lines.collect::<Vec<_>>().join("\n"))
}

/// The text without this key and what belongs to it. The other lines keep their numbers.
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
        // The items of a list need not be indented further than its key.
        let is_item = indent == before.len() && words.starts_with("- ");
        let is_blank = words.is_empty() || words.starts_with('#');
        is_inside &= is_blank || is_item || indent > before.len();
        if is_inside { "" } else { line }
    });
    Some(lines.collect::<Vec<_>>().join("\n"))
}
