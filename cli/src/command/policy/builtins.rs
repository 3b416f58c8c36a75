//! The built-in functions that a policy can call.
//!
//! Every built-in is a pure function of its arguments and the event, so results are identical on all servers and in
//! `policy try`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use regorus::unstable::BUILTINS;
use regorus::{Engine, Value};

/// The function groups that are not available in release 0.3.
const SINCE_RELEASE_0_4: [&str; 10] = [
    "base64",
    "base64url",
    "glob",
    "graph",
    "hex",
    "net",
    "semver",
    "time",
    "urlquery",
    "walk",
];

/// Returns the sorted names of the supported functions.
pub fn names() -> Vec<&'static str> {
    let is_supported = |name: &&str| !name.starts_with("__") && *name != "rand.intn";
    let mut names: Vec<_> = BUILTINS.keys().copied().filter(is_supported).collect();
    names.push("print");
    names.sort_unstable();
    names
}

/// Returns the number of arguments that the function takes, unless it is variadic.
pub fn arity(name: &str) -> Option<usize> {
    BUILTINS.get(name).map(|(_, arity)| usize::from(*arity))
}

pub fn is_missing_in_release_0_3(name: &str) -> bool {
    let group = name.split('.').next().unwrap_or_default();
    SINCE_RELEASE_0_4.contains(&group)
}

/// Returns true if the regular expression needs Unicode tables, which release 0.3 lacks.
pub fn needs_unicode(pattern: &str) -> bool {
    let pattern = pattern.replace(r"\\", "");
    let mut escapes = pattern.split('\\').skip(1);
    let has_class = escapes.any(|rest| rest.starts_with(|c: char| "bBdDpPsSwW".contains(c)));
    (has_class || pattern.contains("(?i")) && !pattern.contains("-u")
}

/// Overrides the interpreter's built-ins that read the clock, generate random numbers or behave differently from OPA's.
pub fn install(engine: &mut Engine, now_ns: Arc<AtomicI64>) -> anyhow::Result<()> {
    let now = move |_: Vec<Value>| Ok(Value::from(now_ns.load(Ordering::Relaxed)));
    engine.add_extension("time.now_ns".to_owned(), 0, Box::new(now))?;
    let random = |_: Vec<Value>| Err(anyhow::anyhow!("rand.intn is not supported"));
    engine.add_extension("rand.intn".to_owned(), 2, Box::new(random))?;
    let glob = |arguments: Vec<Value>| super::glob::glob_match(&arguments);
    engine.add_extension("glob.match".to_owned(), 3, Box::new(glob))?;
    let quote = |arguments: Vec<Value>| super::glob::quote_meta(&arguments);
    engine.add_extension("glob.quote_meta".to_owned(), 1, Box::new(quote))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_guide_lists_exactly_the_supported_functions() {
        let guide = include_str!("../../../../docs/guides/policies.md");
        let (_, section) = guide.split_once("## Built-in functions").unwrap();
        let (section, _) = section.split_once("\n## ").unwrap();
        let rows = section.lines().filter(|line| line.starts_with('|'));
        let mut listed: Vec<_> = rows
            .flat_map(|row| row.split('`').skip(1).step_by(2))
            .collect();
        listed.sort_unstable();
        assert_eq!(listed, super::names());
    }
}
