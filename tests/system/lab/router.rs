//! A thread that carries IP packets between TUN devices, and applies the network conditions.
//!
//! Unlike netem and nftables, this needs no optional kernel module.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};

use crate::plan::machine_set::{MACHINES, MachineId, MachineSet};
use crate::plan::script::Condition;

/// The host of the clients and the operator, which follows the machines.
pub(super) const CLIENT_HOST: MachineId = MachineId(MACHINES);
pub(super) const MTU: usize = 1500;
pub(super) const SMALL_MTU: usize = 1200;
/// Each packet of a device starts with a `virtio_net_hdr`, which the router passes on.
const OFFLOAD_HEADER_BYTES: usize = 10;
const IP_AND_UDP_HEADER_BYTES: usize = 28;
const ONE_WAY_DELAY: Duration = Duration::from_millis(15);
/// 24 Mbit/s.
const NARROW_BYTES_PER_SECOND: f64 = 3e6;
/// 8 Mbit/s in each direction.
const NARROW_CLIENT_BYTES_PER_SECOND: f64 = 1e6;
const NARROW_QUEUE: Duration = Duration::from_millis(50);
/// Further delayed packets are dropped.
const DELAYED_MAX: usize = 10_000;
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Router {
    rules: Arc<Mutex<Rules>>,
    thread: Option<JoinHandle<()>>,
}

impl Router {
    /// Takes the non-blocking device of each host, in the order of their IDs.
    pub(super) fn start(devices: Vec<File>) -> Router {
        let rules = Arc::<Mutex<Rules>>::default();
        let shared = rules.clone();
        Router { rules, thread: Some(std::thread::spawn(move || forward(&devices, &shared))) }
    }

    pub(super) fn set(&self, condition: Condition, machines: MachineSet) {
        self.rules.lock().unwrap().conditions[condition as usize] = machines;
    }

    pub(super) fn set_narrow_client_link(&self, is_narrow: bool) {
        self.rules.lock().unwrap().client_link = is_narrow.then(Default::default);
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.rules.lock().unwrap().is_stopped = true;
        self.thread.take().unwrap().join().unwrap();
    }
}

fn forward(devices: &[File], rules: &Mutex<Rules>) {
    // A device drops the packet if its queue is full.
    let deliver = |to: MachineId, bytes: &[u8]| drop((&devices[to.0]).write(bytes));
    let mut polled: Vec<_> = devices.iter().map(|it| PollFd::new(it, PollFlags::IN)).collect();
    // The keys are the time of delivery and the order of arrival.
    let mut delayed = BTreeMap::<(Instant, u64), (MachineId, Vec<u8>)>::new();
    let mut arrivals = 0;
    let mut buffer = vec![0; OFFLOAD_HEADER_BYTES + usize::from(u16::MAX)];
    loop {
        let next = delayed.keys().next();
        let timeout = next.map_or(STOP_POLL_INTERVAL, |(due, _)| *due - Instant::now());
        let _ = poll(&mut polled, Some(&timeout.try_into().unwrap()));
        let mut rules = rules.lock().unwrap();
        if rules.is_stopped {
            return;
        }
        for (mut device, polled) in devices.iter().zip(&polled) {
            while !polled.revents().is_empty()
                && let Ok(length) = device.read(&mut buffer)
            {
                let bytes = &buffer[..length];
                let Some(packet) = Packet::parse(bytes) else { continue };
                match rules.verdict(&packet) {
                    Verdict::Pass => deliver(packet.to, bytes),
                    Verdict::Delay(due) if delayed.len() < DELAYED_MAX => {
                        arrivals += 1;
                        delayed.insert((due, arrivals), (packet.to, bytes.to_vec()));
                    }
                    Verdict::Delay(_) | Verdict::Drop => {}
                }
            }
        }
        while let Some(next) = delayed.first_entry().filter(|it| it.key().0 <= Instant::now()) {
            let (to, bytes) = next.remove();
            deliver(to, &bytes);
        }
    }
}

#[derive(Default)]
struct Rules {
    conditions: [MachineSet; Condition::ALL.len()],
    /// The source and destination of what undialable machines have sent.
    outbound: HashSet<[(usize, u16); 2]>,
    /// The queue of each machine's narrow link.
    queues: [Queue; MACHINES],
    /// The queues to and from the client host, while its link is narrow.
    client_link: Option<[Queue; 2]>,
    is_stopped: bool,
}

enum Verdict {
    Pass,
    Delay(Instant),
    Drop,
}

