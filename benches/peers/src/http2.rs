//! The client side of an HTTP/2 connection (RFC 9113), without I/O.
//!
//! The load generator shares the CPUs with the servers, so this client does as little as possible.
//! It never decodes response headers: a gRPC call has failed if its response has no message.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, bail, ensure};

/// How the response of a stream is delivered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The complete body, when the stream ends.
    Body,
    /// Each gRPC message of a stream that both sides keep open, and an empty body if it ends.
    Messages,
    /// Nothing until the stream ends.
    Discard,
}

pub struct Session {
    /// The frames that are waiting to be sent.
    pub output: Vec<u8>,
    /// Whether the server's settings have arrived.
    pub is_ready: bool,
    streams: BTreeMap<u32, Stream>,
    next_id: u32,
    /// The request bodies that are waiting for flow control, each with its stream.
    bodies: VecDeque<(u32, Vec<u8>)>,
    send_window: i64,
    initial_window: i64,
    /// The bytes received since the connection's last window update.
    consumed: usize,
    /// The HPACK dynamic table, oldest entry first. Entries are added only while they fit.
    table: Vec<(String, String)>,
}

struct Stream {
    delivery: Delivery,
    send_window: i64,
    consumed: usize,
    received: Vec<u8>,
}

impl Session {
    pub fn new() -> Session {
        let mut output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let setting = [&INITIAL_WINDOW_SIZE[..], &RECEIVE_WINDOW.to_be_bytes()].concat();
        frame(&mut output, SETTINGS, 0, 0, &setting);
        frame(&mut output, WINDOW_UPDATE, 0, 0, &RECEIVE_WINDOW.to_be_bytes());
        Session {
            output,
            is_ready: false,
            streams: BTreeMap::new(),
            next_id: 1,
            bodies: VecDeque::new(),
            send_window: DEFAULT_WINDOW,
            initial_window: DEFAULT_WINDOW,
            consumed: 0,
            table: Vec::new(),
        }
    }

