//! The static files of the status page, embedded in the binary.

use bytes::Bytes;
use http::header::CACHE_CONTROL;
use http::{HeaderValue, Response, StatusCode};

use crate::api::http::response::{Body, full};

/// A static file of the status page.
#[derive(Clone, Copy, Debug)]
pub(in crate::api::http) struct File {
    path: &'static str,
    content_type: &'static str,
    bytes: &'static [u8],
}

impl File {
    pub(in crate::api::http) fn at(path: &str) -> Option<File> {
        FILES.into_iter().find(|file| file.path == path)
    }

    /// Serves the file. It contains no cluster data, so no authentication is required.
    pub(in crate::api::http) fn respond(self) -> Response<Body> {
        let mut response = full(StatusCode::OK, self.content_type, Bytes::from_static(self.bytes));
        // Force revalidation: after an upgrade the same paths serve different files.
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        response
    }
}

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

macro_rules! asset {
    ($name:literal, $content_type:expr) => {
        File {
            path: concat!("/page/", $name),
            content_type: $content_type,
            bytes: include_bytes!(concat!("assets/", $name)),
        }
    };
}

const FILES: [File; 20] = [
    File { path: "/", ..asset!("page.html", HTML) },
    asset!("style.css", CSS),
    asset!("admin.js", SCRIPT),
    asset!("deleted.js", SCRIPT),
    asset!("diff.js", SCRIPT),
    asset!("events.js", SCRIPT),
    asset!("formats.js", SCRIPT),
    asset!("keys.js", SCRIPT),
    asset!("leases.js", SCRIPT),
    asset!("listing.js", SCRIPT),
    asset!("live.js", SCRIPT),
    asset!("main.js", SCRIPT),
    asset!("plots.js", SCRIPT),
    asset!("ranges.js", SCRIPT),
    asset!("route.js", SCRIPT),
    asset!("text.js", SCRIPT),
    asset!("usage.js", SCRIPT),
    asset!("value.js", SCRIPT),
    asset!("widgets.js", SCRIPT),
    asset!("wire.js", SCRIPT),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_all_referenced_files_exist() {
        assert!(FILES.iter().map(|file| file.bytes.len()).sum::<usize>() <= 128 << 10);
        for file in FILES {
            let text = std::str::from_utf8(file.bytes).unwrap();
            for name in text.split(['"', '\'']) {
                if let Some(name) = name.strip_prefix("./").filter(|_| file.content_type == SCRIPT)
                {
                    assert!(File::at(&format!("/page/{name}")).is_some(), "{name}");
                }
                if name.starts_with("/page/") {
                    assert!(File::at(name).is_some(), "{name}");
                }
            }
            // Constructs that the content security policy forbids, or that parse text as HTML.
            for word in
                ["innerHTML", "outerHTML", "insertAdjacentHTML", "style=", "onclick=", "eval("]
            {
                assert!(!text.contains(word), "{} has {word}", file.path);
            }
        }
    }
}
