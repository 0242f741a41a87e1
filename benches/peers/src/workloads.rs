//! The rows of the main table.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::args::Args;
use crate::client::{Client, Response};
use crate::cluster::{self, Cluster};
use crate::etcd::{self, Request};
use crate::load::{Keys, Tally, Updates, closed_loop, measure};
use crate::protobuf;
use crate::report::{Figures, thousands};

pub fn idle(cluster: &mut Cluster<'_>, duration: Duration, figures: &mut Figures) -> Result<()> {
    cluster.wait_for_idle(Duration::ZERO)?;
    let run = measure(cluster, || {
        sleep(duration);
        Ok(Tally::default())
    })?;
    let node_seconds = run.usage.elapsed.as_secs_f64() * cluster.order.len() as f64;
    figures.start("Idle", &run);
    figures.show("CPU per node, % of a core", run.usage.total_us() / node_seconds / 1e4);
    figures.record("context switches per node and second", run.usage.switches() / node_seconds);
    Ok(())
}

/// Updates node leases at a follower: `rate` per second with three watches, or one at a time with
/// one watch.
pub fn updates(
    cluster: &mut Cluster<'_>,
    rate: Option<u32>,
    duration: Duration,
    figures: &mut Figures,
) -> Result<()> {
    let keys = Keys { prefix: "/registry/leases/kube-node-lease/", count: 5000, value_bytes: 300 };
    let mut updates = Updates::prepare(&cluster.follower(), keys, rate.map_or(1, |_| 3))?;
    cluster.wait_for_idle(Duration::ZERO)?;
    updates.run(rate, duration / WARMUP_DIVISOR)?;
    let run = measure(cluster, || updates.run(rate, duration))?;
    let name = rate.map_or("One write at a time".to_owned(), |rate| format!("{rate} writes/s"));
    figures.start(&name, &run);
    figures.show_costs("write", &run)?;
    figures.show("disk writes per write, kB", run.per_request(run.usage.written_bytes) / 1e3);
    Ok(())
}

/// Sends puts or gets to the leader as fast as possible.
pub fn saturated(
    cluster: &mut Cluster<'_>,
    is_put: bool,
    duration: Duration,
    figures: &mut Figures,
) -> Result<()> {
    const CONNECTIONS: usize = 16;
    let keys = Keys { prefix: "/saturated/", count: 1000, value_bytes: 256 };
    keys.fill(&cluster.leader(), 0)?;
    let request = |number| match keys.key(number) {
        key if is_put => etcd::put(&key, keys.value(number)),
        key => etcd::get(&key),
    };
    let requests: Vec<Request> = (0..keys.count).map(request).collect();
    let mut client = Client::connect(&cluster.leader(), CONNECTIONS)?;
    let mut load = |duration| {
        let end = Instant::now() + duration;
        let send = |client: &mut Client, sequence, slot| {
            let request = &requests[keys.scatter(sequence) as usize];
            (Instant::now() < end).then(|| client.send(slot % CONNECTIONS, request))
        };
        let bytes_min = if is_put { 1 } else { keys.value_bytes };
        let check = |_, response: &Response| response.body.len() >= bytes_min;
        closed_loop(&mut client, 16 * CONNECTIONS, send, check)
    };
    cluster.wait_for_idle(Duration::ZERO)?;
    load(duration / WARMUP_DIVISOR)?;
    let run = measure(cluster, || load(duration))?;
    let unit = if is_put { "put" } else { "get" };
    figures.start(&format!("Saturated {unit}s"), &run);
    figures.show_rate(unit, &run);
    figures.show_costs(unit, &run)
}

/// Runs the load of [`saturated`] on the native port, with the binary's own client.
pub fn native(cluster: &mut Cluster<'_>, duration: Duration, figures: &mut Figures) -> Result<()> {
    // The puts create the keys for the gets.
    for unit in ["put", "get"] {
        let line = format!(
            "bench {unit} --endpoints=127.0.0.1:{} --clients=256 --conns=16 --keys=1000 \
             --value-size=256 --duration={}ms --warmup=0s --no-load --keep -o json",
            cluster.ports.native(cluster.order[0]),
            duration.as_millis()
        );
        let (program, dir) = (cluster.system.program.clone(), cluster.dir.clone());
        let mut report = serde_json::Value::Null;
        cluster.wait_for_idle(Duration::ZERO)?;
        let run = measure(cluster, || {
            report = cluster::run(&program, &dir, &Vec::from_iter(line.split(' ')))?.parse()?;
            let errors = report["errors"].as_object().context("no error counts in the report")?;
            let errors = errors.values().filter_map(serde_json::Value::as_u64).sum();
            Ok(Tally { errors, ..Tally::default() })
        })?;
        let number = |name: &str| report[name].as_f64().context(format!("no {name} in the report"));
        figures.start(&format!("Saturated native {unit}s"), &run);
        figures.show_higher(&format!("{unit}s/s"), number("operations_per_second")?);
        figures.show(&format!("CPU per {unit}, µs"), run.usage.total_us() / number("operations")?);
    }
    Ok(())
}

