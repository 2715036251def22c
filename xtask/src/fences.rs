//! Finds the code blocks in Markdown, between lines that start with three backquotes.

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Fence<'a> {
    /// The text after the opening backquotes.
    pub(crate) language: &'a str,
    /// The lines between the backquotes, with their line numbers in the document.
    pub(crate) lines: Vec<(usize, &'a str)>,
}

/// All code blocks, in order. A block without closing backquotes extends to the end of the document.
pub(crate) fn fences(text: &str) -> Vec<Fence<'_>> {
    let mut found = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((_, line)) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            found.push(Fence {
                language: language.trim(),
                lines: lines.by_ref().take_while(|(_, line)| !line.starts_with("```")).collect(),
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_language_and_line_numbers_of_each_block() {
        let text = "# T\n```sh\nls\n```\ntext `python`\n``` python\na = 1\n\n```\n```console\n$ ls\n";
        let fence = |language, lines: &[(usize, &'static str)]| Fence { language, lines: lines.to_vec() };
        let wanted =
            [fence("sh", &[(3, "ls")]), fence("python", &[(7, "a = 1"), (8, "")]), fence("console", &[(11, "$ ls")])];
        assert_eq!(fences(text), wanted);
    }
}
