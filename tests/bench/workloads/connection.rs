//! A blocking connection that can start TLS and simulate a distant peer. Blocking I/O keeps the
//! load generator cheap even in an unoptimised build.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Size of a read buffer. It holds several TLS records.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A socket, or TLS on a socket.
pub trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A stream with a read buffer.
pub type Connection = BufReader<Box<dyn Stream>>;

/// The simulated round-trip time. It can change while connections are open.
pub type RoundTrip = Arc<Mutex<Duration>>;

/// Adds a read buffer to a stream.
pub fn buffered(stream: impl Stream + 'static) -> Connection {
    BufReader::with_capacity(READ_BUFFER_BYTES, Box::new(stream))
}

/// Writes all of `bytes` to the socket.
pub fn send(connection: &mut Connection, bytes: &[u8]) -> io::Result<()> {
    connection.get_mut().write_all(bytes)?;
    connection.get_mut().flush()
}

/// A socket whose writes reach the peer one round trip later. Reading continues meanwhile, so
/// commands that are sent together cost one round trip, however they are split into packets.
pub struct Socket {
    // Buffered, because rustls reads only 4 KiB at a time.
    reader: BufReader<TcpStream>,
    round_trip: RoundTrip,
    /// Once a write was delayed, all later ones take this way to stay in order.
    delayed: Option<mpsc::Sender<(Instant, Vec<u8>)>>,
}

impl Socket {
    pub fn new(stream: TcpStream, round_trip: RoundTrip) -> io::Result<Socket> {
        stream.set_nodelay(true)?;
        Ok(Socket {
            reader: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            round_trip,
            delayed: None,
        })
    }

    fn start_delay_thread(&mut self) -> io::Result<()> {
        let mut stream = self.reader.get_ref().try_clone()?;
        let (sender, writes) = mpsc::channel::<(Instant, Vec<u8>)>();
        std::thread::spawn(move || {
            writes.iter().try_for_each(|(due, bytes)| {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                stream.write_all(&bytes)
            })
        });
        self.delayed = Some(sender);
        Ok(())
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader.read(buffer)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let round_trip = *self.round_trip.lock();
        if self.delayed.is_none() && !round_trip.is_zero() {
            self.start_delay_thread()?;
        }
        let Some(delayed) = &self.delayed else {
            return self.reader.get_mut().write_vectored(parts);
        };
        let mut bytes = Vec::new();
        let length = bytes.write_vectored(parts)?;
        let sent = delayed.send((Instant::now() + round_trip, bytes));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
