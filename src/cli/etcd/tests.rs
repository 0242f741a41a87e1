//! Tests of the translation from etcd's flags, variables and configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use proptest::prelude::*;
use proptest::sample::select;

use super::flags::{Flag, TABLE, Treatment};
use super::options::Options;
use super::sources::{self, CommandLine};
use super::values::{self, Values};
use super::{config_file, settings};
use crate::cli::console::Result;
use crate::config::Config;
use crate::test_size::test_size;

/// Everything that is derived from the input.
#[derive(Debug, PartialEq)]
struct Outcome {
    options: Options,
    keys: BTreeMap<&'static str, String>,
    messages: Vec<String>,
}

fn derive(values: Values, environment: &[(OsString, OsString)]) -> Result<Outcome> {
    let notes = values.check_treatments()?;
    let options = Options::new(&values)?;
    options.check_first_start()?;
    let translation = settings::translate(&values, &options, environment)?;
    let messages = [notes, values.warnings, translation.warnings].concat();
    Ok(Outcome { options, keys: translation.keys.into_iter().collect(), messages })
}

fn from_words(words: &[&str], variables: &[(&str, &str)]) -> Result<Outcome> {
    let words: Vec<_> = words.iter().map(OsString::from).collect();
    let environment: Vec<_> = variables.iter().map(|it| (it.0.into(), it.1.into())).collect();
    let values = match sources::parse(&words)? {
        CommandLine::Start(values) => values,
        CommandLine::Help | CommandLine::Version => Values::default(),
    };
    derive(sources::resolve(values, &environment)?, &environment)
}

/// Takes a shell command without the program: `VARIABLE=value --flag value`.
fn from_line(line: &str) -> Result<Outcome> {
    let words: Vec<_> = line.split_whitespace().collect();
    let count = words.iter().take_while(|word| word.starts_with(['E', 'Q'])).count();
    let variables: Vec<_> = words[..count].iter().map(|it| it.split_once('=').unwrap()).collect();
    from_words(&words[count..], &variables)
}

fn from_yaml(text: &str) -> Result<Outcome> {
    derive(config_file::parse(Path::new("etcd.yml"), text)?, &[])
}

#[track_caller]
fn assert_keys(line: &str, expected: &str) {
    let keys = from_line(line).unwrap().keys;
    for (key, value) in expected.split(' ').map(|pair| pair.split_once('=').unwrap()) {
        assert_eq!(keys.get(key).map(String::as_str), Some(value), "{key} of {line}");
    }
    let keys: Vec<_> = keys.into_iter().collect();
    Config::load(None, |_| None, &keys, None).unwrap();
}

const HTTPS: &str = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://a:1 \
    --cert-file=c --key-file=k --listen-peer-urls=https://127.0.0.1:2";

#[test]
fn a_wildcard_listener_accepts_ipv6_if_an_ipv6_address_is_advertised() {
    let listen = "--listen-client-urls=http://0.0.0.0:1 --listen-metrics-urls=http://0.0.0.0:2";
    assert_keys(
        &format!("{listen} --advertise-client-urls=http://[2001:db8::1]:1"),
        "etcd_listen=http://[::]:1 etcd_metrics_listen=http://[::]:2",
    );
}

#[test]
fn the_defaults_are_etcds() {
    assert_keys(
        "",
        "data=default.etcd/member/quicraft \
         etcd_listen=http://localhost:2379 etcd_advertise=http://localhost:2379 \
         client_listen=off heartbeat=100ms election_timeout=1000ms value_max=1572864B \
         history_revisions=unlimited history_age=unlimited log_format=json",
    );
    let options = from_line("--name a --initial-advertise-peer-urls http://a:1").unwrap().options;
    assert_eq!(options.data_dir, Path::new("a.etcd"));
    assert_eq!(options.initial_cluster[0].name, "a");
    assert_eq!(options.initial_cluster[0].peer_urls, options.advertise_peer_urls);
}

