//! The rule of `docs/security.md`, read from its table.

use std::collections::BTreeMap;
use std::fs;

use super::probes::{Port, Probe};

/// The roles, in the order of the table's columns.
pub(super) const ROLES: [&str; 4] = ["readonly", "backup", "readwrite", "admin"];
pub(super) const PREFIXES: [&str; 2] = ["a/", "b/"];

/// What has been granted to a client, and to the etcd user and role with its name.
#[derive(Default)]
pub(super) struct Client {
    pub(super) is_revoked: bool,
    pub(super) is_confined: bool,
    pub(super) is_root: bool,
    /// Whether the user exists and has the role with its name.
    pub(super) has_role: bool,
    /// The role's prefixes, each with whether it may be written.
    pub(super) ranges: BTreeMap<&'static str, bool>,
}

/// The cells of each row: the request, one cell per role, and the cell for limited clients.
pub(super) struct Table(Vec<Vec<String>>);

impl Table {
    pub(super) fn read() -> Table {
        let manual = fs::read_to_string("docs/security.md").unwrap();
        let lines = manual.lines().skip_while(|line| !line.starts_with("| Request |"));
        let cells = |line: &str| {
            line.trim_matches('|').split('|').map(|it| it.trim().replace('`', "")).collect()
        };
        let rows: Vec<Vec<String>> =
            lines.take_while(|it| it.starts_with('|')).map(cells).collect();
        assert_eq!(rows[0][1..=ROLES.len()], ROLES);
        for row in &rows[2..] {
            let is_probed = Probe::all().any(|probe| row[0].starts_with(probe.row));
            assert!(is_probed, "no request tests the row {row:?}");
        }
        Table(rows)
    }

    pub(super) fn allows(
        &self,
        role: &str,
        client: &Client,
        has_auth: bool,
        port: Port,
        probe: Probe,
    ) -> bool {
        let row = self.0.iter().find(|row| row[0].starts_with(probe.row)).unwrap();
        let column = 1 + ROLES.iter().position(|it| *it == role).unwrap();
        let user_applies = has_auth && (role != "admin" || port.is_etcd());
        let is_limited = (client.is_confined || user_applies) && !client.is_root;
        let is_within_limits = match row[1 + ROLES.len()].as_str() {
            _ if !is_limited => true,
            "Yes" => true,
            "No" => false,
            "Granted keys" => {
                let writes = client.ranges.get(probe.prefix).filter(|_| client.has_role);
                writes.is_some_and(|writes| *writes || probe.row.starts_with("Read"))
            }
            cell => panic!("unknown cell {cell:?}"),
        };
        row[column] == "Yes" && is_within_limits
    }
}
