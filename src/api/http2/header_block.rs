//! Header blocks: builds a request from decoded fields, and encodes the fields of a response.

use bytes::{BufMut, Bytes};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, uri};

use super::hpack::{DecodeError, Decoder, Field, Name, PSEUDO_HEADERS};

/// The result of decoding a request's header block.
#[derive(Debug)]
pub(super) enum RequestHeaders {
    /// A valid request, and the size of its header list.
    Request(Request<()>, usize),
    /// The header list exceeds the server's size limit.
    TooLong,
    /// The request is malformed. Only its stream is reset.
    Malformed,
}

/// Decodes a request's header block, whose fields may total at most `bytes_max`.
///
/// # Errors
/// On an HPACK error, after which no later header block can be decoded.
pub(super) fn read(
    decoder: &mut Decoder,
    block: &[u8],
    bytes_max: usize,
) -> Result<RequestHeaders, DecodeError> {
    let mut pseudo = PseudoHeaders::default();
    let mut headers = HeaderMap::new();
    let mut bytes = 0;
    let mut is_malformed = false;
    decoder.read(block, |field| {
        bytes += field.bytes();
        if bytes > bytes_max {
            return;
        }
        let Field { name, value: Ok(value) } = field else {
            is_malformed = true;
            return;
        };
        let slot = match name {
            Name::Pseudo(slot) => &mut pseudo[slot],
            Name::Invalid(_) => {
                is_malformed = true;
                return;
            }
            Name::Header(name) => {
                // Connection-specific HTTP/1 headers are forbidden (RFC 9113 8.2.2).
                is_malformed |= [CONNECTION, TRANSFER_ENCODING, UPGRADE].contains(&name)
                    || name == TE && value != "trailers";
                headers.append(name, value);
                return;
            }
        };
        is_malformed |= !headers.is_empty() || slot.is_some();
        *slot = Some(value);
    })?;
    if bytes > bytes_max {
        return Ok(RequestHeaders::TooLong);
    }
    let request = if is_malformed { None } else { request(pseudo, headers) };
    Ok(request.map_or(RequestHeaders::Malformed, |it| RequestHeaders::Request(it, bytes)))
}

/// The values of the pseudo-header fields, in the order of [`PSEUDO_HEADERS`].
type PseudoHeaders = [Option<HeaderValue>; PSEUDO_HEADERS.len()];

fn request(
    [method, scheme, authority, path]: PseudoHeaders,
    headers: HeaderMap,
) -> Option<Request<()>> {
    let bytes = |value: &HeaderValue| Bytes::copy_from_slice(value.as_bytes());
    let mut parts = uri::Parts::default();
    let scheme = Scheme::try_from(scheme?.as_bytes()).ok()?;
    parts.path_and_query = Some(PathAndQuery::from_maybe_shared(bytes(&path?)).ok()?);
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(method?.as_bytes()).ok()?;
    *request.version_mut() = http::Version::HTTP_2;
    *request.headers_mut() = headers;
    if let Some(authority) = authority {
        match Authority::from_maybe_shared(bytes(&authority)) {
            Ok(authority) => (parts.scheme, parts.authority) = (Some(scheme), Some(authority)),
            // Some versions of the etcd client send an `:authority` that is not a valid host.
            Err(_) => drop(request.headers_mut().insert(HOST, authority)),
        }
    }
    *request.uri_mut() = Uri::from_parts(parts).ok()?;
    Some(request)
}

/// Returns the value of the `Content-Length` header.
pub(super) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Encodes the status and the headers of a response.
pub(super) fn write(out: &mut Vec<u8>, status: StatusCode, headers: &HeaderMap) {
    if status == StatusCode::OK {
        out.put_u8(0x80 | 8);
    } else {
        // A literal value for the name at static table index 8 (`:status`).
        out.put_u8(8);
        text(out, status.as_str().as_bytes());
    }
    fields(out, headers);
}

/// Encodes fields as literals without indexing, so the client's dynamic table stays empty.
pub(super) fn fields(out: &mut Vec<u8>, headers: &HeaderMap) {
    for (name, value) in headers {
        out.put_u8(0);
        text(out, name.as_str().as_bytes());
        text(out, value.as_bytes());
    }
}

fn text(out: &mut Vec<u8>, text: &[u8]) {
    const FULL: usize = 0x7f;
    if text.len() < FULL {
        out.put_u8(text.len() as u8);
    } else {
        out.put_u8(FULL as u8);
        let mut rest = text.len() - FULL;
        while rest >= 0x80 {
            out.put_u8(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.put_u8(rest as u8);
    }
    out.put_slice(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(fields: &[(&'static str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        for (name, value) in fields {
            out.put_u8(0);
            text(&mut out, name.as_bytes());
            text(&mut out, value.as_bytes());
        }
        out
    }

    fn decode(fields: &[(&'static str, &str)]) -> RequestHeaders {
        read(&mut Decoder::default(), &encoded(fields), 1000).unwrap()
    }

    const POST: [(&str, &str); 4] =
        [(":method", "POST"), (":scheme", "http"), (":path", "/a/b?c"), (":authority", "db:2379")];

    #[test]
    fn a_request_has_its_uri_and_its_headers() {
        let long = "x".repeat(500);
        let all = [&POST[..], &[("te", "trailers"), ("a", "1"), ("a", &long)]].concat();
        let RequestHeaders::Request(request, _) = decode(&all) else {
            panic!("expected a request")
        };
        assert_eq!(request.method(), Method::POST);
        assert_eq!(request.uri(), "http://db:2379/a/b?c");
        assert_eq!(request.headers().get_all("a").iter().next_back().unwrap(), &long);
        for authority in [None, Some(":authority")] {
            let field = authority.map(|name| (name, "#initially=[http://db:2379]"));
            let fields: Vec<_> = POST[..3].iter().copied().chain(field).collect();
            let RequestHeaders::Request(request, _) = decode(&fields) else {
                panic!("expected a request")
            };
            assert_eq!(request.uri(), "/a/b?c");
        }
    }

    #[test]
    fn malformed_and_oversized_requests_are_detected() {
        for fields in [
            [&POST[..], &[(":path", "/")]].concat(),
            [&[("a", "1")], &POST[..]].concat(),
            [&POST[..], &[("connection", "close")]].concat(),
            [&POST[..], &[("te", "gzip")]].concat(),
            [&POST[..], &[("a", "b\x7f")]].concat(),
            [&POST[..], &[("A", "b")]].concat(),
            [&POST[..], &[("", "b")]].concat(),
            [&[(":status", "200")], &POST[..]].concat(),
            POST[1..].to_vec(),
            [&POST[..2], &[(":path", "")]].concat(),
        ] {
            assert!(matches!(decode(&fields), RequestHeaders::Malformed), "{fields:?}");
        }
        let long = "x".repeat(1000);
        assert!(matches!(decode(&[&POST[..], &[("a", &long)]].concat()), RequestHeaders::TooLong));
    }

    #[test]
    fn response_headers_round_trip() {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-message", "x".repeat(300).parse().unwrap());
        let mut out = Vec::new();
        fields(&mut out, &headers);
        let mut read = HeaderMap::new();
        let taken = Decoder::default().read(&out, |field| {
            let Name::Header(name) = field.name else { panic!("{field:?}") };
            read.insert(name, field.value.unwrap());
        });
        assert!(taken.is_ok() && read == headers);
        out.clear();
        write(&mut out, StatusCode::OK, &HeaderMap::new());
        write(&mut out, StatusCode::NOT_FOUND, &HeaderMap::new());
        assert_eq!(out[..], b"\x88\x08\x03404"[..]);
    }
}