#[test]
fn flags_become_settings() {
    for (line, expected) in [
        ("--auto-compaction-retention 2", "history_age=7200000ms history_revisions=unlimited"),
        ("--auto-compaction-retention 1m30s", "history_age=90000ms"),
        (
            "ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000",
            "history_revisions=1000 history_age=unlimited",
        ),
        ("--experimental-watch-progress-notify-interval=5s", "etcd_progress=5000ms"),
        ("--quota-backend-bytes 0x1000000", "store_max=16777216"),
        (
            "--max-txn-ops 100000 --max-request-bytes 1000000000",
            "txn_max=32768 value_max=67108864B",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5m",
            "history_revisions=unlimited history_age=unlimited",
        ),
        ("--quota-backend-bytes 1.6777216e+07", "store_max=16777216"),
        ("--log-level WARN", "log_level=warn"),
        ("--log-level fatal --log-format console", "log_level=error log_format=text"),
        (
            "QUICRAFT_MEMORY_MAX=1GiB QUICRAFT_DATA=other",
            "memory_max=1GiB data=default.etcd/member/quicraft",
        ),
        (HTTPS, "etcd_tls=server etcd_cert=./c"),
        (&format!("{HTTPS} --trusted-ca-file off"), "etcd_tls=mutual etcd_ca=./off"),
        (&format!("{HTTPS} --tls-min-version TLS1.3"), "etcd_tls_min=1.3"),
    ] {
        assert_keys(line, expected);
    }
    let beyond_memory = from_line("--quota-backend-bytes 9000000000000000").unwrap();
    assert!(!beyond_memory.keys.contains_key("store_max"));
    assert!(beyond_memory.messages.is_empty());
}

#[test]
fn the_initial_cluster_does_not_depend_on_the_order_of_its_members() {
    let members = |list| from_line(&format!("--initial-cluster {list}")).unwrap().options;
    let options = members("b=http://b:1,a=http://a:1,b=http://[::1]:1,");
    assert_eq!(options, members("a=http://a:1,b=http://b:1,b=http://[::1]:1"));
    let counts: Vec<_> = options.initial_cluster.iter().map(|it| it.peer_urls.len()).collect();
    assert_eq!(counts, [1, 2]);
}

#[test]
fn invalid_input_is_rejected_with_its_source() {
    for (line, message) in [
        ("QUICRAFT_BACKUP_TARGET=ftp://a", "QUICRAFT_BACKUP_TARGET"),
        ("QUICRAFT_SEGMENT=1", "QUICRAFT_SEGMENT"),
        ("--nmae a", "unknown flag --nmae"),
        ("---name a", "unknown flag"),
        ("--name", "--name needs a value"),
        ("--auto-tls false", "--FLAG=false"),
        ("--auto-tls=yes", "expected true or false"),
        ("-- --name", "is not a flag"),
        ("grpc-proxy start", "`etcd grpc-proxy` is not supported"),
        ("--snapshot-count --client-cert-auth", "expected an integer"),
        ("ETCD_ELECTION_TIMEOUT=1s", "ETCD_ELECTION_TIMEOUT: \"1s\" is invalid"),
        ("ETCD_NAME=a --name a", "ETCD_NAME and --name are both set"),
        ("--election-timeout 499", "at least 5 times"),
        ("--listen-client-urls http://a:1", "--advertise-client-urls is also required"),
        ("--listen-peer-urls a:1", "does not start with http://"),
        ("--listen-peer-urls http://a:1/", "no path"),
        ("--listen-peer-urls unix://a:1", "Unix sockets"),
        ("--listen-metrics-urls https://a:1", "needs this flag or --auto-tls"),
        ("--initial-cluster http://a:1", "is not NAME=URL"),
        ("--initial-cluster-state old", "expected one of new, existing"),
        ("--peer-cert-file c", "--peer-key-file is also required"),
        ("--auto-compaction-mode revision --auto-compaction-retention 1x", "number of revisions"),
        ("ETCD_DISCOVERY_SRV=a", "ETCD_DISCOVERY_SRV is not supported"),
        ("--auth-token jwt,ttl=soon", "--auth-token: ttl is not a duration"),
    ] {
        let error = from_line(line).unwrap_err().to_string();
        assert!(error.contains(message), "{line}: {error}");
    }
}

