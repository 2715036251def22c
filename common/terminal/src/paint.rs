//! Capabilities of the terminal: its width, and colours unless `NO_COLOR` is set.

use super::text::visible_lines;
use std::io::IsTerminal;

/// Width in columns that is assumed for a terminal that does not report its size.
const USUAL_COLUMNS: usize = 80;

/// The escape sequences of the styles below and of the help, and the one that ends them.
const STYLES: [&str; 8] = ["\x1b[0m", "\x1b[1m", "\x1b[2m", "\x1b[4m", "\x1b[31m", "\x1b[32m", "\x1b[33m", "\x1b[36m"];

/// Adds colours to text, or returns it unchanged if colours are off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paint {
    has_colours: bool,
    columns: Option<usize>,
}

impl Paint {
    /// Returns settings without colours and without a width limit.
    #[must_use]
    pub const fn plain() -> Self {
        Paint { has_colours: false, columns: None }
    }

    /// Returns settings with colours and without a width limit.
    #[must_use]
    pub const fn colour() -> Self {
        Paint { has_colours: true, columns: None }
    }

    /// Settings for standard output. Colours and the width limit apply only on a terminal.
    #[must_use]
    pub fn for_stdout() -> Self {
        let output = std::io::stdout();
        let is_terminal = output.is_terminal();

        let size = rustix::termios::tcgetwinsize(output).map_or(0, |size| size.ws_col);
        let columns = if size == 0 { USUAL_COLUMNS } else { size.into() };
        Paint { has_colours: is_terminal && user_wants_colours(), columns: is_terminal.then_some(columns) }
    }

    /// Returns a copy of these settings with the terminal width set to `columns`.
    #[must_use]
    pub const fn fitting(self, columns: usize) -> Self {
        Paint { columns: Some(columns), ..self }
    }

    /// Whether colours are on.
    #[must_use]
    pub const fn has_colours(self) -> bool {
        self.has_colours
    }

    /// Width of the terminal in columns. `None` if the output is not a terminal.
    #[must_use]
    pub const fn columns(self) -> Option<usize> {
        self.columns
    }

    /// Settings for standard error, without a width limit. Colours apply only on a terminal.
    #[must_use]
    pub fn for_stderr() -> Self {
        Paint { has_colours: std::io::stderr().is_terminal() && user_wants_colours(), columns: None }
    }

    /// Makes text bold, for headings.
    #[must_use]
    pub fn bold(self, text: &str) -> String {
        self.styled("1", text)
    }

    /// Dims text, for explanations.
    #[must_use]
    pub fn dim(self, text: &str) -> String {
        self.styled("2", text)
    }

    /// Colours text red, for errors.
    #[must_use]
    pub fn red(self, text: &str) -> String {
        self.styled("31", text)
    }

    /// Colours text green, for success.
    #[must_use]
    pub fn green(self, text: &str) -> String {
        self.styled("32", text)
    }

    /// Colours text yellow, for warnings.
    #[must_use]
    pub fn yellow(self, text: &str) -> String {
        self.styled("33", text)
    }

    /// Colours text cyan, for names.
    #[must_use]
    pub fn cyan(self, text: &str) -> String {
        self.styled("36", text)
    }

    /// Escapes all control characters except line breaks, tabs, and the styles of this type if colours are on. Text
    /// from outside can then at most change a colour.
    #[must_use]
    pub fn harmless(self, text: &str) -> String {
        if !self.has_colours {
            return visible_lines(text.as_bytes());
        }

        let mut harmless = String::with_capacity(text.len());
        let mut copied = 0;
        for (start, _) in text.match_indices('\x1b') {
            if let Some(style) = STYLES.iter().find(|style| text[start..].starts_with(**style)) {
                harmless += &visible_lines(&text.as_bytes()[copied..start]);
                harmless += style;
                copied = start + style.len();
            }
        }
        harmless + &visible_lines(&text.as_bytes()[copied..])
    }

    /// Wraps text in the ANSI escape sequence with this style code.
    fn styled(self, code: &str, text: &str) -> String {
        if !self.has_colours || text.is_empty() {
            return text.to_owned();
        }
        format!("\u{1b}[{code}m{text}\u{1b}[0m")
    }
}

/// Follows the convention of `NO_COLOR`: any value but the empty one turns colours off.
fn user_wants_colours() -> bool {
    std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_colours_pass_as_control_codes() {
        let paint = Paint::colour();
        let styles = [Paint::bold, Paint::dim, Paint::red, Paint::green, Paint::yellow, Paint::cyan];
        let painted = styles.map(|style| style(paint, "a\tb")).join("\n");
        assert_eq!(paint.harmless(&painted), painted);
        assert!(!Paint::plain().harmless(&painted).contains('\x1b'));

        let hostile = "\x1b[2J\x1b[8m\x1b]0;title\x07\r\u{9b}2J";
        assert_eq!(paint.harmless(hostile), "\\x1b[2J\\x1b[8m\\x1b]0;title\\x07\\r\\u{9b}2J");
    }
}
