//! `/api/v1/access`, `clients` and `audit`: who may do what, and who has done what.
//!
//! The data comes from the same administrative requests that the command line sends, so the service
//! authorizes and audits them. None of these requests changes anything.

use std::cmp::Reverse;

use http::Response;
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};

use super::{ApiRequest, as_json, base64url, bytes, invalid, query_permit};
use crate::api::http::response::Body;
use crate::auth::{Access, Verb};
use crate::proto::audit::{AuditPage, AuditQuery, AuditRecord};
use crate::proto::certificates::{CertificateRequest, ClientInfo, TokenInfo};
use crate::proto::client::Refusal;
use crate::proto::inspect::AdminRequest;
use crate::proto::range::{End, KeyRange, prefix_end};
use crate::proto::users::Permission;
use crate::server::{AdminResponse, Caller, handle_admin};

/// Describes the caller's own permissions, so that the page requests nothing that is denied.
pub(super) fn access(caller: &Caller) -> Response<Body> {
    let ranges = caller.readable_spans().map(|spans| {
        let each = spans.iter().map(|(from, to)| range(KeyRange::between(from, to.as_deref())));
        each.collect::<Vec<_>>()
    });
    // The page changes nothing, and `manage` selects the tabs with the clients and the audit log.
    let [monitor, manage] =
        [Verb::Monitor, Verb::Snapshot].map(|verb| caller.allows(&[Access::all(verb)]));
    as_json(&json!({"monitor": monitor, "manage": manage, "ranges": ranges}))
}

pub(super) async fn clients(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let _permit = query_permit()?;
    let list = AdminRequest::Certificates;
    let clients: Vec<ClientInfo> = query(request, list(CertificateRequest::ListClients)).await?;
    let mut tokens: Vec<TokenInfo> = Vec::new();
    if request.caller.allows(&[Access::all(Verb::Operate)]) {
        tokens = match query(request, list(CertificateRequest::ListTokens)).await {
            // Join tokens require Quicraft's CA.
            Err(Refusal::Invalid { .. }) => Vec::new(),
            listed => listed?,
        };
    }
    tokens.retain(|token| token.used_by.is_none());
    let metadata = request.service.metadata().ok_or(Refusal::BUSY)?;
    let users = metadata.users.iter().filter(|_| metadata.has_auth).map(|(name, user)| {
        let ranges = (!metadata.is_root(name)).then(|| permissions(metadata.permissions_of(name)));
        json!({"name": name, "roles": user.roles, "permissions": ranges})
    });
    Ok(as_json(&json!({
        "clients": clients.iter().filter_map(client).collect::<Vec<_>>(),
        "users": users.collect::<Vec<_>>(),
        "tokens": tokens,
    })))
}

fn client(client: &ClientInfo) -> Option<Json> {
    let (_, strongest) = client.certificates.first()?;
    let (state, record) = client.decisive()?;
    let (_, last) = client.certificates.iter().max_by_key(|(_, it)| it.last_seen_ms)?;
    Some(json!({
        "name": record.client(), "role": strongest.role, "state": client.state_name(*state, record),
        "permissions": client.permissions.as_ref().map(permissions),
        "etcd_permissions": client.etcd_permissions.as_ref().map(permissions),
        "expires_ms": record.expires_ms, "last_seen_ms": last.last_seen_ms, "address": last.address,
    }))
}

fn permissions<'a>(all: impl IntoIterator<Item = &'a Permission>) -> Json {
    all.into_iter().map(|it| json!({"access": it.kind(), "keys": range(it.keys.range())})).collect()
}

fn range(KeyRange { from, to }: KeyRange<'_>) -> Json {
    let successor = [from, &[0]].concat();
    let to = match to {
        End::One => Some(&successor[..]),
        End::Before(end) => Some(end),
        End::Open => None,
    };
    let kind = match to {
        _ if to == prefix_end(from).as_deref() => "prefix",
        Some(end) if end == successor => "key",
        _ => "range",
    };
    json!({"kind": kind, "from": base64url(from), "to": to.map(base64url)})
}

pub(super) async fn audit(request: &ApiRequest<'_>) -> Result<Response<Body>, Refusal> {
    let _permit = query_permit()?;
    let action = request.query.all("action").next().unwrap_or_default();
    let search = bytes(request.query, "search")?.unwrap_or_default();
    let search = String::from_utf8_lossy(&search).to_lowercase();
    let matches = |record: &AuditRecord| {
        let has_text = record.texts().any(|text| text.to_lowercase().contains(&search));
        record.action.starts_with(action) && (has_text || json!(record.result) == search)
    };
    let (mut records, mut next) = (Vec::new(), Some(0));
    while let Some(from) = next {
        let wanted = AdminRequest::Audit(AuditQuery { from, ..AuditQuery::default() });
        let page: AuditPage = query(request, wanted).await?;
        records.extend(page.records.into_iter().filter(matches));
        next = page.next;
    }
    records.sort_by_key(|record| Reverse(record.time_ms));
    let total = records.len();
    records.truncate(RECORDS_MAX);
    Ok(as_json(&json!({"records": records, "total": total})))
}

/// Performs a request whose response is one JSON file.
async fn query<T: DeserializeOwned>(
    request: &ApiRequest<'_>,
    wanted: AdminRequest,
) -> Result<T, Refusal> {
    let AdminResponse::Files(files) =
        handle_admin(&request.service, &request.caller, wanted).await?
    else {
        return Err(invalid(UNEXPECTED));
    };
    let decoded = files.first().and_then(|file| serde_json::from_slice(&file.content).ok());
    decoded.ok_or_else(|| invalid(UNEXPECTED))
}

const RECORDS_MAX: usize = 200;
const UNEXPECTED: &str = "unexpected response to an administrative request";
