//! Output formats: aligned tables, JSON, and numbers with suitable units.

mod json;
mod paint;
mod table;
mod text;
mod units;

pub use json::{bytes_field, json_text, read_receipt_line, receipt_json, write_receipt_line};
pub use paint::Paint;
pub use table::{Align, Table};
pub use text::{shorten, visible, visible_lines, width, wrap};
pub use units::{bytes, count, latency, number_of, percent, rate, span};
