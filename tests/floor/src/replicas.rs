//! The leader and two follower replicas of the baseline benchmark relay. Each is a single blocking
//! thread, so there are no cross-thread wake-ups.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::batch::MessageBatch;

/// Size of the log. It is preallocated and overwritten as a ring, so fsync changes no metadata.
const LOG_FILE_BYTES: u64 = 64 << 20;
/// Page size in bytes. Batches are page-aligned, so that an fsynced page is not rewritten.
const PAGE_BYTES: u64 = 4096;
/// Timeout for the other processes to start listening.
const PEER_STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

pub struct RingLogFile {
    file: File,
    offset: u64,
}

impl RingLogFile {
    pub fn create(path: &str) -> io::Result<RingLogFile> {
        let mut file = File::create(path)?;
        for _ in 0..LOG_FILE_BYTES / PAGE_BYTES {
            file.write_all(&[0; PAGE_BYTES as usize])?;
        }
        file.sync_all()?;
        Ok(RingLogFile { file, offset: 0 })
    }

    pub fn write_and_sync(&mut self, batch: &MessageBatch) -> io::Result<()> {
        let length = (batch.as_bytes().len() as u64).next_multiple_of(PAGE_BYTES);
        if self.offset + length > LOG_FILE_BYTES {
            self.offset = 0;
        }
        self.file.write_all_at(batch.as_bytes(), self.offset)?;
        self.offset += length;
        self.file.sync_data()
    }
}

/// Runs the leader, which acknowledges a batch once it and the first follower have fsynced it.
pub fn run_leader(
    listen: &str,
    file: &str,
    followers: [&str; 2],
    delivery: &str,
) -> io::Result<()> {
    let (mut log, mut batch) = (RingLogFile::create(file)?, MessageBatch::default());
    let (mut first, mut second) = (
        connect_with_retry(followers[0])?,
        connect_with_retry(followers[1])?,
    );
    let (mut delivery, mut edge) = (
        connect_with_retry(delivery)?,
        accept_one_connection(listen)?,
    );
    let mut second_ack_pending = false;
    loop {
        read_batch(&mut edge, &mut batch)?;
        first.write_all(batch.as_bytes())?;
        second.write_all(batch.as_bytes())?;
        log.write_and_sync(&batch)?;
        first.read_exact(&mut [0])?;
        edge.write_all(&[1])?;
        delivery.write_all(batch.as_bytes())?;
        // The second follower may lag by one batch.
        if std::mem::replace(&mut second_ack_pending, true) {
            second.read_exact(&mut [0])?;
        }
    }
}

pub fn run_follower(listen: &str, file: &str) -> io::Result<()> {
    let (mut log, mut batch) = (RingLogFile::create(file)?, MessageBatch::default());
    let mut leader = accept_one_connection(listen)?;
    loop {
        read_batch(&mut leader, &mut batch)?;
        log.write_and_sync(&batch)?;
        leader.write_all(&[1])?;
    }
}

pub fn connect_with_retry(address: &str) -> io::Result<TcpStream> {
    let begun = Instant::now();
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) if begun.elapsed() > PEER_STARTUP_TIMEOUT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

fn accept_one_connection(address: &str) -> io::Result<TcpStream> {
    let (stream, _) = TcpListener::bind(address)?.accept()?;
    stream.set_nodelay(true).map(|()| stream)
}

fn read_batch(from: &mut TcpStream, batch: &mut MessageBatch) -> io::Result<()> {
    from.read_exact(batch.length_prefix_mut())?;
    from.read_exact(batch.payload_mut())
}