    /// Queues a request, and returns its stream ID.
    pub fn request(&mut self, headers: &[(&str, &str)], body: Vec<u8>, delivery: Delivery) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        let mut block = Vec::with_capacity(headers.len());
        headers.iter().for_each(|&(name, value)| self.encode_header(&mut block, name, value));
        frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
        let send_window = self.initial_window;
        self.streams
            .insert(id, Stream { delivery, send_window, consumed: 0, received: Vec::new() });
        self.bodies.push_back((id, body));
        self.send_bodies();
        id
    }

    /// Encodes a header as an index if it has been sent before, as other gRPC clients do.
    fn encode_header(&mut self, block: &mut Vec<u8>, name: &str, value: &str) {
        if let Some(age) = self.table.iter().rev().position(|it| it.0 == name && it.1 == value) {
            return integer(block, 0x80, STATIC_ENTRIES + 1 + age);
        }
        let is_added = self.table.len() < TABLE_ENTRIES_MAX && name.len() + value.len() <= 96;
        if is_added {
            self.table.push((name.to_owned(), value.to_owned()));
        }
        block.push(if is_added { 0x40 } else { 0 });
        for text in [name, value] {
            integer(block, 0, text.len());
            block.extend_from_slice(text.as_bytes());
        }
    }

    fn send_bodies(&mut self) {
        while let Some((id, body)) = self.bodies.front_mut() {
            if let Some(stream) = self.streams.get_mut(id) {
                let window = self.send_window.min(stream.send_window).clamp(0, FRAME_BYTES_MAX);
                let length = body.len().min(window as usize);
                if length == 0 && !body.is_empty() {
                    return;
                }
                let is_end = length == body.len() && stream.delivery != Delivery::Messages;
                frame(&mut self.output, DATA, u8::from(is_end), *id, &body[..length]);
                self.send_window -= length as i64;
                stream.send_window -= length as i64;
                body.drain(..length);
                if !body.is_empty() {
                    continue;
                }
            }
            self.bodies.pop_front();
        }
    }

    /// Processes the complete frames in `input`, and passes each response with its stream ID to
    /// `deliver`. Returns the number of bytes used.
    pub fn receive(
        &mut self,
        input: &[u8],
        deliver: &mut dyn FnMut(u32, Vec<u8>),
    ) -> Result<usize> {
        let mut rest = input;
        while let Some((header, after)) = rest.split_first_chunk::<9>() {
            let length = big_endian(&header[..3]) as usize;
            let Some((payload, after)) = after.split_at_checked(length) else { break };
            rest = after;
            let (kind, flags, id) = (header[3], header[4], big_endian(&header[5..]));
            match kind {
                DATA => {
                    ensure!(flags & PADDED == 0, "padded HTTP/2 frames are not supported");
                    self.on_data(id, payload, deliver);
                }
                SETTINGS if flags & ACK == 0 => self.on_settings(payload),
                PING if flags & ACK == 0 => frame(&mut self.output, PING, ACK, 0, payload),
                GOAWAY => {
                    bail!("the server closed the HTTP/2 connection: {}", payload.escape_ascii())
                }
                WINDOW_UPDATE => {
                    let stream = self.streams.get_mut(&id).map(|stream| &mut stream.send_window);
                    let window = if id == 0 { Some(&mut self.send_window) } else { stream };
                    window.into_iter().for_each(|window| *window += i64::from(big_endian(payload)));
                }
                _ => {}
            }
            let is_end = matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0;
            if (is_end || kind == RST_STREAM)
                && let Some(stream) = self.streams.remove(&id)
            {
                deliver(id, if is_end { stream.received } else { Vec::new() });
            }
        }
        self.send_bodies();
        Ok(input.len() - rest.len())
    }

    fn on_settings(&mut self, payload: &[u8]) {
        for setting in payload.chunks(6).filter(|it| it.starts_with(&INITIAL_WINDOW_SIZE)) {
            let growth = i64::from(big_endian(&setting[2..])) - self.initial_window;
            self.initial_window += growth;
            self.streams.values_mut().for_each(|stream| stream.send_window += growth);
        }
        frame(&mut self.output, SETTINGS, ACK, 0, &[]);
        self.is_ready = true;
    }

    fn on_data(&mut self, id: u32, payload: &[u8], deliver: &mut dyn FnMut(u32, Vec<u8>)) {
        let mut consume = |id, consumed: &mut usize| {
            *consumed += payload.len();
            if *consumed >= RECEIVE_WINDOW as usize / 2 {
                let increment = std::mem::take(consumed) as u32;
                frame(&mut self.output, WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
            }
        };
        consume(0, &mut self.consumed);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        consume(id, &mut stream.consumed);
        if stream.delivery != Delivery::Discard {
            stream.received.extend_from_slice(payload);
        }
        while stream.delivery == Delivery::Messages
            && let Some(length) = stream.received.get(1..5).map(|it| 5 + big_endian(it) as usize)
            && length <= stream.received.len()
        {
            let rest = stream.received.split_off(length);
            deliver(id, std::mem::replace(&mut stream.received, rest));
        }
    }
}

fn frame(output: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    output.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    output.extend_from_slice(&[kind, flags]);
    output.extend_from_slice(&stream.to_be_bytes());
    output.extend_from_slice(payload);
}

/// Appends an HPACK integer with a 7-bit prefix (RFC 7541 5.1), for values below 255.
fn integer(block: &mut Vec<u8>, flag: u8, value: usize) {
    assert!(value < 255, "a header of {value} bytes is too long");
    block.push(flag | value.min(127) as u8);
    block.extend(value.checked_sub(127).map(|rest| rest as u8));
}

fn big_endian(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |value, &byte| value << 8 | u32::from(byte))
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
const DEFAULT_WINDOW: i64 = 65_535;
const RECEIVE_WINDOW: u32 = 1 << 30;
const FRAME_BYTES_MAX: i64 = 16_384;
const STATIC_ENTRIES: usize = 61;
/// With at most 96 bytes and an overhead of 32 each, these fill the default table of 4,096 bytes.
const TABLE_ENTRIES_MAX: usize = 32;
