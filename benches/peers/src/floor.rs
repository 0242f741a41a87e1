//! The floor: three processes that make only the unavoidable system calls of a replicated write.
//!
//! A follower reads a request from TCP and forwards it over UDP. The leader sends it to both
//! followers. Each process writes it to a preallocated file and calls `fdatasync`, and the
//! followers acknowledge it. The leader then sends a commit notice to the follower with the
//! clients, which writes the response and one event per watch. An idle leader sends heartbeats,
//! which the followers acknowledge.
//!
//! Each process has one thread, which blocks in `epoll_wait` and handles all that has arrived as
//! one batch. There is no store, encryption, HTTP/2, election or retransmission.
//!
//! Requests, responses and datagrams consist of these frames, with little-endian integers:
//!
//! | offset | size | meaning |
//! |---|---|---|
//! | 0 | 1 | [`Kind`] |
//! | 1 | 4 | request ID, or log index |
//! | 5 | 4 | length of the body |
//! | 9 | | body |

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::ports::Ports;
use crate::protobuf::Message;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A client's write, also when it is forwarded.
    Write,
    Watch,
    Response,
    /// A log entry, or a heartbeat if the body is empty.
    Append,
    /// The last index that a follower has synced.
    Acknowledge,
    Commit,
}

pub fn encode(output: &mut Vec<u8>, kind: Kind, number: u32, body: &[u8]) {
    output.push(kind as u8);
    output.extend_from_slice(&number.to_le_bytes());
    output.extend_from_slice(&(body.len() as u32).to_le_bytes());
    output.extend_from_slice(body);
}

/// Passes each complete frame to `each`, and returns the number of bytes used.
pub fn decode(input: &[u8], mut each: impl FnMut(Kind, u32, &[u8])) -> usize {
    use Kind::{Acknowledge, Append, Commit, Response, Watch, Write};
    let mut rest = input;
    while let Some((&[kind, a, b, c, d, length @ ..], after)) = rest.split_first_chunk::<9>()
        && let Some((body, after)) = after.split_at_checked(u32::from_le_bytes(length) as usize)
    {
        let kind = [Write, Watch, Response, Append, Acknowledge, Commit][usize::from(kind)];
        each(kind, u32::from_le_bytes([a, b, c, d]), body);
        rest = after;
    }
    input.len() - rest.len()
}

/// Runs process `number` until it is killed. Process 0 is the leader, and clients use process 1.
pub fn run(number: usize, ports: Ports) -> Result<()> {
    let log = Log::create(number)?;
    let network = Network::bind(number, ports)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, ports.etcd(number)))?;
    if number == LEADER {
        return lead(network, log);
    }
    network.register(&listener)?;
    let (clients, pending) = (BTreeMap::new(), VecDeque::new());
    Follower { network, log, listener, clients, pending, applied: 0 }.run()
}

fn lead(mut network: Network, mut log: Log) -> Result<()> {
    let (mut last, mut acknowledged, mut committed) = (0, 0, 0);
    let mut heartbeat_at = Instant::now();
    loop {
        let mut entries = Vec::new();
        if !network.wait(Some(heartbeat_at))?.is_empty() {
            network.receive(|kind, index, body| match kind {
                Kind::Write => {
                    last += 1;
                    encode(&mut entries, Kind::Append, last, body);
                }
                _ => acknowledged = acknowledged.max(index),
            })?;
        }
        // The leader has synced all that it sent, so one acknowledgment makes a quorum.
        let mut notice = Vec::new();
        if acknowledged > committed {
            committed = acknowledged;
            encode(&mut notice, Kind::Commit, committed, &[]);
        }
        let has_entries = !entries.is_empty();
        if !has_entries && Instant::now() >= heartbeat_at {
            encode(&mut entries, Kind::Append, last, &[]);
        }
        network.send(1, &[&notice[..], &entries].concat())?;
        network.send(2, &entries)?;
        if !entries.is_empty() {
            heartbeat_at = Instant::now() + HEARTBEAT;
        }
        if has_entries {
            log.append(&entries)?;
        }
    }
}

struct Follower {
    network: Network,
    log: Log,
    listener: TcpListener,
    clients: BTreeMap<RawFd, Connection>,
    /// The connection, ID and size of each write that is not committed yet, in log order.
    pending: VecDeque<(RawFd, u32, usize)>,
    applied: u32,
}

