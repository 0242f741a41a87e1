//! Checks that the contributor guides refer only to functions and constants that exist.

use std::fs;
use std::path::Path;

use harness::files::files;

use crate::assert_no_violations;

#[test]
fn each_qualified_name_in_the_contributor_guides_is_defined() {
    let paths = ["src", "tests/sim"].into_iter().flat_map(|dir| files(Path::new(dir), "rs"));
    let sources = Vec::from_iter(paths.map(|path| fs::read_to_string(path).unwrap()));
    let blocks = sources.iter().flat_map(|text| text.split("\nimpl").skip(1));
    let blocks = Vec::from_iter(blocks.filter_map(|block| block.split_once('{')));
    let mut violations = Vec::new();
    for page in ["ARCHITECTURE.md", "CONTRIBUTING.md"] {
        let text = fs::read_to_string(page).unwrap();
        let quoted = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2));
        let names = quoted.filter(|it| it.starts_with(char::is_uppercase) && !it.contains(' '));
        for (owner, item) in names.filter_map(|name| name.split_once("::")) {
            if !blocks.iter().any(|(header, body)| is_for(header, owner) && defines(body, item)) {
                violations.push(format!("{page}: {owner}::{item}"));
            }
        }
    }
    assert_no_violations("each `Type::function` in the guides exists", violations);
}

fn is_for(impl_header: &str, owner: &str) -> bool {
    impl_header.split(|it: char| !it.is_alphanumeric()).any(|word| word == owner)
}

/// `text` starts inside an `impl` block, which ends at the first unindented brace.
fn defines(text: &str, item: &str) -> bool {
    let body = text.split("\n}").next().unwrap();
    let forms = [format!("fn {item}("), format!("fn {item}<"), format!("const {item}:")];
    forms.iter().any(|form| body.contains(form))
}
