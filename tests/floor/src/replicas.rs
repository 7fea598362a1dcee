//! The leader and two follower replicas of the baseline benchmark relay. Each is a single blocking
//! thread, so there are no cross-thread wake-ups.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::batch::Batch;

/// Size of the log. It is preallocated and overwritten as a ring, so fsync changes no metadata.
const LOG_BYTES: u64 = 64 << 20;
/// Page size in bytes. Batches are page-aligned, so that an fsynced page is not rewritten.
const PAGE_BYTES: u64 = 4096;
/// Timeout for the other processes to start listening.
const START_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Log {
    file: File,
    offset: u64,
}

impl Log {
    pub fn create(path: &str) -> io::Result<Log> {
        let mut file = File::create(path)?;
        for _ in 0..LOG_BYTES / PAGE_BYTES {
            file.write_all(&[0; PAGE_BYTES as usize])?;
        }
        file.sync_all()?;
        Ok(Log { file, offset: 0 })
    }

    pub fn write_and_sync(&mut self, batch: &Batch) -> io::Result<()> {
        let length = (batch.as_bytes().len() as u64).next_multiple_of(PAGE_BYTES);
        if self.offset + length > LOG_BYTES {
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
    let (mut log, mut batch) = (Log::create(file)?, Batch::default());
    let (mut first, mut second) = (connect(followers[0])?, connect(followers[1])?);
    let (mut delivery, mut edge) = (connect(delivery)?, accept(listen)?);
    let mut second_ack_pending = false;
    loop {
        read(&mut edge, &mut batch)?;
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
    let (mut log, mut batch) = (Log::create(file)?, Batch::default());
    let mut leader = accept(listen)?;
    loop {
        read(&mut leader, &mut batch)?;
        log.write_and_sync(&batch)?;
        leader.write_all(&[1])?;
    }
}

pub fn connect(address: &str) -> io::Result<TcpStream> {
    let begun = Instant::now();
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
            Err(error) if begun.elapsed() > START_TIMEOUT => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

fn accept(address: &str) -> io::Result<TcpStream> {
    let (stream, _) = TcpListener::bind(address)?.accept()?;
    stream.set_nodelay(true).map(|()| stream)
}

fn read(from: &mut TcpStream, batch: &mut Batch) -> io::Result<()> {
    from.read_exact(batch.length_prefix_mut())?;
    from.read_exact(batch.payload_mut())
}