struct Connection {
    socket: TcpStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// The request ID of the connection's watch.
    watch: Option<u32>,
}

impl Follower {
    fn run(mut self) -> Result<()> {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            for fd in self.network.wait(None)? {
                if fd == self.network.socket.as_raw_fd() {
                    self.on_datagrams()?;
                } else if fd == self.listener.as_raw_fd() {
                    let (socket, _) = self.listener.accept()?;
                    socket.set_nodelay(true)?;
                    self.network.register(&socket)?;
                    let (fd, input, output) = (socket.as_raw_fd(), Vec::new(), Vec::new());
                    self.clients.insert(fd, Connection { socket, input, output, watch: None });
                } else {
                    self.on_request(fd, &mut buffer)?;
                }
            }
        }
    }

    fn on_request(&mut self, fd: RawFd, buffer: &mut [u8]) -> Result<()> {
        let Some(client) = self.clients.get_mut(&fd) else { return Ok(()) };
        let Ok(length @ 1..) = client.socket.read(buffer) else {
            self.clients.remove(&fd);
            return Ok(());
        };
        client.input.extend_from_slice(&buffer[..length]);
        let mut forwarded = Vec::new();
        let used = decode(&client.input, |kind, id, body| {
            if kind == Kind::Watch {
                client.watch = Some(id);
                respond(&mut client.output, id, &Message::default());
            } else {
                self.pending.push_back((fd, id, body.len()));
                encode(&mut forwarded, Kind::Write, id, body);
            }
        });
        client.input.drain(..used);
        client.flush();
        self.network.send(LEADER, &forwarded)
    }

    fn on_datagrams(&mut self) -> Result<()> {
        let (mut entries, mut appended, mut committed) = (Vec::new(), None, self.applied);
        self.network.receive(|kind, index, body| match kind {
            Kind::Commit => committed = index,
            _ => {
                entries.extend_from_slice(body);
                appended = Some(index);
            }
        })?;
        self.apply(committed);
        if !entries.is_empty() {
            self.log.append(&entries)?;
        }
        if let Some(index) = appended {
            let mut acknowledgment = Vec::new();
            encode(&mut acknowledgment, Kind::Acknowledge, index, &[]);
            self.network.send(LEADER, &acknowledgment)?;
        }
        Ok(())
    }

    /// Sends the responses and watch events of the writes up to `committed`, in etcd's encoding.
    fn apply(&mut self, committed: u32) {
        while self.applied < committed
            && let Some((fd, id, bytes)) = self.pending.pop_front()
        {
            self.applied += 1;
            let header = Message::default().number(3, self.applied.into());
            let response = Message::default().message(1, header).number(2, 1);
            // An event has the new and the previous value.
            let event = Message::default().bytes(11, &vec![0; 2 * bytes]);
            for (other, client) in &mut self.clients {
                if *other == fd {
                    respond(&mut client.output, id, &response);
                }
                if let Some(watch) = client.watch {
                    respond(&mut client.output, watch, &event);
                }
            }
        }
        self.clients.values_mut().for_each(Connection::flush);
    }
}

impl Connection {
    fn flush(&mut self) {
        // Ignore the error: the next read removes a closed connection.
        let _ = self.socket.write_all(&self.output);
        self.output.clear();
    }
}

/// Appends a response that has room for the prefix of a gRPC message.
fn respond(output: &mut Vec<u8>, id: u32, message: &Message) {
    encode(output, Kind::Response, id, &[&[0; 5], &message.0[..]].concat());
}

/// A zero-filled file that is overwritten in a circle, with direct I/O if the file system has it.
struct Log {
    file: File,
    offset: usize,
    buffer: Vec<u8>,
}

impl Log {
    fn create(number: usize) -> Result<Log> {
        let path = format!("floor{number}.wal");
        let open = |flags| File::options().write(true).create(true).custom_flags(flags).open(&path);
        let file = open(libc::O_DIRECT).or_else(|_| open(0))?;
        let mut log = Log { file, offset: 0, buffer: vec![0; LOG_BYTES + BLOCK_BYTES] };
        log.append(&vec![0; LOG_BYTES])?;
        Ok(log)
    }

    fn append(&mut self, entries: &[u8]) -> Result<()> {
        let length = entries.len().next_multiple_of(BLOCK_BYTES);
        let start = self.buffer.as_ptr().align_offset(BLOCK_BYTES);
        let blocks = &mut self.buffer[start..start + length];
        blocks[..entries.len()].copy_from_slice(entries);
        if self.offset + length > LOG_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(blocks, self.offset as u64)?;
        self.offset += length;
        Ok(self.file.sync_data()?)
    }
}