#[test]
fn harmless_input_is_accepted() {
    let quiet = "ETCD_WAL_DIR= ETCD_PROXY=off --auth-token simple --host-whitelist * --name= --";
    assert_eq!(from_line(quiet).unwrap(), from_line("").unwrap());
    let outcome = from_line("ETCD_VERSION=3.5.0 ETCD_ENABLE_V2=true -v=2 --max-wals 5").unwrap();
    assert_eq!(outcome.keys, from_line("").unwrap().keys);
    for part in ["variable ETCD_VERSION", "ETCD_ENABLE_V2 has no effect", "--max-wals has no"] {
        assert_eq!(outcome.messages.iter().filter(|it| it.contains(part)).count(), 1, "{part}");
    }
}

#[test]
fn a_flag_that_restricts_access_takes_effect_or_is_rejected() {
    let with_ca = format!("{HTTPS} --trusted-ca-file ca --peer-trusted-ca-file ca");
    for flag in [
        "--client-cert-auth",
        "--trusted-ca-file other",
        "--client-crl-file crl",
        "--client-cert-allowed-hostname a",
        "--peer-client-cert-auth",
        "--peer-trusted-ca-file other",
        "--peer-crl-file crl",
        "--peer-cert-allowed-cn a",
        "--peer-cert-allowed-hostname a",
    ] {
        assert!(from_line(flag).is_err(), "{flag} without TLS");
        for base in [HTTPS, &with_ca] {
            let Ok(after) = from_line(&format!("{base} {flag}")) else { continue };
            let before = from_line(base).unwrap();
            let is_peers = after.options.peer_tls != before.options.peer_tls;
            assert!(is_peers || after.keys != before.keys, "{base} {flag}");
        }
    }
}

#[test]
fn every_honored_flag_is_read() {
    let sources = [
        include_str!("extras.rs"),
        include_str!("options.rs"),
        include_str!("settings.rs"),
        include_str!("sources.rs"),
    ];
    for flag in Flag::all().filter(|flag| flag.row.treatment == Treatment::Honored) {
        assert!(sources.concat().contains(&format!("\"{}\"", flag.name)), "--{}", flag.name);
    }
}

#[test]
fn the_help_gives_the_treatment_of_every_flag() {
    let names: BTreeSet<_> = Flag::all().map(|flag| flag.name).collect();
    assert_eq!(names.len(), Flag::all().count(), "a flag is listed twice");
    let help = super::flags::help();
    for row in TABLE {
        let treatment = match row.treatment {
            Treatment::Honored => String::new(),
            Treatment::NoEffect => "No effect. ".to_owned(),
            Treatment::NeedsData => "Rejected on the first start. ".to_owned(),
            Treatment::Rejected(except) => format!("Rejected unless {except}. "),
        };
        let note = format!("\n    {treatment}{}.", row.note);
        for flag in row.flags().map(|flag| format!("--{}", flag.name)) {
            let entries = help.split("\n\n").filter(|entry| entry.trim_end().ends_with(&note));
            assert!(entries.flat_map(str::split_whitespace).any(|word| word == flag), "{flag}");
        }
    }
}

#[test]
fn a_configuration_file_is_equivalent_to_flags() {
    let file = from_yaml(
        "# As RKE2 writes it, with the empty keys of a hand-written file.
name: 007
data-dir: '/var/lib/db'
wal-dir:
proxy: off
heartbeat-interval: 500
election-timeout: 5000
experimental-watch-progress-notify-interval: 5000000000
listen-client-urls: https://127.0.0.1:1
advertise-client-urls: https://a:1
listen-peer-urls: https://127.0.0.1:2
cipher-suites: [
  A,
  B
]
force-new-cluster: false
client-transport-security: &tls
  cert-file: c
  key-file: k
  Client-Cert-Auth: yes
  trusted-ca-file: ca
  allowed-cn: ~
  allowed-hostname:
  - a
  - b
peer-transport-security: *tls
",
    );
    let flags = from_line(&format!(
        "{HTTPS} --name 007 --data-dir /var/lib/db --heartbeat-interval 500 \
         --election-timeout 5000 --watch-progress-notify-interval 5s --cipher-suites A,B \
         --client-cert-auth \
         --trusted-ca-file ca --client-cert-allowed-hostname a,b --peer-cert-file c \
         --peer-key-file k --peer-client-cert-auth --peer-trusted-ca-file ca \
         --peer-cert-allowed-hostname a,b"
    ));
    assert_eq!(file.unwrap(), flags.unwrap());
    assert_eq!(from_yaml("").unwrap(), from_line("").unwrap());
    let unknown = from_yaml("socket-options:\n  reuse-port: true").unwrap();
    assert_eq!(unknown.messages, ["etcd.yml:1: socket-options is ignored"]);
}

