//! The files of the page, embedded in the program. They are in the folder `page`, and need no build step.

/// One file of a page.
#[derive(Clone, Copy, Debug)]
pub struct Asset {
    /// The path below the console's address, such as `main.js`.
    pub name: &'static str,
    /// The content.
    pub text: &'static str,
}

impl Asset {
    pub(crate) fn content_type(&self) -> &'static str {
        match self.name.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "js")) => "text/javascript; charset=utf-8",
            _ => "text/plain; charset=utf-8",
        }
    }
}

/// Embeds files of the folder `page` beside the calling source file, as a slice of [`Asset`]s.
#[macro_export]
macro_rules! page_assets {
    ($($name:literal),* $(,)?) => {
        &[$($crate::assets::Asset { name: $name, text: include_str!(concat!("page/", $name)) }),*]
    };
}

pub(crate) const ASSETS: &[Asset] = page_assets![
    "index.html",
    "base.css",
    "cards.css",
    "advice.js",
    "api.js",
    "app.js",
    "dom.js",
    "expand.js",
    "failovers.js",
    "format.js",
    "frame.js",
    "health.js",
    "history.js",
    "keys.js",
    "main.js",
    "matrix.js",
    "operations.js",
    "replicas.js",
    "runbook.js",
    "staleness.js",
    "tables.js",
    "tabs.js",
    "timeline.js",
    "view.js"
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/page")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let served = ASSETS.iter().any(|asset| asset.name == name);
            assert!(served || name.starts_with('.'), "add {name} to ASSETS");
        }
    }

    #[test]
    fn no_script_turns_text_into_markup() {
        for Asset { name, text } in ASSETS {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
                assert!(!text.contains(sink), "{name} uses {sink}");
            }
        }
    }
}
