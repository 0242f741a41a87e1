//! A minimal HTTP/1 client that opens one connection per request.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use crate::WAIT_TIMEOUT;
use crate::ports::free_port;

/// An HTTP response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub code: u16,
    /// The status line and the header lines.
    pub head: String,
    pub body: String,
}

/// Returns a loopback address whose TCP port is currently free.
pub fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, free_port()).into()
}

/// Sends a GET request. Returns `None` if the connection fails or closes without a response.
pub fn get(address: SocketAddr, path: &str) -> Option<Response> {
    send_head(address, &format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n"))
}

/// Sends a request without a body, given its request line and headers.
pub fn send_head(address: SocketAddr, lines: &str) -> Option<Response> {
    send(address, &format!("{lines}connection: close\r\n\r\n"))
}

/// Sends a complete request, which must make the server close the connection after responding.
pub fn send(address: SocketAddr, request: &str) -> Option<Response> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    parse(&text)
}

/// Parses a response whose body extends to the end of the connection.
pub fn parse(text: &str) -> Option<Response> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let code = head.split(' ').nth(1)?.parse().ok()?;
    Some(Response { code, head: head.to_owned(), body: body.to_owned() })
}
