//! Registration entries as users write them in files, and the changes that make a cluster match those files. `entry`,
//! `apply` and `import` share this code.

pub mod changes;
pub mod document;
pub mod field_formats;
pub mod syntax_errors;
mod yaml_mistakes;