/// etcd 3.7 reads each of these files as the given flags.
#[test]
fn a_configuration_file_has_the_syntax_of_etcd() {
    for (text, flags) in [
        ("peer-transport-security:\n  allowed-cn: [\n  ]\nname: a", "--name a"),
        ("cipher-suites: [\nA,\nB\n]", "--cipher-suites A,B"),
        ("cipher-suites:\n- A\n- B", "--cipher-suites A,B"),
        ("cipher-suites: [&a A, !!str B, *a]", "--cipher-suites A,B"),
        ("name: \"a\\\nb\"", "--name ab"),
        ("name: 'a'#comment", "--name a"),
        ("\u{feff}name:\ta\t\r\ndata-dir: b\r\n", "--name a --data-dir b"),
        ("name: |-\n  a", "--name a"),
        ("name: !!binary YQ==", "--name a"),
        ("name: !!str null", "--name null"),
        ("name: !!null ''", ""),
        ("name: a\nname: b", "--name b"),
        ("name: a\nname:", ""),
        ("name: a\nNAME: b", "--name a"),
        ("name: ''\nNAME: b", ""),
        ("x: &key name\n*key : a", "--name a"),
        ("x: &x {name: a, data-dir: b}\n<<: *x\nname: c", "--name c --data-dir b"),
        ("name: a\n<<: {name: b}", "--name b"),
        ("<<: [{name: a}, {name: b, data-dir: c}]", "--name a --data-dir c"),
        ("'<<': {name: a}", ""),
        ("peer-transport-security: {cert-file: a}\npeer-transport-security: {}", ""),
        ("%YAML 1.1\n---\nname: a\n...\n---\nname: [", "--name a"),
        ("enable-grpc-gateway: Off\nclient-cert-auth: no", "--enable-grpc-gateway=false"),
        ("max-txn-ops: 0200\nbcrypt-cost: 09", "--max-txn-ops 128 --bcrypt-cost 9"),
        ("max-txn-ops: 1_0e2\nbcrypt-cost: 0xa", "--max-txn-ops 1000 --bcrypt-cost 10"),
        ("grpc-keepalive-interval: 5e+09", "--grpc-keepalive-interval 5s"),
        ("grpc-keepalive-interval: -1", "--grpc-keepalive-interval 0"),
        ("version: 3.7\ncert-file: a\nproxy-read-timeout: never", ""),
        ("discovery-config: {token: '', client: {endpoints: []}}", ""),
    ] {
        let effect = |outcome: Result<Outcome>| outcome.map(|it| (it.options, it.keys)).unwrap();
        assert_eq!(effect(from_yaml(text)), effect(from_line(flags)), "{text}");
    }
    let second = from_yaml("name: a\n---\nname: b").unwrap();
    assert_eq!(second.messages, ["etcd.yml:3: only the first document is read"]);
    assert!(from_yaml("name: a\n---\n").unwrap().messages.is_empty());
}

#[test]
fn a_configuration_file_can_restrict_the_common_names_of_clients() {
    let text = "listen-client-urls: https://127.0.0.1:1
client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca, allowed-cn: [a, b]}";
    assert_eq!(from_yaml(text).unwrap().keys["etcd_allowed_names"], "a,b");
    let error = from_yaml(&text.replace("trusted-ca-file: ca, ", "")).unwrap_err().to_string();
    assert!(error.ends_with("allowed-cn: --trusted-ca-file is also required"), "{error}");
}

