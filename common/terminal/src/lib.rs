//! Output for terminals: colours, aligned tables, numbers with suitable units, and progress bars.
//!
//! The command line, the demo and the chaos tool use it. The services escape their messages with it.

mod paint;
mod progress;
mod shell;
mod table;
mod text;
mod units;

pub use paint::Paint;
pub use progress::ProgressDisplay;
pub use shell::shell_quote;
pub use table::Table;
pub use text::{escape_json, shorten, visible, visible_lines, visible_path, width, wrap};
pub use units::{bytes, count, names, number_of, percent, rate, span, words};
