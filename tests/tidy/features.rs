//! Checks the imports of the programs that `cargo test-storage` runs, because CI builds them only
//! with the default features.

use std::fs;
use std::path::Path;

use harness::files::files;

use crate::assert_no_violations;

#[test]
fn storage_tests_use_no_module_of_the_server() {
    let library = fs::read_to_string("src/lib.rs").unwrap();
    let items = library.split(';').filter(|item| item.contains("#[cfg(feature = \"server\")]"));
    let modules: Vec<_> = items.filter_map(|item| Some(item.split_once("pub mod ")?.1)).collect();
    assert!(modules.contains(&"server"), "{modules:?}");
    let mut violations = Vec::new();
    for program in ["backup", "node", "raft", "sim", "wal"] {
        for path in files(&Path::new("tests").join(program), "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let used = modules.iter().filter(|name| text.contains(&format!("quicraft::{name}")));
            violations.extend(used.map(|name| format!("{} uses {name}", path.display())));
        }
    }
    assert_no_violations("storage tests build without the `server` feature", violations);
}