#[test]
fn an_item_of_a_list_may_contain_a_comma() {
    let text = "peer-transport-security:\n  allowed-cn: ['Example, Inc.', b]";
    let values = config_file::parse(Path::new("etcd.yml"), text).unwrap();
    assert_eq!(values.list("peer-cert-allowed-cn"), ["Example, Inc.", "b"]);
}

#[test]
fn aliases_cannot_exhaust_the_memory_or_the_stack() {
    for (items, message) in [("*a", "nested too deeply"), ("*a, *a", "the aliases repeat")] {
        let text = format!("a: &a b\n{}", format!("a: &a [{items}]\n").repeat(100));
        let error = from_yaml(&text).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn a_configuration_file_replaces_flags_and_variables() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    std::fs::write(&path, r#"{"name": "file"}"#).unwrap();
    for source in ["ETCD_CONFIG_FILE=", "ETCD_CONFIG_FILE=missing --config-file="] {
        let line = format!("ETCD_NAME=variable {source}{} --data-dir flag", path.display());
        let outcome = from_line(&line).unwrap();
        assert_eq!(outcome.keys["data"], "file.etcd/member/quicraft");
        assert!(outcome.messages[0].ends_with(": --data-dir, ETCD_NAME"), "{outcome:?}");
    }
}

#[test]
fn a_configuration_file_does_not_drop_a_restriction() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    std::fs::write(&path, "tls-min-version: TLS1.3").unwrap();
    let with = |other: &str| from_line(&format!("{other} --config-file={}", path.display()));
    for dropped in ["--client-cert-auth", "ETCD_PEER_CERT_ALLOWED_CN=a", "--host-whitelist=a"] {
        let error = with(dropped).unwrap_err().to_string();
        assert!(error.contains("this restriction would be ignored"), "{dropped}: {error}");
    }
    for harmless in ["ETCD_CLIENT_CERT_AUTH=0", "--host-whitelist=*", "--tls-min-version=TLS1.3"] {
        with(harmless).unwrap();
    }
}

#[test]
fn errors_in_a_configuration_file_give_the_line() {
    for (text, message) in [
        ("name: a\nelection-timeout: soon", "etcd.yml:2: election-timeout: \"soon\" is invalid"),
        ("name: a\nclient-cert-auth: true", "etcd.yml:2: client-cert-auth is not a top-level key"),
        ("client-transport-security:\n  allowed-cn: [a]", "etcd.yml:2: allowed-cn: "),
        ("peer-transport-security: true", "etcd.yml:1: peer-transport-security must contain"),
        ("a: &a b\n<<: *a", "etcd.yml:2: << needs a mapping"),
        ("a: b\n[c]: d", "etcd.yml:2: expected the name of a setting"),
        ("a: b\nname: &a [*a]", "etcd.yml:2: no value before *a"),
        ("a: b\nname: !!binary '?'", "etcd.yml:2: !!binary"),
        ("a: b\n\tname: c", "etcd.yml:2: found a tab"),
        ("a: b\r\nc: d\r\nname: \0", "etcd.yml:3: control characters"),
        ("peer-transport-security:\n  allowed-cn: ['']", "etcd.yml:2: allowed-cn contains"),
        ("client-transport-security:\n  allowed-hostname: ['a,b']", "etcd.yml:2: allowed-hostn"),
        (
            "peer-transport-security:\n  client-cert-auth: true\npeer-transport-security: {}",
            "etcd.yml:2: client-cert-auth would be ignored, because line 3",
        ),
        ("name: {a: b}", "etcd.yml:1: name must be a single value"),
        ("ETCD_NAME=a", "etcd.yml:1: expected lines such as"),
        ("a: b\nname: 'a\nc: d", "quoted scalar that starts in line 2"),
        (&"- ".repeat(10_000), "nested too deeply"),
    ] {
        let error = from_yaml(text).unwrap_err().to_string();
        assert!(error.contains(message), "{text}: {error}");
    }
}

#[test]
fn numbers_and_durations_have_the_syntax_of_go() {
    for (text, number) in [("0", 0), ("-1", -1), ("010", 8), ("0x1F", 31), ("1_000", 1000)] {
        assert_eq!(values::integer(text), Some(number), "{text}");
    }
    for (text, ms) in [("0", 0), ("1h30m", 5_400_000), ("1.5s", 1500), ("5000000000ns", 5000)] {
        assert_eq!(values::duration(text).map(|time| time.as_millis()), Some(ms), "{text}");
    }
    for text in ["", "-", "++1", "09", "1e3", "1d", "s", "1s1", "99999999999999999999999h"] {
        assert!(values::integer(text).is_none() && values::duration(text).is_none(), "{text}");
    }
}

fn any_flag() -> impl Strategy<Value = Flag> {
    // These two select another source or action, and the file must not be read.
    let flags = Flag::all().filter(|flag| !["config-file", "version"].contains(&flag.name));
    let (honored, others): (Vec<_>, Vec<_>) =
        flags.partition(|flag| flag.row.treatment == Treatment::Honored);
    prop_oneof![3 => select(honored), 1 => select(others)]
}

/// A flag with a value that is often valid for it.
fn any_setting() -> impl Strategy<Value = (Flag, String)> {
    any_flag().prop_flat_map(|flag| {
        let likely = match flag.placeholder {
            "" => "true|false|1|F",
            "N" => "-?[0-9]{1,4}|[1-9][0-9]{4,19}",
            "DURATION" | "AMOUNT" => "([0-9]{1,12}(\\.[0-9])?(ns|ms|s|m|h)){1,2}|[0-9]{1,10}",
            "URLS" => "(https?://(localhost|0\\.0\\.0\\.0|\\[::1\\]):[0-9]{1,5},?){1,2}",
            "MEMBERS" => "([ab]=http://[ab]:[0-9],){1,3}",
            _ => "new|existing|revision|debug|json|TLS1\\.[23]|[a-z/]{1,4}",
        };
        (Just(flag), prop_oneof![9 => likely, 1 => "[^\\x00]{1,8}"])
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_size(64, 256)))]
    #[test]
    fn every_spelling_of_a_flag_has_the_same_effect(
        settings in prop::collection::vec((any_setting(), 0..5_u8), 0..5),
    ) {
        let unique: BTreeMap<_, _> = settings.iter().map(|it| (it.0.0.name, it)).collect();
        let (mut plain, mut words, mut variables) = (Vec::new(), Vec::new(), Vec::new());
        for (name, ((flag, value), spelling)) in unique {
            plain.push(format!("--{name}={value}"));
            let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
            match spelling {
                0 => variables.push((variable, value.as_str())),
                1 if !flag.is_boolean() => words.extend([format!("-{name}"), value.clone()]),
                2 if !flag.is_boolean() => words.extend([format!("--{name}"), value.clone()]),
                _ => words.push(format!("-{name}={value}")),
            }
        }
        let effect = |words: &[String], variables: &[(String, &str)]| {
            let words: Vec<_> = words.iter().map(String::as_str).collect();
            let variables: Vec<_> = variables.iter().map(|it| (it.0.as_str(), it.1)).collect();
            from_words(&words, &variables).ok().map(|outcome| (outcome.options, outcome.keys))
        };
        prop_assert_eq!(effect(&plain, &[]), effect(&words, &variables));
    }

    #[test]
    fn no_command_line_panics(words in prop::collection::vec("-{0,3}(name|h|v|)=?.{0,4}", 0..5)) {
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let error = from_words(&words, &[]).err();
        prop_assert!(error.is_none_or(|error| error.code() == 2));
    }

    #[test]
    fn no_configuration_file_panics(
        lines in prop::collection::vec(
            prop_oneof![
                any_setting().prop_map(|(flag, value)| format!("{}: {value}", flag.name)),
                "(client|peer)-transport-security:( [&*]a)?",
                " {0,2}(- |cert-file: |allowed-cn: |[\\[\\]{},:?'\"|#]|[&*]a|<<: |!!|---|a){0,5}",
            ],
            0..6,
        ),
    ) {
        let error = from_yaml(&lines.join("\n")).err();
        prop_assert!(error.is_none_or(|error| error.code() == 2));
    }
}
