//! The client side of a ZooKeeper session, without I/O.
//!
//! Each frame starts with its length, and all numbers are big-endian. After the handshake, a
//! request starts with its ID and opcode, and a response with that ID, a zxid and an error code.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub enum Request<'a> {
    Create { path: &'a [u8], data: &'a [u8] },
    SetData { path: &'a [u8], data: &'a [u8] },
    GetData { path: &'a [u8] },
    CloseSession,
}

pub struct Session {
    /// The frames that are waiting to be sent.
    pub output: Vec<u8>,
    /// Whether the server has created the session.
    pub is_ready: bool,
    is_closing: bool,
    last_id: i32,
}

impl Session {
    pub fn new() -> Session {
        let mut output = Vec::new();
        frame(&mut output, |output| {
            int(output, 0); // Protocol version
            output.extend([0; 8]); // Last zxid seen
            int(output, SESSION_TIMEOUT_MS);
            output.extend([0; 8]); // Session ID
            buffer(output, &[0; 16]); // Password
            output.push(0); // Whether a read-only server is acceptable
        });
        Session { output, is_ready: false, is_closing: false, last_id: 0 }
    }

    /// Queues a request, and returns its ID.
    pub fn request(&mut self, request: &Request<'_>) -> u32 {
        self.is_closing |= matches!(request, Request::CloseSession);
        self.last_id += 1;
        frame(&mut self.output, |output| {
            int(output, self.last_id);
            request.encode(output);
        });
        self.last_id as u32
    }

    /// Queues a ping if the session is open. Its response is not delivered.
    pub fn maybe_ping(&mut self) {
        if self.is_ready && !self.is_closing {
            frame(&mut self.output, |output| {
                int(output, PING_ID);
                int(output, PING);
            });
        }
    }

    /// Passes the ID of each complete response to `deliver`, with the bytes that start at its error
    /// code. Returns the number of bytes used.
    pub fn receive(
        &mut self,
        input: &[u8],
        deliver: &mut dyn FnMut(u32, Vec<u8>),
    ) -> Result<usize> {
        let mut rest = input;
        while let Some(length) = int_at(rest, 0)
            && let Some((frame, after)) = rest[4..].split_at_checked(length as usize)
        {
            rest = after;
            if self.is_ready {
                let (id, body) = int_at(frame, 0).zip(frame.get(12..)).context("short response")?;
                if id != PING_ID {
                    deliver(id as u32, body.to_vec());
                }
            } else {
                let timeout_ms = int_at(frame, 4).context("short handshake")?;
                ensure!(timeout_ms > 0, "ZooKeeper rejected the session");
                self.is_ready = true;
            }
        }
        Ok(input.len() - rest.len())
    }
}

impl Request<'_> {
    fn encode(&self, output: &mut Vec<u8>) {
        match self {
            Request::Create { path, data } => {
                int(output, CREATE);
                buffer(output, path);
                buffer(output, data);
                int(output, 1); // Number of ACL entries
                int(output, ALL_PERMISSIONS);
                buffer(output, b"world");
                buffer(output, b"anyone");
                int(output, PERSISTENT);
            }
            Request::SetData { path, data } => {
                int(output, SET_DATA);
                buffer(output, path);
                buffer(output, data);
                int(output, ANY_VERSION);
            }
            Request::GetData { path } => {
                int(output, GET_DATA);
                buffer(output, path);
                output.push(0); // No watch
            }
            Request::CloseSession => int(output, CLOSE_SESSION),
        }
    }
}

pub fn error_code(response: &[u8]) -> Option<i32> {
    int_at(response, 0)
}

/// The length of the value in the response to a successful [`Request::GetData`].
pub fn data_length(response: &[u8]) -> Option<usize> {
    int_at(response, 4)?.try_into().ok()
}

fn frame(output: &mut Vec<u8>, encode: impl FnOnce(&mut Vec<u8>)) {
    int(output, 0);
    let start = output.len();
    encode(output);
    let length = (output.len() - start) as i32;
    output[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

fn int(output: &mut Vec<u8>, value: i32) {
    output.extend(value.to_be_bytes());
}

fn buffer(output: &mut Vec<u8>, bytes: &[u8]) {
    int(output, bytes.len() as i32);
    output.extend_from_slice(bytes);
}

fn int_at(bytes: &[u8], offset: usize) -> Option<i32> {
    Some(i32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// ZooKeeper 3.8.0 can overlook a commit until the next request arrives (ZOOKEEPER-4537), which
/// would stall a single client. A ping after this time without a response supplies that request.
pub const PING_AFTER: Duration = Duration::from_millis(20);
pub const OK: i32 = 0;
pub const NODE_EXISTS: i32 = -110;
const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;
const PING: i32 = 11;
const PING_ID: i32 = -2;
const CLOSE_SESSION: i32 = -11;
const ALL_PERMISSIONS: i32 = 31;
const PERSISTENT: i32 = 0;
const ANY_VERSION: i32 = -1;
/// The longest timeout that a server grants by default.
const SESSION_TIMEOUT_MS: i32 = 40_000;
