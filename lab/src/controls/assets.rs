//! The files of the lab's page, embedded in the program.
//!
//! The console serves them beside its own files, and `index.html` replaces that of the console. An import such as
//! `../dom.js` therefore names a file of `router/console/src/page`.

use fulcrum_console::assets::Asset;

pub(super) const ASSETS: &[Asset] = fulcrum_console::page_assets![
    "index.html",
    "lab/diagram.css",
    "lab/lab.css",
    "lab/captions.js",
    "lab/controls.js",
    "lab/diagram.js",
    "lab/drawing.js",
    "lab/faults.js",
    "lab/losses.js",
    "lab/main.js",
    "lab/messages.js",
    "lab/plot.js",
    "lab/recording.js",
    "lab/ring.js",
    "lab/scenarios.js",
    "lab/steps.js",
    "lab/tradeoff.js"
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served_and_none_turns_text_into_markup() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/controls/page/lab")).unwrap() {
            let name = format!("lab/{}", entry.unwrap().file_name().display());
            assert!(name.starts_with("lab/.") || ASSETS.iter().any(|asset| asset.name == name), "add {name} to ASSETS");
        }
        for Asset { name, text } in ASSETS {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
                assert!(!text.contains(sink), "{name} uses {sink}");
            }
        }
    }
}
