//! The client side of a NATS connection to a JetStream key-value bucket, without I/O.
//!
//! Each frame starts with a line of text. A message's line ends with the size of the content that
//! follows it. A request is published with a reply subject, whose last token is the request's ID.
//! The requests are those of NATS's own client libraries.

use std::io::Write;

use anyhow::{Context, Result, bail};

pub enum Request<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Get { key: &'a [u8] },
}

pub struct Session {
    /// The frames that are waiting to be sent.
    pub output: Vec<u8>,
    /// Whether the server has registered the subscription to the responses.
    pub is_ready: bool,
    /// The prefix of the reply subjects.
    inbox: String,
    last_id: u32,
}

impl Session {
    /// Subjects are shared by the whole cluster, so no other connection may have the same `number`.
    pub fn new(number: u16) -> Session {
        let inbox = format!("_INBOX.{number}");
        let output = format!("CONNECT {OPTIONS}\r\nSUB {inbox}.* 1\r\nPING\r\n").into_bytes();
        Session { output, is_ready: false, inbox, last_id: 0 }
    }

    /// Queues a request, and returns its ID.
    pub fn request(&mut self, request: &Request<'_>) -> u32 {
        let (prefix, key, content) = match *request {
            Request::Put { key, value } => (PUT_PREFIX, key, value),
            Request::Get { key } => (GET_PREFIX, key, &[][..]),
        };
        self.last_id += 1;
        for part in [b"PUB ", prefix, key] {
            self.output.extend_from_slice(part);
        }
        write!(self.output, " {}.{} {}\r\n", self.inbox, self.last_id, content.len())
            .expect("a vector accepts every write");
        self.output.extend_from_slice(content);
        self.output.extend_from_slice(LINE_END);
        self.last_id
    }

    /// Passes the ID of each complete response to `deliver`, with its headers and payload. Returns
    /// the number of bytes used.
    pub fn receive(
        &mut self,
        input: &[u8],
        deliver: &mut dyn FnMut(u32, Vec<u8>),
    ) -> Result<usize> {
        let mut rest = input;
        while let Some((line, mut after)) = split_once(rest, LINE_END) {
            let line = str::from_utf8(line)?;
            let (operation, arguments) = line.split_once(' ').unwrap_or((line, ""));
            match operation {
                "MSG" | "HMSG" => {
                    let (id, size) =
                        id_and_size(arguments).with_context(|| format!("invalid line {line:?}"))?;
                    let Some(content) = after.split_off(..size + LINE_END.len()) else { break };
                    deliver(id, content[..size].to_vec());
                }
                "PING" => self.output.extend_from_slice(b"PONG\r\n"),
                "PONG" => self.is_ready = true,
                "INFO" => {}
                _ => bail!("NATS sent {line:?}"),
            }
            rest = after;
        }
        Ok(input.len() - rest.len())
    }
}

/// Whether the response to a [`Request::Put`] reports that the value is stored.
pub fn is_acknowledgment(response: &[u8]) -> bool {
    response.starts_with(ACKNOWLEDGMENT)
}

/// The value in the response to a [`Request::Get`], or `None` if the request failed.
pub fn value(response: &[u8]) -> Option<&[u8]> {
    let (_, value) = split_once(response.strip_prefix(HEADERS_WITHOUT_STATUS)?, b"\r\n\r\n")?;
    Some(value)
}

/// Parses the arguments of a message, which start with its subject and end with its size.
fn id_and_size(arguments: &str) -> Option<(u32, usize)> {
    let (subject, _) = arguments.split_once(' ')?;
    let (_, id) = subject.rsplit_once('.')?;
    let (_, size) = arguments.rsplit_once(' ')?;
    Some((id.parse().ok()?, size.parse().ok()?))
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let offset = bytes.windows(separator.len()).position(|window| window == separator)?;
    Some((&bytes[..offset], &bytes[offset + separator.len()..]))
}

/// With `no_responders`, a request fails immediately if no member serves the bucket.
const OPTIONS: &str = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
const LINE_END: &[u8] = b"\r\n";
/// `benches/etcd_benchmark/native/nats.py` creates the bucket `bench`.
const PUT_PREFIX: &[u8] = b"$KV.bench.";
const GET_PREFIX: &[u8] = b"$JS.API.DIRECT.GET.KV_bench.$KV.bench.";
/// The response to a failed put starts with the field `error`, or with a status.
const ACKNOWLEDGMENT: &[u8] = br#"{"stream":"KV_bench","#;
/// The first line of the response to a failed get ends with a status, such as 404.
const HEADERS_WITHOUT_STATUS: &[u8] = b"NATS/1.0\r\n";
