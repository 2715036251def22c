//! Splits a line into words. A word is bare, in single quotes without escapes, or in double quotes with escapes.

use super::{LineWords, SyntaxError};
use std::iter::Peekable;
use std::str::Chars;

/// A word and its position.
#[derive(Debug)]
pub(super) struct Word {
    pub(super) text: String,
    /// Column of the first character, starting at 1.
    pub(super) column: usize,
}

/// The characters of a line, with the column for error messages.
struct CharReader<'a> {
    rest: Peekable<Chars<'a>>,
    /// Column of the next character, starting at 1.
    column: usize,
}

impl CharReader<'_> {
    fn next(&mut self) -> Option<char> {
        let letter = self.rest.next()?;
        self.column += 1;
        Some(letter)
    }

    fn peek(&mut self) -> Option<char> {
        self.rest.peek().copied()
    }
}

/// Returns the words of a line, up to its end or a comment.
pub(super) fn words(line: &str) -> Result<LineWords, SyntaxError> {
    let line = line.strip_suffix('\r').unwrap_or(line);
    let mut chars = CharReader { rest: line.chars().peekable(), column: 1 };
    let mut words = Vec::new();
    let mut end = 1;

    while let Some(first) = chars.peek() {
        let column = chars.column;
        let text = match first {
            ' ' | '\t' => {
                chars.next();
                continue;
            }
            '#' => break,
            '\'' | '"' => read_quoted(&mut chars)?,
            _ => read_bare(&mut chars)?,
        };
        words.push(Word { text, column });
        end = chars.column;
    }
    Ok(LineWords { words: words.into_iter(), end })
}

/// Reads a word without quotes, up to the next space or tab.
fn read_bare(chars: &mut CharReader<'_>) -> Result<String, SyntaxError> {
    let mut text = String::new();
    while let Some(letter) = chars.peek() {
        match letter {
            ' ' | '\t' => break,
            '\'' | '"' => {
                return Err(SyntaxError::at(chars.column, "a quote within a word: quote the whole word"));
            }
            _ => text.push(letter),
        }
        chars.next();
    }
    Ok(text)
}

/// Reads a word in quotes, beginning at the opening quote.
fn read_quoted(chars: &mut CharReader<'_>) -> Result<String, SyntaxError> {
    let begin = chars.column;
    let unclosed = || SyntaxError::at(begin, "the quote is not closed on this line");
    let quote = chars.next().ok_or_else(unclosed)?;

    // Copy up to the closing quote. A backslash starts an escape only within double quotes.
    let mut text = String::new();
    loop {
        let column = chars.column;
        let letter = chars.next().ok_or_else(unclosed)?;
        if letter == quote {
            break;
        }
        if letter != '\\' || quote == '\'' {
            text.push(letter);
            continue;
        }

        let escaped = chars.next().ok_or_else(unclosed)?;
        let Some(letter) = unescaped(escaped) else {
            let reason = format!("unknown escape '\\{}': use \\\\, \\\", \\t, \\n or \\r", escaped.escape_debug());
            return Err(SyntaxError::at(column, reason));
        };
        text.push(letter);
    }

    // Unlike a shell, the parser does not join a quoted word with the text after it.
    match chars.peek() {
        None | Some(' ' | '\t') => Ok(text),
        Some(_) => Err(SyntaxError::at(chars.column, "a space must follow the closing quote")),
    }
}

/// Returns the character that a backslash and `letter` stand for.
fn unescaped(letter: char) -> Option<char> {
    match letter {
        '\\' | '"' => Some(letter),
        't' => Some('\t'),
        'n' => Some('\n'),
        'r' => Some('\r'),
        _ => None,
    }
}
