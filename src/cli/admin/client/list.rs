//! `quicraft client list`: the clients whose certificates the cluster has issued or seen in use.
//!
//! A row has the strongest role and the most relevant state among a client's certificates. The JSON
//! output has all of them.

use std::time::{Duration, SystemTime};

use serde_json::{Value as Json, json};

use super::{describe, known_clients, permissions_json};
use crate::cli::console::{
    Column, Output, Result, print_line, table, terminal_text, terminal_width,
};
use crate::client::Client;
use crate::proto::certificate_use::{CertificateRecord, CertificateState};
use crate::proto::certificates::ClientInfo;

const COLUMNS: [Column; 7] = [
    ("NAME", 0),
    ("ROLE", 2),
    ("PERMISSIONS", 0),
    ("STATE", 0),
    ("EXPIRES", 0),
    ("LAST SEEN", 1),
    ("FROM", 3),
];

pub(super) async fn run(client: &Client, output: &Output) -> Result {
    let clients = known_clients(client).await?;
    if output.is_json() {
        let clients: Vec<Json> = clients.iter().filter_map(client_json).collect();
        return print_line(output.json(&json!({"clients": clients})));
    }
    let rows: Vec<Vec<String>> = clients.iter().filter_map(row).collect();
    print_line(table(&COLUMNS, COLUMNS.len(), &rows, terminal_width()).trim_end())
}

fn row(client: &ClientInfo) -> Option<Vec<String>> {
    let (_, strongest) = client.certificates.first()?;
    let (state, record) = client.decisive()?;
    let last = last_used(client, record);
    let text = |text: Option<&str>| terminal_text(text.unwrap_or("-").as_bytes());
    Some(vec![
        text(Some(record.client())),
        match strongest.role.as_deref() {
            Some("admin") if client.permissions.is_some() => "confined-admin".to_owned(),
            role => text(role),
        },
        match client.etcd_permissions.as_deref() {
            _ if *state == CertificateState::Revoked => describe(Some(&[])),
            None => describe(client.permissions.as_deref()),
            ranges => format!("all keys (etcd port: {})", describe(ranges)),
        },
        client.state_name(*state, record).to_owned(),
        time(record.expires_ms),
        last.last_seen_ms.map_or_else(|| "never".to_owned(), time),
        text(last.address.as_deref()),
    ])
}

fn client_json(client: &ClientInfo) -> Option<Json> {
    let (_, strongest) = client.certificates.first()?;
    let (state, record) = client.decisive()?;
    let last = last_used(client, record);
    let certificates = client.certificates.iter().map(|it| certificate_json(client, it));
    let on_etcd_port = client.etcd_permissions.as_deref().or(client.permissions.as_deref());
    Some(json!({
        "name": record.client(), "role": strongest.role,
        "permissions": permissions_json(client.permissions.as_deref()),
        "etcd_permissions": permissions_json(on_etcd_port),
        "state": client.state_name(*state, record), "expires": time(record.expires_ms),
        "last_seen": last.last_seen_ms.map(time), "address": last.address,
        "certificates": certificates.collect::<Vec<_>>(),
    }))
}

fn certificate_json(
    client: &ClientInfo,
    (state, record): &(CertificateState, CertificateRecord),
) -> Json {
    json!({
        "serial": record.serial, "issuer": record.issuer, "role": record.role,
        "state": client.state_name(*state, record), "expires": time(record.expires_ms),
        "last_seen": record.last_seen_ms.map(time), "address": record.address,
    })
}

/// The certificate whose use to show: an expiring one, or else the one that was used last.
fn last_used<'a>(client: &'a ClientInfo, first: &'a CertificateRecord) -> &'a CertificateRecord {
    let rank = |(state, record): &&(CertificateState, CertificateRecord)| {
        (*state == CertificateState::Expiring, record.last_seen_ms)
    };
    client.certificates.iter().max_by_key(rank).map_or(first, |(_, record)| record)
}

fn time(unix_ms: u64) -> String {
    /// The end of the year 9999, which is the last that RFC 3339 can represent.
    const SECONDS_MAX: u64 = 253_402_300_799;
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs((unix_ms / 1000).min(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}
