//! Tests each configuration rule through its error message.

use std::collections::BTreeMap;

use super::*;

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(Path::new("node.toml"), text).map_err(|error| error.to_string())
}

/// The error message for a configuration that must be rejected.
fn refusal(text: &str) -> String {
    let message = parse(text).unwrap_err();
    assert_eq!(message.lines().count(), 1, "not one line: {message}");
    message
}

fn member(id: u64, name: &str, peer: &str, client: &str) -> String {
    format!("[[members]]\nid = {id}\nname = {name:?}\npeer = {peer:?}\nclient = {client:?}\n")
}

/// The values of a configuration, without their sources.
fn values(config: &Config) -> (Settings, LevelFilter, Option<u64>, Option<u64>) {
    let settings = Settings { file: None, ..config.settings.clone() };
    (settings, config.log_level, config.store_max, config.segment)
}

#[test]
fn the_sample_and_the_manual_have_the_defaults() {
    let sample = include_str!("../../node.toml");
    let defaults = parse("").unwrap();
    assert_eq!(values(&parse(sample).unwrap()), values(&defaults));
    assert!(sample.lines().count() <= 40);
    let page = keys::REFERENCE.replace('\n', " ");
    for key in &KEYS {
        let about = key.documentation().1.replace('\n', " ");
        assert!(about.ends_with('.') && !about.contains("]("), "{about}");
        let entry = format!("{about}  Default: `{}`.", file::toml(&key.field.show(&defaults)));
        assert!(page.contains(&entry), "the manual lacks {entry}");
    }
}

#[test]
fn the_printed_config_round_trips_and_shows_each_source() {
    let text = "name = \"n2\"\nstore_max = \"1GiB\"\ndata = \"it's 7\"\nlease_reads = true\n"
        .to_owned()
        + &member(1, "n1", "a:1", "a:2")
        + &member(2, "n2", "b:1", "b:2");
    let flags = [("heartbeat", "30ms".to_owned())];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, text).unwrap();
    let variable = |name: &str| (name == "QUICRAFT_CERTS").then(|| "7".into());
    for config in [parse("").unwrap(), Config::load(Some(&path), variable, &flags, None).unwrap()] {
        assert_eq!(values(&parse(&config.to_toml()).unwrap()), values(&config));
    }
    let printed = Config::load(Some(&path), variable, &flags, None).unwrap().to_toml();
    for part in [
        "heartbeat = \"30ms\" # flag --heartbeat\n",
        "certs = 7 # variable QUICRAFT_CERTS\n",
        "election_timeout = \"300ms\" # default\n",
        "node.toml:2\n",
    ] {
        assert!(printed.contains(part), "{part} is not in {printed}");
    }
}

#[test]
fn durations_and_sizes_are_read_as_humans_write_them() {
    let text = "heartbeat = \"20ms\"\nelection_timeout = \"1s\"\nvalue_max = 4_096\nsegment = \
        \"128 KiB\"\n\
                snapshot_after = \"1MiB\"\nstore_max = \"2GiB\"\nlog_io = \"write\"\nlease_reads \
                = true\nlog_level = \"debug\"";
    let config = parse(text).unwrap();
    let s = &config.settings;
    assert_eq!((s.heartbeat.as_millis(), s.election_timeout.as_millis()), (20, 1000));
    assert_eq!((s.value_bytes_max, s.segment_bytes), (4096, 128 << 10));
    assert_eq!((s.snapshot_log_bytes, s.store_bytes_max), (1 << 20, 2 << 30));
    assert_eq!((s.log_io, config.log_level), (LogIo::Write, LevelFilter::DEBUG));
    assert!(s.lease_reads);
}

#[test]
fn sizes_are_shown_so_that_they_read_back() {
    for bytes in [0, 1, 1023, 1024, 1536, 64 << 20, 3 << 30, 1 << 40, u64::MAX] {
        assert_eq!(parse_size(&show_size(bytes)), Some(bytes));
    }
    for text in [
        "",
        "MiB",
        "-1",
        "1.5",
        "1,5G",
        "1.024M",
        ".G",
        "1..G",
        "1iB",
        "99999999999999999999",
        "99999999TiB",
    ] {
        assert_eq!(parse_size(text), None, "{text:?}");
    }
}

