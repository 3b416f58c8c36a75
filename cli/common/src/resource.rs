//! The parts of `list` and `show` that all resources share: finding an item by its ID or name, and printing it with
//! the names of the objects that it refers to.

use mintmark_client::failure::{Exit, Failure};

use crate::context::Context;
use crate::names::Names;
use crate::output::{OutputFormat, Record};
use crate::short_ids::{is_partial_id, matches_partial_id, resolve_unique_id};

/// Finds the record with this ID, partial ID or name. A full ID takes precedence, so a name cannot shadow it.
/// `resource` is the command that manages such records.
pub fn find(mut records: Vec<Record>, input: &str, resource: &str) -> Result<Record, Failure> {
    let is_partial = is_partial_id(input);
    records.retain(|record| {
        let id = record.id();
        id == input || record.has_name(input) || is_partial && matches_partial_id(&id, input)
    });
    let ids: Vec<String> = records.iter().map(Record::id).collect();
    let id = resolve_unique_id(input, &Vec::from_iter(ids.iter().map(String::as_str)))?;
    let found = records.into_iter().find(|record| record.id() == id);
    found.ok_or_else(|| not_found(input, resource))
}

pub fn not_found(input: &str, resource: &str) -> Failure {
    let message = format!("{resource} `{input}` was not found");
    Failure::new("MM-3955", Exit::NotFound, message)
        .with_next_step(format!("find it with `mintmark {resource} list`"))
}

/// Prints the record that [`find`] selects, with all of its fields.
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
            found.map(|one| one.id()).map_err(|e| e.code().to_owned())
        };
        for input in ["ci", a.as_str(), "aaaa", "…aaaaaaaa"] {
            assert_eq!(found(input).as_ref(), Ok(&a), "{input}");
        }
        assert_eq!(found("twin").unwrap_err(), "MM-3210");
        assert_eq!(found("c").unwrap_err(), "MM-3955");
        assert_eq!(found("").unwrap_err(), "MM-3955");
    }
}
