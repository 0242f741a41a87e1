//! The `bench` subcommand: the workloads of `quicraft bench`, for etcd ports, ZooKeeper and NATS.
//!
//! Like that program, it uses one thread, picks 16-byte keys uniformly, generates a new random
//! value for each put, and reports in JSON.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::args::{BenchOptions, BenchProtocol, Operation};
use crate::client::{self, Client, Endpoint, Protocol, RequestId, Response};
use crate::load::{Tally, closed_loop};
use crate::zookeeper::{self, Request};
use crate::{etcd, nats, protobuf};

pub fn run(options: &BenchOptions) -> Result<()> {
    ensure!(options.conns <= options.clients, "--conns must not exceed --clients");
    if options.protocol != BenchProtocol::Etcd {
        ensure!(options.operation != Operation::Scan, "scans need --protocol etcd");
        ensure!(options.certs.is_none(), "--certs needs --protocol etcd");
    }
    let endpoint = Endpoint {
        port: options.port,
        tls: options.certs.as_deref().map(client::tls_config).transpose()?,
        protocol: match options.protocol {
            BenchProtocol::Etcd => Protocol::Http2,
            BenchProtocol::ZooKeeper => Protocol::ZooKeeper,
            BenchProtocol::Nats => Protocol::Nats,
        },
    };
    let mut client = Client::connect(&endpoint, options.conns.get())?;
    match (options.duration_ms, options.protocol) {
        (Some(ms), _) => measure(&mut client, options, Duration::from_millis(ms))?,
        (None, BenchProtocol::Etcd) => preload_etcd(&mut client, options)?,
        (None, BenchProtocol::ZooKeeper) => preload_zookeeper(&mut client, options)?,
        (None, BenchProtocol::Nats) => preload_nats(&mut client, options)?,
    }
    if options.protocol == BenchProtocol::ZooKeeper {
        // Otherwise, the sessions would expire during a later measurement.
        for connection in (0..options.conns.get()).rev() {
            let id = client.send_zookeeper(connection, &Request::CloseSession);
            client.wait_for(id)?;
            client.close_last();
        }
    }
    Ok(())
}

fn measure(client: &mut Client, options: &BenchOptions, duration: Duration) -> Result<()> {
    let mut values = Values::new(options.value_size);
    let pick = |sequence| random(sequence) % options.keys;
    let started = Instant::now();
    let send = |client: &mut Client, sequence, slot| {
        (started.elapsed() < duration)
            .then(|| send(client, slot % options.conns, options, pick(sequence), &mut values))
    };
    let check = |sequence, response: &Response| is_complete(options, pick(sequence), response);
    let Tally { mut latencies, errors } = closed_loop(client, options.clients.get(), send, check)?;
    let seconds = started.elapsed().as_secs_f64();
    ensure!(!latencies.is_empty(), "none of {errors} requests succeeded");
    if options.protocol == BenchProtocol::Nats {
        // NATS rejects requests immediately while it has no leader, which would distort the rate.
        ensure!(errors == 0, "{errors} requests failed, or returned a value of the wrong size");
    }

    latencies.sort_unstable();
    let ms = |percent: usize| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3;
    let report = json!({
        "operations": latencies.len(),
        "seconds": seconds,
        "errors": {"failed or incomplete response": errors},
        "latency_ms": {"p50": ms(50), "p99": ms(99)},
    });
    println!("{report}");
    Ok(())
}

fn send(
    client: &mut Client,
    connection: usize,
    options: &BenchOptions,
    number: u64,
    values: &mut Values,
) -> RequestId {
    let path = &key(number);
    match (options.operation, options.protocol) {
        (Operation::Put, BenchProtocol::Etcd) => {
            client.send(connection, &etcd::put(path, values.generate()))
        }
        (Operation::Put, BenchProtocol::ZooKeeper) => {
            client.send_zookeeper(connection, &Request::SetData { path, data: values.generate() })
        }
        (Operation::Put, BenchProtocol::Nats) => {
            let request = nats::Request::Put { key: path, value: values.generate() };
            client.send_nats(connection, &request)
        }
        (Operation::Get, BenchProtocol::Etcd) => client.send(connection, &etcd::get(path)),
        (Operation::Get, BenchProtocol::ZooKeeper) => {
            client.send_zookeeper(connection, &Request::GetData { path })
        }
        (Operation::Get, BenchProtocol::Nats) => {
            client.send_nats(connection, &nats::Request::Get { key: path })
        }
        // With a limit instead of an end, etcd would count all remaining keys.
        (Operation::Scan, _) => {
            client.send(connection, &etcd::range(path, &key(number + SCAN_KEYS)))
        }
    }
}