#[test]
fn an_unknown_key_names_line_and_what_is_allowed() {
    let message = refusal("name = \"n1\"\n\nheartbeet = \"1s\"\n");
    assert!(message.starts_with("node.toml:3: unknown key `heartbeet`; did you mean `heartbeat`?"));
    let message = refusal("[heartbeat]\nx = 1\n");
    assert!(message.contains("heartbeat is a table;"), "{message}");
    let text = member(1, "n1", "a:1", "a:2") + "port = 1\n";
    let message = refusal(&text);
    assert_eq!(
        message,
        "node.toml:6: unknown key `members.port`; valid keys are id, name, peer, client"
    );
    let text = member(1, "n1", "a:1", "a:2") + "http_listen = \"off\"\n";
    assert_eq!(refusal(&text), "node.toml:6: put `http_listen` above the first [[members]]");
}

#[test]
fn a_bad_value_names_line_key_and_what_is_allowed() {
    for (key, value) in [
        ("name", "\"\""),
        ("name", "\"a b\""),
        ("data", "\"\""),
        ("peer_listen", "\"localhost\""),
        ("client_listen", "\"127.0.0.1:0\""),
        ("client_listen", "\"127.0.0.1:70000\""),
        ("heartbeat", "50"),
        ("election_timeout", "\"soon\""),
        ("value_max", "\"4 apples\""),
        ("segment", "-1"),
        ("segment", "70000"),
        ("history_age", "\"99999999999999999999999s\""),
        ("history_age", "\"10000years\""),
        ("history_revisions", "18446744073709551615"),
        ("transfer_rate", "\"16777215TiB\""),
        ("log_io", "\"mmap\""),
        ("lease_reads", "\"perhaps\""),
        ("log_format", "\"xml\""),
        ("log_level", "\"loud\""),
    ] {
        let message = refusal(&format!("# first\n{key} = {value}\n"));
        let start = format!("node.toml:2: {key} = ");
        assert!(message.starts_with(&start) && message.contains("; expected "), "{message}");
    }
}

#[test]
fn garbage_is_refused_with_its_line() {
    for text in ["= = =", "name = ", "name = \"n1", "\u{0}\u{1}", "members = 3", "members = [3]"] {
        assert!(refusal(text).starts_with("node.toml:1: "), "{}", refusal(text));
    }
    assert!(refusal("name = \"n1\"\nname = \"n2\"").starts_with("node.toml:2: duplicate key"));
}

#[test]
fn a_member_needs_all_its_keys() {
    let message = refusal("[[members]]\nid = 1\nname = \"n1\"\npeer = \"a:1\"\n");
    assert!(
        message.starts_with("node.toml:1: `members.client` is missing; expected "),
        "{message}"
    );
    for (id, name, peer) in [
        (0, "n1", "a:1"),
        (1 << 32, "n1", "a:1"),
        (u64::MAX, "n1", "a:1"),
        (1, "-", "a:1"),
        (1, "n1", "a"),
        (1, "n1", "a:0"),
    ] {
        let message = refusal(&member(id, name, peer, "a:2"));
        assert!(message.contains(": members.") && message.contains("; expected "), "{message}");
    }
}

#[test]
fn members_are_unique_and_include_this_node() {
    let one = member(1, "n1", "a:1", "a:2");
    for (other, what) in [
        (member(1, "n2", "b:1", "b:2"), "id 1"),
        (member(2, "n1", "b:1", "b:2"), "name n1"),
        (member(2, "n2", "a:1", "b:2"), "address a:1"),
        (member(2, "n2", "b:1", "a:1"), "address a:1"),
        (member(2, "n2", "b:1", "b:1"), "address b:1"),
    ] {
        let message = refusal(&format!("{one}{other}"));
        assert!(message.starts_with(&format!("node.toml:6: {what} appears twice")), "{message}");
    }
    let message = refusal(&format!("name = \"n9\"\n{one}"));
    assert_eq!(message, "node.toml:1: name \"n9\" is not in [[members]], which lists n1");
}

