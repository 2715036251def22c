//! Output formats: aligned tables, JSON, and numbers with suitable units.

pub(crate) mod json;

pub use fulcrum_terminal::*;
pub use json::{
    bytes_field, indented_json, json_line, keyspace_json, read_receipt_line, receipt_json, write_receipt_line,
};
