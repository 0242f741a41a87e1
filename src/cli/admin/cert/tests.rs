//! Tests of the files and messages that `quicraft cert` produces.

use clap::Parser;

use super::*;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: CertCommand,
}

/// Runs `quicraft cert` with `args`, and returns its standard output or its error message.
fn cert(dir: &Path, args: &[&str]) -> Result<String, String> {
    let dir = dir.to_str().unwrap();
    let args = [&["cert"], args, &["--certs", dir]].concat();
    let command = Cli::try_parse_from(args).map_err(|error| error.to_string())?.command;
    let command = match command {
        CertCommand::OfFiles(command) => command,
        other => return run(other).map(|()| String::new()).map_err(|error| error.to_string()),
    };
    let output = execute(command, None).map_err(|error| error.to_string())?;
    if output.errors.is_empty() { Ok(output.result) } else { Err(output.errors.join("\n")) }
}

#[test]
fn renew_all_renews_only_the_manual_certificates_of_this_ca() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let authority = Authority::create(dir, "demo").unwrap();
    let enrolled = Identity::client(authority.cluster(), "enrolled", Role::ReadOnly);
    let terms = pki::IssueParams::now(Duration::from_secs(3600), true);
    authority.issue(&enrolled, &[], terms, false).unwrap();
    assert!(cert(dir, &["renew", "--all"]).unwrap_err().contains("no manually issued"));
    cert(dir, &["node", "n1", "--days", "4"]).unwrap();
    cert(dir, &["client", "app", "--days", "4"]).unwrap();
    fs::copy(dir.join("app.crt"), dir.join("copy.crt")).unwrap();
    assert!(cert(dir, &["renew", "n1", "--all"]).is_err());
    cert(dir, &["client", "old", "--days", "3000"]).unwrap();
    cert(dir, &["renew", "--all"]).unwrap();
    let days = |file: &str| read(&dir.join(file)).unwrap()[0].chosen_days(&[]);
    assert_eq!(["n1.crt", "app.crt", "old.crt"].map(days), [4, 4, 3000].map(Some));
    fs::remove_file(dir.join("old.crt")).unwrap();
    cert(dir, &["renew", "--all", "--days", "365"]).unwrap();
    let shown = cert(dir, &["show"]).unwrap();
    let renewed: Vec<&str> = shown.lines().filter(|row| row.contains("(364 days")).collect();
    assert!(matches!(renewed[..], [a, b] if a.contains("app.crt") && b.contains("n1.")), "{shown}");
    fs::remove_file(dir.join("ca.key")).unwrap();
    assert!(cert(dir, &["renew", "--all"]).unwrap_err().contains("ca.key"));
}

#[test]
fn only_a_new_key_for_a_named_owner_escapes_an_earlier_revocation() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let authority = Authority::create(dir, "demo").unwrap();
    let mut terms = pki::IssueParams::now(Duration::from_secs(3600), false);
    terms.issued_at -= Duration::from_secs(60);
    let cluster = authority.cluster();
    for identity in [Identity::node(cluster, "n1"), Identity::client(cluster, "app", Role::Admin)] {
        authority.issue(&identity, &[], terms, false).unwrap();
    }
    let load = || ["n1.crt", "app.crt"].map(|file| read(&dir.join(file)).unwrap().remove(0));
    let revoked_ms = load()[0].earliest_issue_ms() + 1000;
    for (line, covered) in [
        ("renew app", [true, true]),
        // Without a client certificate, the command cannot read the revocations.
        ("renew --all --name nobody", [true, true]),
        ("renew --all --name nobody --new-key", [true, true]),
        ("renew n1", [true, true]),
        ("renew n1 --days 5", [true, true]),
        ("renew n1 --new-key", [false, true]),
        ("renew app --new-key", [false, false]),
    ] {
        cert(dir, &Vec::from_iter(line.split(' '))).unwrap();
        assert_eq!(load().map(|it| it.earliest_issue_ms() < revoked_ms), covered, "{line}");
        let [_, app] = load();
        assert!(app.issued_at() > terms.issued_at && !app.is_auto_renewed(), "{line}");
        assert_eq!(app.confined_at(), None);
    }
}

#[test]
fn without_days_a_certificate_lasts_as_long_as_its_ca() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let authority = Authority::create(dir, "demo").unwrap();
    // The default lifetime of earlier releases.
    let terms = pki::IssueParams::now(Duration::from_secs(365 * 86_400), false);
    authority.issue(&Identity::node(authority.cluster(), "old"), &[], terms, false).unwrap();
    let end = |file: &str| read(&dir.join(file)).unwrap()[0].not_after;
    for (line, file) in [
        ("node n1", "n1.crt"),
        ("client app", "app.crt"),
        ("renew n1", "n1.crt"),
        ("renew app --new-key", "app.crt"),
        ("renew --all", "old.crt"),
    ] {
        cert(dir, &Vec::from_iter(line.split(' '))).unwrap();
        assert_eq!(end(file), end("ca.crt"), "{line}");
    }
}

#[test]
fn every_renewal_keeps_a_confinement_and_a_revocation() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let authority = Authority::create(dir, "demo").unwrap();
    let identity = Identity::client(authority.cluster(), "app", Role::ReadWrite);
    let terms = IssueParams { confined_at: Some(7), ..IssueParams::manual(None).unwrap() };
    authority.issue(&identity, &[], terms, false).unwrap();
    let issued_ms = crate::unix_time::unix_ms(terms.issued_at);
    for line in ["show", "renew app", "renew --all --name x", "renew --all --name x --new-key"] {
        cert(dir, &Vec::from_iter(line.split(' '))).unwrap();
        let app = read(&dir.join("app.crt")).unwrap().remove(0);
        assert_eq!((app.confined_at(), app.earliest_issue_ms()), (Some(7), issued_ms), "{line}");
        assert!(!app.is_auto_renewed(), "{line}");
    }
}

