//! Every text input is read the same way, however an editor or shell has saved it.

use std::fs::{self, File};

use harness::web::{free_address, send_head};
use harness::{Bootstrap, Cluster, test_native_and_etcd};

test_native_and_etcd!(
    scripts_and_imports_are_decoded,
    a_value_is_stored_as_typed_or_rejected_with_the_right_quoting,
    a_json_array_gets_the_same_advice_in_every_encoding,
);

/// The text with CRLF line endings and a byte order mark, in UTF-8 and in both kinds of UTF-16.
fn windows_variants(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.clone().into_bytes()]
}

/// The text in UTF-16, with an unpaired surrogate in place of `ü`.
fn broken_variant(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    let units = marked.encode_utf16().map(|unit| if unit == 0xfc { 0xd800 } else { unit });
    units.flat_map(u16::to_le_bytes).collect()
}

/// The text in UTF-16 without a byte order mark, and in UTF-32.
fn unsupported_variants(text: &str) -> [Vec<u8>; 3] {
    let marked = format!("\u{feff}{text}");
    [
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.chars().flat_map(|c| u32::from(c).to_le_bytes()).collect(),
    ]
}

/// Runs a command with `input` on standard input. Returns its exit code and its standard error.
fn run_with_input(cluster: &Cluster, args: &[&str], input: &[u8]) -> (Option<i32>, String) {
    fs::write(cluster.path("input"), input).unwrap();
    let mut command = cluster.command();
    command.args(args);
    let output = command.stdin(File::open(cluster.path("input")).unwrap()).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

async fn a_json_array_gets_the_same_advice_in_every_encoding(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    for input in &windows_variants("[\n]\n") {
        let (code, error) = run_with_input(&cluster, &["import", "-"], input);
        assert!(code == Some(2) && error.contains("jq -c"), "{error}");
    }
}

async fn scripts_and_imports_are_decoded(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for (args, text) in [
        (&["txn"][..], "if missing k\nthen\nput k grüße\n"),
        (&["txn"], "{\"then\":\n[{\"put\": {\"key\": \"k\", \"value\": \"grüße\"}}]}\n"),
        (&["shell"], "put k grü\ntxn\nappend k ße\ncommit\n"),
        (&["import", "-"], "{\"key\": \"k\", \"value\": \"grüße\"}\n"),
    ] {
        for input in windows_variants(text) {
            assert_eq!(run_with_input(&cluster, args, &input), (Some(0), String::new()), "{text}");
            assert_eq!(client.get("k").await.unwrap().unwrap().bytes, "grüße");
            client.delete("k").await.unwrap();
        }
        for input in unsupported_variants(text) {
            let (code, error) = run_with_input(&cluster, args, &input);
            assert_eq!((code, client.get("k").await.unwrap()), (Some(2), None), "{error}");
        }
        assert_eq!(run_with_input(&cluster, args, &broken_variant(text)).0, Some(0), "{text}");
        assert_eq!(client.get("k").await.unwrap().unwrap().bytes, "gr\u{fffd}ße");
        client.delete("k").await.unwrap();
    }
}

async fn a_value_is_stored_as_typed_or_rejected_with_the_right_quoting(mode: Bootstrap) {
    let cluster = Cluster::builder().mode(mode).start().await;
    let client = cluster.client().await;
    for command in ["txn", "shell"] {
        for value in [r#"{"a":1}"#, r"C:\temp\new"] {
            let put =
                |value| run_with_input(&cluster, &[command], format!("put k {value}\n").as_bytes());
            let (code, error) = put(value);
            assert_eq!((code, client.get("k").await.unwrap()), (Some(2), None), "{error}");
            let advice = error.trim_end().trim_end_matches("; the remaining lines were not run");
            assert_eq!(put(advice.rsplit_once("write ").unwrap().1).0, Some(0));
            assert_eq!(client.get("k").await.unwrap().unwrap().bytes, value);
            client.delete("k").await.unwrap();
        }
    }
}

// Modes: native only, because it covers `node.toml`, the metrics token and Quicraft's CA.
#[tokio::test]
async fn settings_certificates_and_tokens_are_decoded() {
    for variant in 0..3 {
        let address = free_address();
        let extra = format!("http_listen = \"{address}\"\nmetrics_token = \"token\"\n");
        let mut cluster = Cluster::builder().settings(&extra).configure();
        let token = "0123456789abcdef".repeat(4);
        // Start from a key file, whose mode is private.
        fs::copy(cluster.path("certs/n1.key"), cluster.path("token")).unwrap();
        fs::write(cluster.path("token"), format!("{token}\n")).unwrap();
        let certs = fs::read_dir(cluster.path("certs")).unwrap().map(|file| file.unwrap().path());
        for path in certs.chain(["n1.toml", "token"].map(|name| cluster.path(name))) {
            let text = fs::read_to_string(&path).unwrap();
            fs::write(path, &windows_variants(&text)[variant]).unwrap();
        }
        assert!(cluster.node_command(0).arg("--init").status().unwrap().success());
        cluster.spawn(0);
        cluster.leader().await;
        for args in [&["put", "k", "v"][..], &["cert", "show"], &["cert", "client", "ann"]] {
            let output = cluster.cli(args);
            assert!(output.status.success(), "{args:?}: {output:?}");
        }
        let head = format!(
            "GET /metrics HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n"
        );
        assert_eq!(send_head(address, &head).unwrap().code, 200);
    }
}
