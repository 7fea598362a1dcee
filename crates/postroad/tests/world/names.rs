//! A mock name server, so that no node queries the machine's resolver.

use std::net::{SocketAddr, UdpSocket};
use std::sync::LazyLock;

/// The name of the only DNS zone that the mock name server serves, in wire format. The zone
/// contains only a DMARC policy.
const SERVED_ZONE_WIRE_NAME: &[u8] = b"\x06strict\x07example\0";
const DMARC_POLICY: &[u8] = b"v=DMARC1; p=reject";
/// Size of the DNS header in bytes (RFC 1035 section 4.1.1).
const DNS_HEADER_BYTES: usize = 12;

/// The address of the mock name server, which starts on first use.
pub static MOCK_NAME_SERVER_ADDRESS: LazyLock<SocketAddr> = LazyLock::new(|| {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            if let Some(answer) = build_dns_response(&query[..length]) {
                let _ = socket.send_to(&answer, client);
            }
        }
    });
    address
});

/// Builds the response to a query. Names outside the zone get SERVFAIL, so mail to them stays
/// queued.
fn build_dns_response(query: &[u8]) -> Option<Vec<u8>> {
    let end = DNS_HEADER_BYTES
        + query
            .get(DNS_HEADER_BYTES..)?
            .iter()
            .position(|byte| *byte == 0)?
        + 1;
    let name = query[DNS_HEADER_BYTES..end].to_ascii_lowercase();
    let (code, records) = match name.strip_suffix(SERVED_ZONE_WIRE_NAME) {
        Some(b"\x06_dmarc") => (0, 1),
        Some(_) => (3, 0),
        None => (2, 0),
    };
    let mut answer = query.get(..end + 4)?.to_vec();
    answer[2..DNS_HEADER_BYTES].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, records, 0, 0, 0, 0]);
    if records == 1 {
        // Pointer to the question's name, type TXT, class IN, a TTL of 60 s, then one string.
        let length = DMARC_POLICY.len() as u8;
        answer.extend([0xc0, 12, 0, 16, 0, 1, 0, 0, 0, 60, 0, length + 1, length]);
        answer.extend(DMARC_POLICY);
    }
    Some(answer)
}