#[test]
fn numbers_keep_their_bounds() {
    for (text, part) in [
        ("heartbeat = \"0s\"", "from 1ms to 12s"),
        ("heartbeat = \"200ms\"", "at least 5 times the heartbeat: 1s"),
        ("election_timeout = \"100ms\"", "at least 5 times the heartbeat: 250ms"),
        ("election_timeout = \"1h\"", "from 5ms to 1m"),
        ("value_max = \"65MiB\"", "from 1 to 64MiB"),
        ("value_max = 0", "from 1 to 64MiB"),
        ("segment = \"60KiB\"", "from 64KiB to 1GiB"),
        ("store_max = \"129GiB\"", "\"auto\", or a size"),
        ("peer_listen = \"127.0.0.1:7001\"", "they must differ"),
    ] {
        let message = refusal(text);
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn unusual_cluster_sizes_cause_a_warning() {
    let of = |n: u64| {
        let members = (1..=n).map(|i| {
            member(i, &format!("n{i}"), &format!("127.0.0.{i}:7101"), &format!("127.0.0.{i}:7001"))
        });
        parse(&members.collect::<String>()).unwrap().warnings.len()
    };
    assert_eq!((of(1), of(2), of(3), of(7), of(8)), (0, 1, 0, 0, 1));
}

#[test]
fn flags_override_variables_override_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, "heartbeat = \"10ms\"\nsegment = \"1MiB\"\nvalue_max = 7\n").unwrap();
    let variables: BTreeMap<_, _> =
        [("QUICRAFT_HEARTBEAT", "20ms"), ("QUICRAFT_SEGMENT", "2MiB")].into();
    let variable = |name: &str| variables.get(name).map(|value| (*value).into());
    let flags = [("heartbeat", "30ms".to_owned())];
    let s = Config::load(Some(&path), variable, &flags, None).unwrap().settings;
    assert_eq!((s.heartbeat.as_millis(), s.segment_bytes, s.value_bytes_max), (30, 2 << 20, 7));

    let bad = |name: &str| (name == "QUICRAFT_LOG_IO").then(|| "x".into());
    let message = Config::load(Some(&path), bad, &[], None).unwrap_err().to_string();
    assert!(message.starts_with("variable QUICRAFT_LOG_IO: log_io = \"x\""), "{message}");
    let flags = [("client_listen", "x".to_owned())];
    let message = Config::load(Some(&path), |_| None, &flags, None).unwrap_err().to_string();
    assert!(message.starts_with("flag --client-listen: client_listen = \"x\""), "{message}");
}

#[test]
fn a_member_list_may_come_from_a_conf_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let conf = dir.path().join("test.conf");
    std::fs::write(&path, "").unwrap();
    std::fs::write(
        &conf,
        "# two\nnode0ip=127.0.0.1\nnode0port=29016\n\nnode1ip=10.0.0.2 # b\nnode1port=29017",
    )
    .unwrap();
    let load =
        || Config::load(Some(&path), |_| None, &[], Some(&conf)).map_err(|error| error.to_string());
    let members = load().unwrap().settings.members;
    assert_eq!((members[0].id, members[1].name.as_str()), (1, "n2"));
    assert_eq!(members[0].client_address, "127.0.0.1:29016");
    assert_eq!(members[1].peer_address, "10.0.0.2:29117");
    for (text, line, part) in [
        ("", 1, "no nodes in this file"),
        ("# a\nx", 2, "expected lines such as"),
        ("node0ip=a\n\n", 1, "node0port is missing"),
        ("node0port=1", 1, "node0ip is missing"),
        ("nodeip=a", 1, "expected lines such as"),
        ("node0host=a", 1, "expected lines such as"),
        ("node0ip=a\nnode0port=x", 2, "a port from 1 to 65535"),
        ("node0ip=a\nnode0port=0", 2, "a port from 1 to 65535"),
        ("node0ip=a\nnode0ip=b", 2, "node0ip appears twice"),
        ("node0ip=\nnode0port=1", 1, "an IP address"),
        ("node0ip=\"a\"\nnode0port=1", 1, "an IP address"),
        ("node0ip=a\nnode0port=1\nnode1ip=a\nnode1port=1", 4, "address a:1 appears twice"),
        ("node1ip=a\nnode1port=1", 2, "node0 is missing, but node1 exists"),
        ("node2ip=a\nnode2port=1\nnode0ip=a\nnode0port=2", 2, "node1 is missing"),
        ("node0ip=a\nnode0port=1\nnode65535ip=a", 3, "node1 is missing"),
    ] {
        std::fs::write(&conf, text).unwrap();
        let message = load().unwrap_err();
        let location = format!("{}:{line}: ", conf.display());
        assert!(message.starts_with(&location) && message.contains(part), "{text:?}: {message}");
    }
}

