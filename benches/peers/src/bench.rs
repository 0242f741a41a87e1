//! The `bench` subcommand: the workloads of `quicraft bench`, for etcd ports and ZooKeeper.
//!
//! Like that program, it uses one thread, picks 16-byte keys uniformly, generates a new random
//! value for each put, and reports in JSON.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::args::{BenchOptions, Operation};
use crate::client::{self, Client, Endpoint, Protocol, RequestId, Response};
use crate::load::{Tally, closed_loop};
use crate::zookeeper::{self, Request};
use crate::{etcd, protobuf};

pub fn run(options: &BenchOptions) -> Result<()> {
    ensure!(options.conns <= options.clients, "--conns must not exceed --clients");
    ensure!(!(options.zookeeper && options.operation == Operation::Scan), "ZooKeeper has no scans");
    let endpoint = Endpoint {
        port: options.port,
        tls: options.certs.as_deref().map(client::tls_config).transpose()?,
        protocol: if options.zookeeper { Protocol::ZooKeeper } else { Protocol::Http2 },
    };
    let mut client = Client::connect(&endpoint, options.conns.get())?;
    match options.duration_ms {
        Some(ms) => measure(&mut client, options, Duration::from_millis(ms))?,
        None if options.zookeeper => preload_zookeeper(&mut client, options)?,
        None => preload_etcd(&mut client, options)?,
    }
    if options.zookeeper {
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
    match options.operation {
        Operation::Put if options.zookeeper => {
            client.send_zookeeper(connection, &Request::SetData { path, data: values.generate() })
        }
        Operation::Get if options.zookeeper => {
            client.send_zookeeper(connection, &Request::GetData { path })
        }
        Operation::Put => client.send(connection, &etcd::put(path, values.generate())),
        Operation::Get => client.send(connection, &etcd::get(path)),
        // With a limit instead of an end, etcd would count all remaining keys.
        Operation::Scan => client.send(connection, &etcd::range(path, &key(number + SCAN_KEYS))),
    }
}

/// Whether the request for the key `number` succeeded, and returned all its values.
fn is_complete(options: &BenchOptions, number: u64, response: &Response) -> bool {
    let values = match options.operation {
        Operation::Put => 0,
        Operation::Get => 1,
        Operation::Scan => SCAN_KEYS.min(options.keys.get() - number),
    };
    if options.zookeeper {
        return zookeeper::error_code(&response.body) == Some(zookeeper::OK)
            && (values == 0 || zookeeper::data_length(&response.body) == Some(options.value_size));
    }
    response.message().is_some_and(|message| {
        protobuf::count(message, 2) == values
            && message.len() >= values as usize * options.value_size
    })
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