impl Rules {
    fn verdict(&mut self, packet: &Packet) -> Verdict {
        let (ends, conditions) = (MachineSet::from(packet.from) | packet.to, self.conditions);
        let applies = |condition: Condition| conditions[condition as usize].intersects(ends);
        if packet.is_udp()
            && (applies(Condition::NoUdp)
                || applies(Condition::NoQuic) && packet.is_quic_handshake()
                || applies(Condition::SmallMtu) && packet.datagram_length() > SMALL_MTU)
        {
            Verdict::Drop
        } else if ends.contains(CLIENT_HOST) {
            let Some([inbound, outbound]) = &mut self.client_link else { return Verdict::Pass };
            let queue = if packet.to == CLIENT_HOST { inbound } else { outbound };
            queue.push(packet, NARROW_CLIENT_BYTES_PER_SECOND, Duration::ZERO)
        } else if applies(Condition::Isolated)
            || applies(Condition::Undialable) && !self.track_connection(packet)
        {
            Verdict::Drop
        } else {
            let delay = if applies(Condition::Delay) { ONE_WAY_DELAY } else { Duration::ZERO };
            self.transmit(packet, delay)
        }
    }

    /// Passes a packet through its sender's link, which adds `delay`.
    fn transmit(&mut self, packet: &Packet, delay: Duration) -> Verdict {
        if self.conditions[Condition::NarrowLink as usize].contains(packet.from) {
            self.queues[packet.from.0].push(packet, NARROW_BYTES_PER_SECOND, delay)
        } else if delay.is_zero() {
            Verdict::Pass
        } else {
            Verdict::Delay(Instant::now() + delay)
        }
    }

    /// Returns whether the stateful firewall of an undialable machine passes the packet.
    fn track_connection(&mut self, packet: &Packet) -> bool {
        let source = (packet.from.0, packet.port(0));
        let destination = (packet.to.0, packet.port(1));
        if self.conditions[Condition::Undialable as usize].contains(packet.from) {
            self.outbound.insert([source, destination]);
            return true;
        }
        self.outbound.contains(&[destination, source])
    }
}

/// The queue of a narrow link.
#[derive(Default)]
struct Queue {
    empty_at: Option<Instant>,
}

impl Queue {
    fn push(&mut self, packet: &Packet, bytes_per_second: f64, delay: Duration) -> Verdict {
        let now = Instant::now();
        let empty_at = self.empty_at.get_or_insert(now);
        if *empty_at > now + NARROW_QUEUE {
            return Verdict::Drop;
        }
        let seconds = packet.bytes.len() as f64 / bytes_per_second;
        *empty_at = now.max(*empty_at) + Duration::from_secs_f64(seconds);
        Verdict::Delay(*empty_at + delay)
    }
}

/// An IPv4 packet without options (RFC 791 3.1).
struct Packet<'a> {
    from: MachineId,
    to: MachineId,
    bytes: &'a [u8],
    /// The payload of each segment if the packet has several, and otherwise 0.
    segment_bytes: usize,
}

impl Packet<'_> {
    fn parse(bytes: &[u8]) -> Option<Packet<'_>> {
        let (header, bytes) = bytes.split_at_checked(OFFLOAD_HEADER_BYTES)?;
        let segment_bytes = u16::from_ne_bytes([header[4], header[5]]).into();
        if bytes.len() < IP_AND_UDP_HEADER_BYTES || bytes[0] != 0x45 {
            return None;
        }
        let host = |last_octet: u8| MachineId(last_octet.wrapping_sub(1).into());
        let (from, to) = (host(bytes[15]), host(bytes[19]));
        let is_known = from.0 <= CLIENT_HOST.0 && to.0 <= CLIENT_HOST.0;
        is_known.then_some(Packet { from, to, bytes, segment_bytes })
    }

    fn is_udp(&self) -> bool {
        i32::from(self.bytes[9]) == libc::IPPROTO_UDP
    }

    fn datagram_length(&self) -> usize {
        match self.segment_bytes {
            0 => self.bytes.len(),
            payload => IP_AND_UDP_HEADER_BYTES + payload,
        }
    }

    /// The source port has index 0, and the destination port index 1.
    fn port(&self, index: usize) -> u16 {
        u16::from_be_bytes([self.bytes[20 + 2 * index], self.bytes[21 + 2 * index]])
    }

    /// Whether the datagram has a long header of QUIC version 1 (RFC 9000 17.2).
    fn is_quic_handshake(&self) -> bool {
        matches!(self.bytes[IP_AND_UDP_HEADER_BYTES..], [0x80..=0xff, 0, 0, 0, 1, ..])
    }
}