/// The member IDs and addresses parsed from a file in `node0ip=…` format.
fn addresses(text: &[u8]) -> Vec<(u64, String, String)> {
    let dir = tempfile::tempdir().unwrap();
    let conf = dir.path().join("test.conf");
    std::fs::write(&conf, text).unwrap();
    let members = Config::members_from(&conf).unwrap().into_iter();
    members.map(|(member, _)| (member.id, member.client_address, member.peer_address)).collect()
}

#[test]
fn a_conf_file_may_be_written_in_any_order_and_on_any_system() {
    let plain = addresses(b"node0ip=127.0.1.1\nnode0port=29016\nnode1ip=::1\nnode1port=29017\n");
    assert_eq!(plain[1], (2, "[::1]:29017".to_owned(), "[::1]:29117".to_owned()));
    // Comments in GBK, a byte order mark, carriage returns, blanks, and the nodes in reverse order.
    let other = b"\xef\xbb\xbf# \xbd\xda\xb5\xe3\r\n\r\n  node1port =\t29017 # two\r\n\
                  node0ip = 127.0.1.1\r\n\
                  node1ip= ::1 \r\n\tnode0port=29016";
    assert_eq!(addresses(other), plain);
}

#[test]
fn peers_find_ports_whatever_ports_a_conf_file_has() {
    for ports in [[7001, 7101, 7201], [65535, 65534, 65533], [1, 2, 3], [100, 200, 65500]] {
        let lines = (0..).zip(ports).map(|(i, port)| format!("node{i}ip=a\nnode{i}port={port}\n"));
        let all = addresses(lines.collect::<String>().as_bytes());
        let clients: Vec<_> = all.iter().map(|(_, client, _)| client.clone()).collect();
        assert_eq!(clients, ports.map(|port| format!("a:{port}")));
        assert!(all.iter().all(|(_, _, peer)| !clients.contains(peer)), "{all:?}");
    }
}

#[test]
fn every_example_in_an_error_is_a_valid_value() {
    let example =
        |allowed: &str| Some(allowed.split_once("such as \"")?.1.split('"').next()?.into());
    let ttl: String = example(&LEASE_TTL.allowed()).unwrap();
    assert!(LEASE_TTL.read(&ttl).is_some(), "{ttl}");
    for key in &KEYS {
        let Some(text) = example(&key.field.allowed()) else { continue };
        let mut config = Config::load(None, |_| None, &[], None).unwrap();
        assert!(key.field.set(&mut config, &text).is_some(), "{}: {text}", key.name);
    }
}

#[test]
fn a_wildcard_etcd_port_is_advertised_with_the_host_of_the_node() {
    let url = |keys: &str, host: &str| {
        let own = member(1, "n1", &format!("{host}:7101"), &format!("{host}:7001"));
        parse(&format!("{keys}\n{own}"))
            .unwrap()
            .settings
            .etcd_urls()
            .first()
            .map(|it| it.to_string())
    };
    let wildcard = "etcd_listen = \"0.0.0.0:2379\"";
    assert_eq!(url(wildcard, "db.example").unwrap(), "https://db.example:2379");
    assert_eq!(url("etcd_listen = \"[::]:2379\"", "[::1]").unwrap(), "https://[::1]:2379");
    assert_eq!(url("etcd_listen = \"127.0.0.2:1\"", "db").unwrap(), "https://127.0.0.2:1");
    let advertised = format!("{wildcard}\netcd_advertise = \"lb:443\"");
    assert_eq!(url(&advertised, "db").unwrap(), "https://lb:443");
    assert_eq!(url("", "db"), None);
}