#[test]
fn an_unexpanded_home_directory_is_rejected() {
    let error = cert(Path::new("~/x"), &["init"]).unwrap_err();
    assert!(error.to_string().contains("~ is not expanded"), "{error}");
}

#[test]
fn a_cluster_takes_three_commands_and_show_lists_it() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("certs");
    let cluster = cert(&dir, &["init", "--cluster", "demo"]).unwrap();
    assert!(cluster.starts_with("demo-"), "{cluster}");
    cert(&dir, &["node", "n1", "--host", "127.0.0.1", "--host", "n1.example"]).unwrap();
    cert(&dir, &["client", "--role", "readonly"]).unwrap();
    let shown = cert(&dir, &["show"]).unwrap();
    let lines: Vec<_> = shown.lines().collect();
    assert_eq!(lines.len(), 4, "{shown}");
    assert!(lines[1].contains("ca.crt") && lines[1].contains("authority"), "{shown}");
    assert!(lines[2].contains("client client") && lines[2].contains("readonly"), "{shown}");
    assert!(lines[3].contains("node n1") && lines[3].contains("127.0.0.1"), "{shown}");
    assert!(lines[3].contains("n1.example") && !shown.contains("EXPIRED"), "{shown}");
    assert!(lines[3].contains(&cluster), "{shown}");
}

#[test]
fn a_validity_capped_by_the_ca_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    cert(dir, &["init"]).unwrap();
    let path = dir.join("n1.crt");
    for days in [1, 3650] {
        cert(dir, &["node", "n1", "--days", &days.to_string(), "--overwrite"]).unwrap();
        assert_eq!(short_validity_warning(&path, Some(days)), None);
    }
    let text = "Valid for only 3650 days, not 3652: the CA expires then.";
    assert_eq!(short_validity_warning(&path, Some(3652)).as_deref(), Some(text));
}

#[test]
fn a_second_init_and_a_duplicate_name_are_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    assert!(cert(dir, &["node", "n1"]).unwrap_err().contains("cert init"));
    cert(dir, &["init"]).unwrap();
    let again = cert(dir, &["init"]).unwrap_err();
    assert!(again.contains("ca.crt already exists"), "{again}");
    cert(dir, &["client", "alice"]).unwrap();
    assert!(cert(dir, &["node", "alice"]).unwrap_err().contains("--overwrite"));
    cert(dir, &["client", "alice", "--overwrite", "--role", "admin"]).unwrap();
    assert!(cert(dir, &["show"]).unwrap().contains("admin"));
}

#[test]
fn renewal_keeps_the_subject_and_backs_up_the_old_files() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    cert(dir, &["init"]).unwrap();
    cert(dir, &["node", "n1", "--host", "n1.example", "--days", "3"]).unwrap();
    cert(dir, &["client", "alice", "--role", "readonly", "--days", "3"]).unwrap();
    let file = |name: &str| fs::read(dir.join(name)).unwrap();
    let read_one = |name: &str| read(&dir.join(name)).unwrap().remove(0);
    let old = read_one("n1.crt");
    let old_pem = file("n1.crt");
    let key = file("n1.key");

    // Renewal does not need the private key, which may exist only on the node.
    fs::rename(dir.join("n1.key"), dir.join("elsewhere")).unwrap();
    cert(dir, &["renew", "n1", "--days", "90"]).unwrap();
    fs::rename(dir.join("elsewhere"), dir.join("n1.key")).unwrap();
    let renewed = read_one("n1.crt");
    assert_eq!((&renewed.subject, &renewed.hosts), (&old.subject, &old.hosts));
    assert!(renewed.not_after > old.not_after && renewed.serial != old.serial);
    assert!(renewed.is_for_servers && renewed.is_for_clients);
    assert_eq!(file("n1.crt.old"), old_pem);
    crate::pki::Credentials::load(dir, "n1").unwrap();

    cert(dir, &["renew", "n1", "--new-key"]).unwrap();
    assert_eq!(file("n1.key.old"), key);
    assert_ne!(file("n1.key"), key);
    crate::pki::Credentials::load(dir, "n1").unwrap();
    cert(dir, &["renew", "alice"]).unwrap();
    let shown = cert(dir, &["show"]).unwrap();
    assert!(shown.contains("readonly"), "{shown}");
    assert_eq!(read_one("alice.crt").not_after, read_one("ca.crt").not_after);
    for name in ["ca", "nobody", "../n1"] {
        assert!(cert(dir, &["renew", name]).is_err(), "{name}");
    }
}

#[test]
fn help_describes_each_command() {
    for (command, text) in [
        ("init", "Create the certificate authority"),
        ("node", "Issue a node certificate"),
        ("client", "Issue a client certificate"),
        ("show", "List certificates"),
    ] {
        let help = Cli::try_parse_from(["cert", command, "--help"]).err().unwrap().to_string();
        assert!(help.starts_with(text), "{help}");
    }
}

#[test]
fn show_reports_unreadable_files() {
    let temp = tempfile::tempdir().unwrap();
    assert!(cert(temp.path(), &["show"]).unwrap_err().contains("cert init"));
    fs::write(temp.path().join("x.crt"), "garbage").unwrap();
    assert!(cert(temp.path(), &["show"]).unwrap_err().contains("x.crt"));
}