/// Whether the request for the key `number` succeeded, and returned all its values.
fn is_complete(options: &BenchOptions, number: u64, response: &Response) -> bool {
    let values = match options.operation {
        Operation::Put => 0,
        Operation::Get => 1,
        Operation::Scan => SCAN_KEYS.min(options.keys.get() - number),
    };
    let body = &response.body;
    match options.protocol {
        BenchProtocol::Etcd => response.message().is_some_and(|message| {
            protobuf::count(message, 2) == values
                && message.len() >= values as usize * options.value_size
        }),
        BenchProtocol::ZooKeeper => {
            zookeeper::error_code(body) == Some(zookeeper::OK)
                && (values == 0 || zookeeper::data_length(body) == Some(options.value_size))
        }
        BenchProtocol::Nats if values == 0 => nats::is_acknowledgment(body),
        BenchProtocol::Nats => nats::value(body).is_some_and(|it| it.len() == options.value_size),
    }
}

fn preload_etcd(client: &mut Client, options: &BenchOptions) -> Result<()> {
    let mut values = Values::new(options.value_size);
    let keys = shuffled_keys(options);
    let mut batches = keys.chunks((TXN_BYTES / options.value_size.max(1)).clamp(1, TXN_KEYS));
    let send = |client: &mut Client, _, slot| {
        let puts = batches.next()?.iter().map(|key| etcd::put(key, values.generate()));
        Some(client.send(slot % options.conns, &etcd::put_all(puts)))
    };
    let tally = closed_loop(client, TXNS_IN_FLIGHT, send, |_, it| it.message().is_some())?;
    ensure!(tally.errors == 0, "{} transactions of the preload failed", tally.errors);
    Ok(())
}

/// Creates the missing keys, and overwrites the existing ones, whose size may differ.
fn preload_zookeeper(client: &mut Client, options: &BenchOptions) -> Result<()> {
    let mut values = Values::new(options.value_size);
    let keys = shuffled_keys(options);
    let mut existing = Vec::new();
    let create = |client: &mut Client, sequence, slot| {
        let path = keys.get(sequence as usize)?;
        let request = Request::Create { path, data: values.generate() };
        Some(client.send_zookeeper(slot % options.conns, &request))
    };
    let created = closed_loop(client, options.clients.get(), create, |sequence, response| {
        let code = zookeeper::error_code(&response.body);
        if code == Some(zookeeper::NODE_EXISTS) {
            existing.push(&keys[sequence as usize]);
        }
        matches!(code, Some(zookeeper::OK | zookeeper::NODE_EXISTS))
    })?;
    let overwrite = |client: &mut Client, sequence, slot| {
        let path = existing.get(sequence as usize)?;
        let request = Request::SetData { path, data: values.generate() };
        Some(client.send_zookeeper(slot % options.conns, &request))
    };
    let overwritten = closed_loop(client, options.clients.get(), overwrite, |_, response| {
        zookeeper::error_code(&response.body) == Some(zookeeper::OK)
    })?;
    let errors = created.errors + overwritten.errors;
    ensure!(errors == 0, "{errors} writes of the preload failed");
    Ok(())
}

fn preload_nats(client: &mut Client, options: &BenchOptions) -> Result<()> {
    let mut values = Values::new(options.value_size);
    let keys = shuffled_keys(options);
    let put = |client: &mut Client, sequence, slot| {
        let key = keys.get(sequence as usize)?;
        let request = nats::Request::Put { key, value: values.generate() };
        Some(client.send_nats(slot % options.conns, &request))
    };
    let check = |_, response: &Response| nats::is_acknowledgment(&response.body);
    let tally = closed_loop(client, options.clients.get(), put, check)?;
    ensure!(tally.errors == 0, "{} puts of the preload failed", tally.errors);
    Ok(())
}

fn key(number: u64) -> Vec<u8> {
    format!("/bench{number:010}").into_bytes()
}

fn shuffled_keys(options: &BenchOptions) -> Vec<Vec<u8>> {
    let mut numbers = Vec::from_iter(0..options.keys.get());
    numbers.sort_by_cached_key(|&number| random(number));
    numbers.into_iter().map(key).collect()
}

/// Generates incompressible values of one size.
struct Values {
    words: Vec<[u8; 8]>,
    size: usize,
    position: u64,
}

impl Values {
    fn new(size: usize) -> Values {
        Values { words: vec![[0; 8]; size.div_ceil(8)], size, position: 0 }
    }

    fn generate(&mut self) -> &[u8] {
        for word in &mut self.words {
            self.position += 1;
            *word = random(self.position).to_le_bytes();
        }
        &self.words.as_flattened()[..self.size]
    }
}

/// The number at `position` in the SplitMix64 sequence.
fn random(position: u64) -> u64 {
    let mut mixed = position.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

/// The default of `quicraft bench --rows`.
const SCAN_KEYS: u64 = 100;
/// Below etcd's default limits for a transaction.
const TXN_KEYS: usize = 100;
const TXN_BYTES: usize = 512_000;
const TXNS_IN_FLIGHT: usize = 8;