/// Reads single pages from all over a list, with their counts, at each store size in turn.
pub fn pages(cluster: &mut Cluster<'_>, args: &Args, figures: &mut Figures) -> Result<()> {
    const PAGE_KEYS: u64 = 500;
    let (mut sizes, mut written) = (args.page_keys.clone(), 0);
    sizes.sort_unstable();
    for count in sizes {
        let keys = Keys { prefix: "/registry/configmaps/", count, value_bytes: 64 };
        let revisions = keys.fill(&cluster.leader(), std::mem::replace(&mut written, count))?;
        let revision = revisions.into_iter().max().unwrap_or(0);
        let page = |from| etcd::page(keys.prefix, &keys.key(from), PAGE_KEYS, revision);
        cluster.wait_for_idle(SNAPSHOT_DELAY)?;
        let mut client = Client::connect(&cluster.follower(), 1)?;
        let started = Instant::now();
        client.call(0, &page(0))?;
        let first = started.elapsed();
        // Steps of the golden ratio spread any number of pages evenly over the list.
        let from = |sequence: u64| ((sequence as f64 * 0.618_034).fract() * count as f64) as u64;
        let end = Instant::now() + args.duration();
        let send = |client: &mut Client, sequence, _| {
            (sequence < 8 || Instant::now() < end).then(|| client.send(0, &page(from(sequence))))
        };
        let check = |sequence, response: &Response| {
            let (message, left) = (response.message().unwrap_or_default(), count - from(sequence));
            protobuf::number(message, &[4]) == left
                && protobuf::count(message, 2) == left.min(PAGE_KEYS)
        };
        let run = measure(cluster, || closed_loop(&mut client, 1, send, check))?;
        figures.start(&format!("Page of 500 in {} keys", thousands(count as f64)), &run);
        figures.show_costs("page", &run)?;
        figures.show("first page, ms", first.as_secs_f64() * 1e3);
    }
    Ok(())
}

/// Runs etcd's own performance check against all nodes.
pub fn check_perf(cluster: &mut Cluster<'_>, args: &Args, figures: &mut Figures) -> Result<()> {
    let etcdctl = args.etcd.as_ref().map_or("etcdctl".into(), |it| it.with_file_name("etcdctl"));
    let mut command = Command::new(&etcdctl);
    command.current_dir(&cluster.dir).args(["check", "perf", "--endpoints", &cluster.urls()]);
    command.args(["--load", &args.check_load, "--command-timeout=60s"]);
    if cluster.has_tls {
        command.args([
            "--cacert=certs/ca.crt",
            "--cert=certs/client.crt",
            "--key=certs/client.key",
        ]);
    }
    cluster.wait_for_idle(Duration::ZERO)?;
    let mut output = None;
    let run = measure(cluster, || {
        let result = command.output().with_context(|| format!("cannot run {}", etcdctl.display()));
        output = Some(result?);
        Ok(Tally::default())
    })?;
    let output = output.context("etcdctl did not run")?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let number = |before: &str| {
        let line = text.lines().find(|line| line.contains(before))?;
        line.split(' ').find_map(|word| word.trim_end_matches('s').parse::<f64>().ok())
    };
    let last = text.lines().last().unwrap_or_default();
    let rate = number("Throughput").with_context(|| format!("etcdctl failed: {last}"))?;
    let writes = etcd::revision(&Client::connect(&cluster.leader(), 1)?.call(0, &etcd::status())?);
    ensure!(writes > 1, "etcdctl wrote nothing: {last}");
    figures.start(&format!("`etcdctl check perf --load={}`", args.check_load), &run);
    figures.show_higher("writes/s", rate);
    figures.show("CPU per write, µs", run.usage.total_us() / writes as f64);
    figures.show("slowest request, ms", number("Slowest").unwrap_or(f64::NAN) * 1e3);
    figures.show_plain("passed (1) or failed (0)", f64::from(u8::from(output.status.success())));
    Ok(())
}

/// The warm-up of a workload takes 1/16 of its duration.
const WARMUP_DIVISOR: u32 = 16;
/// Longer than the pause in writes after which Quicraft takes a snapshot.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(4);
