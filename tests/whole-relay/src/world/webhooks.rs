//! Receives the tenants' webhooks. The path of a request is its tenant.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use parking_lot::Mutex;

use super::Seen;

pub fn serve(socket: TcpStream, seen: &Mutex<Seen>) -> io::Result<()> {
    let mut stream = BufReader::new(socket);
    let (mut tenant, mut length) = (String::new(), 0);
    for line in stream.by_ref().lines() {
        let line = line?.to_lowercase();
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["post", path, _] => path.trim_start_matches('/').clone_into(&mut tenant),
            ["content-length:", value] => length = value.parse().map_err(io::Error::other)?,
            [""] => break,
            _ => {}
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body)?;
    seen.lock()
        .webhooks
        .push((tenant, String::from_utf8_lossy(&body).into_owned()));
    stream
        .get_mut()
        .write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
}
