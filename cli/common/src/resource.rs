//! The parts of `list`, `show` and `update` that all resources share: finding an item by its ID or name, and printing
//! it with the names of the objects that it refers to.

use mintmark_client::failure::Failure;
use mintmark_proto::code;

use crate::context::Context;
use crate::names::Names;
use crate::output::{OutputFormat, Record};
use crate::short_ids::{is_partial_id, matches_partial_id, resolve_unique_id};

/// Returns the ID of the record with this ID, partial ID or name. A full ID takes precedence, so a name cannot shadow
/// it. Input that matches nothing is returned unchanged, so that it fails with the same exit code as any invalid ID.
pub fn resolve_id(records: &[Record], input: &str) -> Result<String, Failure> {
    let is_partial = is_partial_id(input);
    let matching = records.iter().filter(|record| {
        let id = record.id();
        id == input || record.has_name(input) || is_partial && matches_partial_id(&id, input)
    });
    let ids: Vec<String> = matching.map(Record::id).collect();
    resolve_unique_id(input, &Vec::from_iter(ids.iter().map(String::as_str)))
}

/// Finds the record that [`resolve_id`] selects. `resource` is the command that manages such records.
fn find(records: Vec<Record>, input: &str, resource: &str) -> Result<Record, Failure> {
    let id = resolve_id(&records, input)?;
    let found = records.into_iter().find(|record| record.id() == id);
    found.ok_or_else(|| not_found(input, resource))
}

pub fn not_found(input: &str, resource: &str) -> Failure {
    let message = format!("{resource} `{input}` was not found");
    Failure::new(code::ITEM_NOT_FOUND, message)
        .with_next_step(format!("find it with `mintmark {resource} list`"))
}

/// Returns the error for input that is not a valid ID and matches no item. Scripts rely on a malformed ID being a
/// usage error.
pub fn invalid_id(input: &str, resource: &str) -> Failure {
    let message = format!("`{input}` is not a valid ID, and matches no {resource}");
    Failure::new(code::USAGE, message)
        .with_next_step(format!("find it with `mintmark {resource} list`"))
}

/// Applies a repeatable flag of `update` to a list. Its values replace the list, and an empty value clears it.
pub fn updated_list(given: &[String], old: Vec<String>) -> Vec<String> {
    if given.is_empty() {
        return old;
    }
    given
        .iter()
        .filter(|one| !one.is_empty())
        .cloned()
        .collect()
}

/// Prints the record that [`resolve_id`] selects, with all of its fields.
pub async fn show(
    records: Vec<Record>,
    input: &str,
    resource: &str,
    context: &Context,
) -> Result<(), Failure> {
    print_one(find(records, input, resource)?.with_all_labels(), context).await
}

/// Prints one record, with the name next to each ID that it refers to.
pub async fn print_one(record: Record, context: &Context) -> Result<(), Failure> {
    let mut names = Names::default();
    names.fetch(record.subjects(true), context).await;
    context
        .output
        .print_record(&record.with_names(&names, true))
}

/// Prints a list, with names in place of the IDs that it refers to. `-o wide` shows both.
pub async fn print_list(
    records: Vec<Record>,
    plural: &str,
    context: &Context,
) -> Result<(), Failure> {
    let wide = context.output.format() == OutputFormat::Wide;
    let subjects = Vec::from_iter(records.iter().flat_map(|record| record.subjects(wide)));
    let mut names = Names::default();
    names.fetch(subjects, context).await;
    let records = records
        .into_iter()
        .map(|record| record.with_names(&names, wide));
    context.output.print_records(records, plural)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record;

    #[test]
    fn an_item_is_found_by_its_id_a_part_of_it_or_a_unique_name() {
        let [a, b, c, d] = ["aa", "bb", "cc", "dd"].map(|byte| byte.repeat(16));
        let items = [(&a, "ci"), (&b, a.as_str()), (&c, "twin"), (&d, "twin")];
        let found = |input: &str| {
            let records = items.map(|(id, name)| {
                record! { "id": id => column("ID"); "name": name => column("NAME"), lookup_name }
            });
            let found = find(records.to_vec(), input, "key");
            found.map(|one| one.id()).map_err(|e| e.code().to_string())
        };
        for input in ["ci", a.as_str(), "aaaa", "…aaaaaaaa"] {
            assert_eq!(found(input).as_ref(), Ok(&a), "{input}");
        }
        assert_eq!(found("twin").unwrap_err(), "MM-3210");
        assert_eq!(found("c").unwrap_err(), "MM-3955");
        assert_eq!(found("").unwrap_err(), "MM-3955");
    }

    #[test]
    fn a_repeatable_flag_keeps_replaces_or_clears_a_list() {
        let update = |given: &[String]| updated_list(given, vec!["old".to_owned()]);
        assert_eq!(update(&[]), ["old"]);
        assert_eq!(update(&["new".to_owned()]), ["new"]);
        assert_eq!(update(&[String::new()]), [""; 0]);
    }
}