/// A process's UDP socket and its epoll instance. Readiness is level-triggered, so that no read has
/// to find a socket empty.
struct Network {
    epoll: OwnedFd,
    socket: UdpSocket,
    ports: Ports,
    buffers: Vec<u8>,
}

impl Network {
    fn bind(number: usize, ports: Ports) -> Result<Network> {
        // SAFETY: the call takes no pointers.
        let epoll = check(unsafe { libc::epoll_create1(0) })?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        let epoll = unsafe { OwnedFd::from_raw_fd(epoll as RawFd) };
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, ports.peer(number)))?;
        let network =
            Network { epoll, socket, ports, buffers: vec![0; BATCH * DATAGRAM_BYTES_MAX] };
        network.register(&network.socket)?;
        Ok(network)
    }

    fn register(&self, socket: &impl AsRawFd) -> Result<()> {
        let (epoll, fd) = (self.epoll.as_raw_fd(), socket.as_raw_fd());
        let mut event = libc::epoll_event { events: libc::EPOLLIN as u32, u64: fd as u64 };
        // SAFETY: `event` is valid for the call.
        check(unsafe { libc::epoll_ctl(epoll, libc::EPOLL_CTL_ADD, fd, &mut event) }).map(drop)
    }

    /// Blocks until sockets are readable or the deadline has passed, and returns those sockets.
    fn wait(&self, deadline: Option<Instant>) -> Result<Vec<RawFd>> {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout_ms = left.map_or(-1, |left| left.as_micros().div_ceil(1000) as i32);
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; BATCH];
        let epoll = self.epoll.as_raw_fd();
        // SAFETY: `events` has room for `BATCH` events.
        let ready =
            unsafe { libc::epoll_wait(epoll, events.as_mut_ptr(), BATCH as i32, timeout_ms) };
        Ok(events[..check(ready)?].iter().map(|event| event.u64 as RawFd).collect())
    }

    /// Reads the waiting datagrams with one system call, and passes their frames to `each`.
    fn receive(&mut self, mut each: impl FnMut(Kind, u32, &[u8])) -> Result<()> {
        // SAFETY: these C structures consist of integers and pointers, for which zero is valid.
        let (mut slices, mut headers): ([libc::iovec; BATCH], [libc::mmsghdr; BATCH]) =
            unsafe { std::mem::zeroed() };
        let buffers = self.buffers.chunks_mut(DATAGRAM_BYTES_MAX);
        for ((slice, header), buffer) in slices.iter_mut().zip(&mut headers).zip(buffers) {
            *slice = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            (header.msg_hdr.msg_iov, header.msg_hdr.msg_iovlen) = (slice, 1);
        }
        let (fd, flags) = (self.socket.as_raw_fd(), libc::MSG_DONTWAIT as _);
        // SAFETY: each of the `BATCH` headers points to one buffer, and all outlive the call.
        let count = check(unsafe {
            libc::recvmmsg(fd, headers.as_mut_ptr(), BATCH as u32, flags, std::ptr::null_mut())
        })?;
        for (header, buffer) in headers[..count].iter().zip(self.buffers.chunks(DATAGRAM_BYTES_MAX))
        {
            decode(&buffer[..header.msg_len as usize], &mut each);
        }
        Ok(())
    }

    /// Sends the frames to a process as one datagram, unless there are none.
    fn send(&self, number: usize, frames: &[u8]) -> Result<()> {
        if !frames.is_empty() {
            self.socket.send_to(frames, (Ipv4Addr::LOCALHOST, self.ports.peer(number)))?;
        }
        Ok(())
    }
}

fn check(result: libc::c_int) -> Result<usize> {
    ensure!(result >= 0, io::Error::last_os_error());
    Ok(result as usize)
}

pub const LEADER: usize = 0;
/// Quicraft's default heartbeat interval.
const HEARTBEAT: Duration = Duration::from_millis(50);
/// The most datagrams or readiness events that one system call returns.
const BATCH: usize = 16;
const DATAGRAM_BYTES_MAX: usize = 64 << 10;
const BLOCK_BYTES: usize = 4096;
const LOG_BYTES: usize = 16 << 20;