#[test]
fn etcd_listeners_are_lists_and_urls_are_advertised_as_given() {
    let urls = |keys: &str| {
        let urls = parse(keys).unwrap().settings.etcd_urls();
        urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    };
    let listen = "etcd_listen = \"http://localhost:1, 10.0.0.1:2,https://db.example:3\"\n";
    assert_eq!(urls(listen), "https://10.0.0.1:2 https://db.example:3");
    let advertise = format!("{listen}etcd_advertise = \"https://0.0.0.0:4,LB.example:5\"");
    assert_eq!(urls(&advertise), "https://0.0.0.0:4 http://LB.example:5");
    let config = parse(&advertise).unwrap();
    assert_eq!(values(&parse(&config.to_toml()).unwrap()), values(&config));
}

#[test]
fn contradictory_etcd_settings_are_rejected() {
    for (text, part) in [
        ("etcd_listen = \"ftp://a:1\"", "is invalid"),
        ("etcd_listen = \"http://a:1/path\"", "is invalid"),
        ("etcd_listen = \"a:1,\"", "is invalid"),
        ("etcd_advertise = \"0.0.0.0:1\"", "is invalid"),
        ("etcd_metrics_listen = \"127.0.0.1:1\"", "is invalid"),
        ("etcd_listen = \"https://a:1,http://a:2\"", "http://a:2 has no TLS"),
        ("etcd_listen = \"https://a:1\"\netcd_tls = \"off\"", "starts with https://"),
        ("etcd_key = \"a\"", "must be set together"),
        ("etcd_ca = \"a\"\netcd_tls = \"server\"", "etcd_ca applies to client certificates"),
        ("etcd_tls_min = \"1.3\"\netcd_tls_max = \"1.2\"", "lower than etcd_tls_min"),
        ("etcd_tls_max = \"1.2\"\netcd_ciphers = \"TLS_RSA_WITH_RC4_128_SHA\"", "no supported"),
    ] {
        let message = refusal(text);
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn common_spellings_of_keys_and_sizes_are_accepted() {
    let usual = parse("value_max = \"1536KiB\"\netcd_tls_min = \"1.3\"").unwrap();
    for size in ["1536k", "1536 KB", "1536Ki", "1.5M", "1.50mb", "1572864B"] {
        let other = parse(&format!("value-max = {size:?}\nETCD_TLS_MIN = 1.3")).unwrap();
        assert_eq!(values(&other), values(&usual), "{size}");
    }
}

#[test]
fn a_common_mistake_gets_its_correction() {
    for (text, part) in [
        ("data-dir = 'x'", "did you mean `data`?"),
        ("max_memory = '1G'", "did you mean `memory_max`?"),
        ("listen-peer-urls = 'x'", "did you mean `peer_listen`?"),
        ("[[member]]", "belong in [[members]]"),
        ("xyzzy = 1", "settings.md"),
        ("[node]\nname = 'n1'", "the only section is [[members]]"),
        ("txn_max = 1\ntxn-max = 2", "already set at node.toml:1"),
        ("peer_listen = 0.0.0.0:7101", "with the quotes"),
        ("name = “n1”", "typographic quotes"),
        ("http_hosts = ['a', 'b']", "with commas"),
        ("etcd_ca = '$HOME/ca.crt'", "$HOME is not expanded"),
    ] {
        assert!(refusal(text).contains(part), "{}", refusal(text));
    }
}

#[test]
fn listeners_that_contradict_the_members_cause_a_warning() {
    let warnings = |listen: &str, peers: &str| {
        let entry = |(id, peer)| member(id, &format!("n{id}"), peer, peer);
        let members: String = (1..).zip(peers.split(' ')).map(entry).collect();
        let text = format!("peer_listen = {listen:?}\nclient_listen = 'off'\n{members}");
        parse(&text).unwrap().warnings.concat()
    };
    assert_eq!(warnings("0.0.0.0:1", "a:1 b:2 10.0.0.3:1"), "");
    for (listen, peers, part) in [
        ("127.0.0.1:1", "a:1", "node.toml:1: peer_listen is 127.0.0.1:1, but"),
        ("0.0.0.0:1", "127.0.0.1:1", "node.toml:3: other machines cannot reach n1"),
        ("0.0.0.0:1", "a:1 localhost:1", "node.toml:8: other machines cannot reach n2"),
        ("0.0.0.0:1", "a:2", "the same port"),
        ("0.0.0.0:1", "[fd00::1]:1", "\"[::]:1\""),
    ] {
        assert!(warnings(listen, peers).contains(part), "{}", warnings(listen, peers));
    }
}
