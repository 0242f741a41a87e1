//! Load through a real kube-apiserver: pods, node leases and events are created, updated, listed
//! and deleted. Only the CPU time of the store is counted.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::args::Args;
use crate::client::{Client, Endpoint, Protocol, Response};
use crate::cluster::{self, Cluster, Process};
use crate::http2::Delivery;
use crate::load::{Tally, closed_loop, measure};
use crate::report::Figures;

pub fn run(cluster: &mut Cluster<'_>, args: &Args, figures: &mut Figures) -> Result<()> {
    // Service account tokens cannot be signed with the key type of Quicraft's certificates.
    cluster::run(Path::new("openssl"), &cluster.dir, &["genrsa", "-out", "tokens.key", "2048"])?;
    let port = cluster.ports.apiserver();
    let mut command = Command::new(&args.apiserver);
    command.args([format!("--etcd-servers={}", cluster.urls()), format!("--secure-port={port}")]);
    command.args(FLAGS.split_whitespace());
    command.args(ETCD_TLS_FLAGS.split_whitespace().filter(|_| cluster.has_tls));
    let mut server = Process::spawn(&mut command, &cluster.dir, "apiserver.log")?;
    let endpoint =
        Endpoint { port, tls: Some(Arc::clone(&cluster.certificates)), protocol: Protocol::Http2 };
    let mut client = server.wait_until(|| {
        let mut client = Client::connect(&endpoint, 2)?;
        for path in ["/readyz", "/api/v1/namespaces/default", "/api/v1/namespaces/kube-node-lease"]
        {
            let id = client.send_http(0, ["GET", path, JSON], Vec::new(), Delivery::Body);
            let response = client.wait_for(id)?;
            ensure!(response.body == b"ok" || is_object(&response), "{path} is not ready");
        }
        Ok(client)
    })?;
    for path in [PODS, LEASES] {
        let path = format!("{path}?watch=1&resourceVersion=0");
        client.send_http(1, ["GET", &path, JSON], Vec::new(), Delivery::Discard);
    }
    cluster.wait_for_idle(Duration::ZERO)?;
    let run =
        measure(cluster, || load(&mut client, args.apiserver_pods).context("kube-apiserver"))?;
    figures.start("kube-apiserver", &run);
    figures.show_rate("request", &run);
    figures.show_costs("request", &run)
}

/// The method, path and body of a request.
type Call = (&'static str, String, String);

fn load(client: &mut Client, pods: u64) -> Result<Tally> {
    let nodes = (pods * 2 / 5).max(1);
    let padding = "x".repeat(3200);
    let phases: [(u64, &dyn Fn(u64) -> Call); 7] = [
        (pods, &|n| {
            let metadata =
                format!(r#"{{"name":"pod{n}","annotations":{{"padding":"{padding}"}}}}"#);
            let spec = r#"{"containers":[{"name":"app","image":"app"}]}"#;
            ("POST", PODS.into(), format!(r#"{{"metadata":{metadata},"spec":{spec}}}"#))
        }),
        (nodes, &|n| ("POST", LEASES.into(), format!(r#"{{"metadata":{{"name":"node{n}"}}}}"#))),
        (5 * nodes, &|n| {
            let body = format!(r#"{{"spec":{{"leaseTransitions":{n}}}}}"#);
            ("PATCH", format!("{LEASES}/node{}", n % nodes), body)
        }),
        (nodes, &|n| {
            ("PATCH", format!("{PODS}/pod{n}/status"), r#"{"status":{"phase":"Running"}}"#.into())
        }),
        (nodes, &|n| {
            let object = format!(r#"{{"kind":"Pod","namespace":"default","name":"pod{n}"}}"#);
            let body = format!(r#"{{"metadata":{{"name":"event{n}"}},"involvedObject":{object}}}"#);
            ("POST", EVENTS.into(), body)
        }),
        (6, &|n| ("GET", [PODS, EVENTS][n as usize % 2].into(), String::new())),
        (nodes / 2, &|n| ("DELETE", format!("{PODS}/pod{n}?gracePeriodSeconds=0"), String::new())),
    ];
    let mut all = Tally::default();
    for (count, call) in phases {
        let send = |client: &mut Client, number, _| {
            let (method, path, body) = (number < count).then(|| call(number))?;
            let kind = if method == "PATCH" { "application/merge-patch+json" } else { JSON };
            Some(client.send_http(0, [method, &path, kind], body.into_bytes(), Delivery::Body))
        };
        let tally = closed_loop(client, 16, send, |_, response| is_object(response))?;
        all.latencies.extend(tally.latencies);
        all.errors += tally.errors;
    }
    Ok(all)
}

/// Whether the response is an API object other than a `Status`, which reports an error.
fn is_object(response: &Response) -> bool {
    response.body.starts_with(br#"{"kind":"#) && !response.body.starts_with(br#"{"kind":"Status""#)
}

const PODS: &str = "/api/v1/namespaces/default/pods";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const JSON: &str = "application/json";
const FLAGS: &str = "--bind-address=127.0.0.1 --advertise-address=127.0.0.1
    --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24
    --tls-cert-file=certs/n0.crt --tls-private-key-file=certs/n0.key --client-ca-file=certs/ca.crt
    --service-account-key-file=tokens.key --service-account-signing-key-file=tokens.key
    --service-account-issuer=https://127.0.0.1 --disable-admission-plugins=ServiceAccount";
const ETCD_TLS_FLAGS: &str =
    "--etcd-cafile=certs/ca.crt --etcd-certfile=certs/client.crt --etcd-keyfile=certs/client.key";
