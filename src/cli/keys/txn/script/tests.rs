//! Tests of the line-based transaction syntax.

use super::*;

fn parse(lines: &str) -> Txn {
    Script::new(ValueSyntax::default()).parse(lines.as_bytes()).unwrap()
}

#[test]
fn an_if_block_can_be_laid_out_in_several_ways() {
    let expected = Txn::new()
        .when(key("stock").has_value("5"))
        .when(key("order/7").is_missing())
        .then(key("stock").put("4"))
        .then(key("order/7").put("ann b"))
        .otherwise(key("stock").get());
    for text in [
        "if\nvalue stock = 5\nmissing order/7\nthen\nput stock 4\nput order/7 'ann b'\nelse\n\
         get stock\nend\n",
        "IF value stock = 5  # enough\nAND missing order/7\n\nthen put stock 4\n\
         put order/7 \"ann b\"\nelse get stock",
    ] {
        assert_eq!(parse(text), expected, "{text}");
    }
}

#[test]
fn if_blocks_are_optional_and_can_be_nested() {
    let inner = Txn::new().when(prefix("b").exists()).then(prefix("b").delete());
    let expected = Txn::new().then(key("a").put("1").previous()).then(inner.clone());
    assert_eq!(parse("put a 1 --prev\nif exists --prefix b\nthen\ndel --prefix b\nend"), expected);
    let expected = Txn::new().when(key("a").exists()).otherwise(inner);
    assert_eq!(parse("if exists a\nelse if exists --prefix b\nthen del --prefix b"), expected);
    assert_eq!(parse("# nothing\n\n"), Txn::new());
}

#[test]
fn every_property_can_be_compared() {
    let conditions = [
        ("version a > 3", key("a").version(Relation::Greater, 3)),
        ("created a < 9", key("a").create_revision(Relation::Less, 9)),
        ("revision a != 7", key("a").revision(Relation::NotEqual, 7)),
        ("lease a = 1f", key("a").lease(Relation::Equal, LeaseId(0x1f))),
        ("lease a = none", key("a").lease(Relation::Equal, LeaseId::NONE)),
        ("value --prefix a = ''", prefix("a").value(Relation::Equal, "")),
    ];
    for (line, condition) in conditions {
        assert_eq!(parse(&format!("if {line}")), Txn::new().when(condition), "{line}");
    }
}

#[test]
fn errors_include_the_line_number() {
    for (text, reason) in [
        ("put a 1\nputt b 2", "line 2: unrecognized subcommand 'putt'"),
        ("if\nput a 1", "line 2: unknown condition `put`"),
        ("then\nput a 1", "line 1: `then` needs an `if`"),
        ("if exists a\nthen\nelse\nelse", "line 4: `else` needs an `if`"),
        ("if value a 5", "line 1: unknown operator `5`"),
        ("if version a = x", "line 1: x is not a number"),
        ("if exists a b", "line 1: unexpected `b` after the condition"),
        ("if exists", "line 1: the condition needs a key"),
        ("put a 'b", "line 1: missing closing quote (')"),
        ("if exists a\nend put b 1", "line 2: `end` must be alone"),
        ("put cfg {\"a\":1}", "line 1: ambiguous quotes"),
        ("put a", "line 1: the following required arguments"),
        ("scan --local", "line 1: --local"),
        ("scan --depth 1", "line 1: --depth"),
        ("get a --limit 3", "line 1: unexpected argument"),
        ("put a -", "line 1: '-' is standard input"),
    ] {
        let error = Script::new(ValueSyntax::default()).parse(text.as_bytes()).unwrap_err();
        assert!(error.starts_with(reason) && error.lines().count() == 1, "{text}: {error}");
    }
    let deep = "if exists a\nthen\n".repeat(99);
    assert!(
        Script::new(ValueSyntax::default()).parse(deep.as_bytes()).unwrap_err().contains("deep")
    );
}
