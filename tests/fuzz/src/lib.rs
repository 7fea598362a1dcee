//! The functions that the fuzz targets call, one per target.
//!
//! Each function feeds the input to a parser, and panics if the parser panics or its output exceeds
//! the expected bounds. It returns whether the parser accepted the input, so that a test can check
//! that the seed inputs exercise more than the first error path.

mod api_request;
mod dns_records;
mod files;
mod message;
mod peers;
mod sessions;

// Include these two modules by path: they are private to crates that would add gRPC and Kubernetes
// to the instrumented build.
#[allow(dead_code, reason = "the edge uses the rest")]
#[path = "../../../crates/accept/edge/src/proxy.rs"]
mod proxy_header;
#[path = "../../../crates/deliver/feedback/src/report/mod.rs"]
mod report_parser;

pub use api_request::api_request;
pub use dns_records::{dkim, dmarc, spf};
pub use files::keys;
pub use message::{address, header, mime, report};
pub use peers::{milter, proxy, sasl};
pub use sessions::{smtp_client, smtp_server};

/// A fuzz check. It panics on a violated invariant, and returns whether the parser accepted the
/// input.
pub type FuzzCheckFn = fn(&[u8]) -> bool;

/// Every target, by the name of its directory in `seeds/`.
pub const TARGETS: [(&str, FuzzCheckFn); 14] = [
    ("address", address),
    ("api_request", api_request),
    ("dkim", dkim),
    ("dmarc", dmarc),
    ("header", header),
    ("keys", keys),
    ("milter", milter),
    ("mime", mime),
    ("proxy", proxy),
    ("report", report),
    ("sasl", sasl),
    ("smtp_client", smtp_client),
    ("smtp_server", smtp_server),
    ("spf", spf),
];

/// Splits off the first input byte as eight config flags.
fn split_off_flags_byte(input: &[u8]) -> ([bool; 8], &[u8]) {
    let (first, rest) = input.split_first().unwrap_or((&0, &[]));
    (std::array::from_fn(|bit| (first >> bit) & 1 == 1), rest)
}

/// Returns a packet size derived from the input, so that packet boundaries vary.
fn packet_size_for_input(input: &[u8]) -> usize {
    1 + input.len() / 64 + input.len() % 61
}
