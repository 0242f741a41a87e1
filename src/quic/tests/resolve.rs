//! Tests of dialing a host name that has several addresses.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

use super::*;

/// A mock resolver. `two.test` has one address of each family. `dead.test` has three addresses
/// where tests bind unresponsive sockets, followed by localhost. A lookup of `hangs.test` takes
/// longer than any test.
pub(crate) fn lookup(address: &str) -> Option<Vec<SocketAddr>> {
    let (name, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let of = |hosts: &[[u8; 4]]| hosts.iter().map(|&host| (host, port).into()).collect();
    match name {
        "two.test" => {
            Some(vec![(Ipv6Addr::LOCALHOST, port).into(), (Ipv4Addr::LOCALHOST, port).into()])
        }
        "dead.test" => Some(of(&[[127, 9, 0, 1], [127, 9, 0, 2], [127, 9, 0, 3], [127, 0, 0, 1]])),
        "gone.test" => Some(Vec::new()),
        "any.test" => Some(of(&[[0, 0, 0, 0]])),
        "hangs.test" => {
            std::thread::sleep(Duration::from_secs(20));
            Some(Vec::new())
        }
        _ => None,
    }
}

/// Binds unresponsive sockets at the first three addresses of `dead.test`.
fn silent(port: u16) -> Vec<std::net::UdpSocket> {
    (1..=3).map(|host| bind([127, 9, 0, host], port)).collect()
}

fn bind(host: [u8; 4], port: u16) -> std::net::UdpSocket {
    std::net::UdpSocket::bind((Ipv4Addr::from(host), port)).unwrap()
}

async fn dial_names(endpoint: &Endpoint, names: &[&str], port: u16) -> Result<String, Error> {
    let cluster = CLUSTER.with(Clone::clone);
    let names: Vec<String> = names.iter().map(|name| format!("{name}:{port}")).collect();
    let credentials = cluster.credentials("n2");
    let dialled = dial_anywhere(endpoint, &names, "n1", &credentials, PortKind::Peer).await;
    dialled.map(|(_, address)| address)
}

thread_local! {
    static CLUSTER: std::rc::Rc<Cluster> = std::rc::Rc::new(Cluster::new());
}

fn port() -> Port {
    open(PortKind::Peer, &CLUSTER.with(|cluster| cluster.credentials("n1")))
}

#[tokio::test]
async fn the_responding_address_family_wins_on_any_socket() {
    // A dial-only endpoint is dual-stack, whereas a node's endpoint on 127.0.0.1 is IPv4 only.
    let credentials = CLUSTER.with(|cluster| cluster.credentials("n2"));
    let of_node =
        server_endpoint(PortKind::Peer, loopback(), &credentials, None, &Default::default());
    let of_node = of_node.unwrap();
    for endpoint in [&client_endpoint().unwrap(), &of_node] {
        let port = port();
        let number = port.addr.port();
        let reached = dial_names(endpoint, &["two.test"], number).await.unwrap();
        assert_eq!(reached, format!("two.test:{number}"));
    }
    let error = resolve(&of_node, "[::1]:7101").await.unwrap_err().to_string();
    assert!(error.contains("[::1]:7101") && error.contains("listen on [::]"), "{error}");
    let error = resolve(&of_node, "any.test:7101").await.unwrap_err().to_string();
    assert!(error.contains("no address that can be dialed"), "{error}");
}

#[tokio::test]
async fn dead_addresses_and_hung_lookups_cost_one_stagger_each() {
    let port = port();
    let number = port.addr.port();
    let _silent = silent(number);
    let endpoint = client_endpoint().unwrap();
    let reached = dial_names(&endpoint, &["hangs.test", "dead.test"], number).await.unwrap();
    assert_eq!(reached, format!("dead.test:{number}"));
}

#[tokio::test]
async fn the_errors_of_all_addresses_are_reported() {
    let (addr, _reserved) = closed_port();
    let closed = addr.port();
    let endpoint = client_endpoint().unwrap();
    let error = dial_names(&endpoint, &["two.test", "gone.test"], closed).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains(&format!("127.0.0.1:{closed}")), "{error}");
    assert!(error.contains("cannot resolve gone.test"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_race_starts_the_next_attempt_on_failure_and_keeps_errors_in_order() {
    let attempt = |&delay_ms: &u64| async move {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        if delay_ms == 40 { Ok(delay_ms) } else { Err(delay_ms) }
    };
    let start = Instant::now();
    assert_eq!(race(&[30, 1, 2, 40], attempt).await, Ok(40));
    assert_eq!(start.elapsed(), Duration::from_millis(30 + 1 + 2 + 40));
    assert_eq!(race(&[30, 1, 2], attempt).await, Err(vec![30, 1, 2]));
    assert_eq!(race(&[], attempt).await, Err(vec![]));
}
