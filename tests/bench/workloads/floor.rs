//! The CPU time that a workload's cryptography, network and disk take without a relay.
//!
//! Each operation is timed alone on one thread, and multiplied by how often a message needs it. The
//! sum is a lower bound: it has no wake-ups, parsing, checksums or bookkeeping.

use std::hint::black_box;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::digest::{SHA256, digest};
use rcgen::SigningKey;
use rustix::time::{ClockId, clock_gettime};
use rustls::crypto::aws_lc_rs::kx_group::X25519;

use super::identity::Identity;
use super::workload::Workload;

/// How long each operation is repeated.
const MEASURE_TIME: Duration = Duration::from_millis(100);
/// The largest TLS record's content.
const TLS_RECORD_BYTES: usize = 16 << 10;
/// Bytes per socket write. They must fit the socket's buffers, because one thread serves both ends.
const SOCKET_WRITE_BYTES: usize = 64 << 10;
/// Transfers of a body within the cluster, all under TLS: from the edge to the leader, to two
/// followers, and to the delivery node.
const CLUSTER_TRANSFERS: f64 = 4.0;
const CLUSTER_REPLICAS: f64 = 3.0;

/// CPU time per message, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Floor {
    pub cryptography: f64,
    pub network: f64,
    pub disk: f64,
}

/// Returns the floors of `postroad up` and of the cluster.
pub fn measure(
    workload: Workload,
    identity: &Identity,
    resumes: bool,
    dir: &Path,
) -> Result<[Floor; 2]> {
    let mut body = vec![b'x'; workload.body_bytes];
    let cipher = time_cipher(&mut body)?;
    let mut cryptography = 0.0;
    if workload.signed {
        let hash = cpu_ms(|| Ok(digest(&SHA256, &body)))?;
        let signature = cpu_ms(|| Ok(identity.key.sign(b"header")?))?;
        cryptography = 2.0 * cipher + hash + signature;
        if !workload.keeps_connections {
            let peer = X25519.start()?;
            cryptography += cpu_ms(|| Ok(X25519.start()?.complete(peer.pub_key())?))?;
            cryptography += if resumes { 0.0 } else { signature };
        }
    }
    // A relay receives a message once and sends it once, which adds up to both ends of a transfer.
    let transfer = time_transfer(&body)?;
    let up = Floor {
        cryptography,
        network: transfer + time_transfer(b"envelope")?,
        disk: time_write(&body, workload.sessions, dir)?,
    };
    let cluster = Floor {
        cryptography: up.cryptography + CLUSTER_TRANSFERS * 2.0 * cipher,
        network: up.network + CLUSTER_TRANSFERS * transfer,
        disk: CLUSTER_REPLICAS * up.disk,
    };
    Ok([up, cluster])
}

/// Times one encryption of `body`. A decryption takes as long.
fn time_cipher(body: &mut [u8]) -> Result<f64> {
    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[0; 32])?);
    cpu_ms(|| {
        for record in body.chunks_mut(TLS_RECORD_BYTES) {
            let nonce = Nonce::assume_unique_for_key([0; 12]);
            let _tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), record)?;
        }
        Ok(())
    })
}

/// Times both ends of sending `bytes` and a reply over loopback.
fn time_transfer(bytes: &[u8]) -> Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiver, _) = listener.accept()?;
    sender.set_nodelay(true)?;
    receiver.set_nodelay(true)?;
    let mut buffer = vec![0; SOCKET_WRITE_BYTES];
    cpu_ms(|| {
        for part in bytes.chunks(SOCKET_WRITE_BYTES) {
            sender.write_all(part)?;
            receiver.read_exact(&mut buffer[..part.len()])?;
        }
        receiver.write_all(&[0])?;
        Ok(sender.read_exact(&mut [0])?)
    })
}

/// Times writing `body` over existing blocks, with one flush for the messages of all sessions.
fn time_write(body: &[u8], sessions: usize, dir: &Path) -> Result<f64> {
    let (file, batch) = (tempfile::tempfile_in(dir)?, body.repeat(sessions));
    let batch_ms = cpu_ms(|| {
        file.write_all_at(&batch, 0)?;
        Ok(file.sync_data()?)
    })?;
    Ok(batch_ms / sessions as f64)
}

/// Returns the mean CPU time of `operation` after its first call, in milliseconds.
fn cpu_ms<T>(mut operation: impl FnMut() -> Result<T>) -> Result<f64> {
    let thread_cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime));
    operation()?;
    let (began, cpu_before, mut count) = (Instant::now(), thread_cpu_time()?, 0);
    while count == 0 || began.elapsed() < MEASURE_TIME {
        black_box(operation()?);
        count += 1;
    }
    Ok((thread_cpu_time()? - cpu_before).as_secs_f64() * 1e3 / f64::from(count))
}
