//! Output formats: aligned tables, JSON, and numbers with suitable units.

mod json;

pub use fulcrum_terminal::*;
pub use json::{bytes_field, json_text, keyspace_json, read_receipt_line, receipt_json, write_receipt_line};
