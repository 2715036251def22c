//! The files of the page, embedded in the program. They are in the folder `page`, and need no build step.

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JS: &str = "text/javascript; charset=utf-8";

/// The entry of [`ASSETS`] for a file of the folder `page`.
macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        (concat!("/", $name), $content_type, include_bytes!(concat!("page/", $name)))
    };
}

/// The path, the content type and the content of each file.
pub(crate) const ASSETS: &[(&str, &str, &[u8])] = &[
    ("/", HTML, include_bytes!("page/index.html")),
    asset!("base.css", CSS),
    asset!("cards.css", CSS),
    asset!("diagram.css", CSS),
    asset!("lab.css", CSS),
    asset!("api.js", JS),
    asset!("captions.js", JS),
    asset!("diagram.js", JS),
    asset!("dom.js", JS),
    asset!("drawing.js", JS),
    asset!("expand.js", JS),
    asset!("failovers.js", JS),
    asset!("faults.js", JS),
    asset!("format.js", JS),
    asset!("frame.js", JS),
    asset!("health.js", JS),
    asset!("history.js", JS),
    asset!("keys.js", JS),
    asset!("main.js", JS),
    asset!("messages.js", JS),
    asset!("recording.js", JS),
    asset!("replicas.js", JS),
    asset!("ring.js", JS),
    asset!("scenarios.js", JS),
    asset!("steps.js", JS),
    asset!("tables.js", JS),
    asset!("timeline.js", JS),
    asset!("tradeoff.js", JS),
    asset!("view.js", JS),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_the_page_is_served() {
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/console/page")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let path = format!("/{}", name.replace("index.html", ""));
            let served = ASSETS.iter().any(|(served, ..)| *served == path);
            assert!(served || name.starts_with('.'), "add {name} to ASSETS");
        }
    }

    #[test]
    fn no_script_turns_text_into_markup() {
        for (path, _, content) in ASSETS {
            let text = std::str::from_utf8(content).unwrap();
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
                assert!(!text.contains(sink), "{path} uses {sink}");
            }
        }
    }
}
