//! A TCP server with a thread for each connection.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::Seen;

/// It stops listening on drop. Its connections end with the relay.
pub struct Server {
    address: SocketAddr,
    is_stopped: Arc<AtomicBool>,
}

impl Server {
    pub fn start(
        host: &str,
        port: u16,
        seen: &Arc<Mutex<Seen>>,
        serve: impl Fn(TcpStream, &Mutex<Seen>) -> io::Result<()> + Clone + Send + 'static,
    ) -> Result<Server> {
        let listener = TcpListener::bind((host, port))
            .with_context(|| format!("cannot listen on {host}:{port}"))?;
        let server = Server {
            address: listener.local_addr()?,
            is_stopped: Arc::default(),
        };
        let (is_stopped, seen) = (Arc::clone(&server.is_stopped), Arc::clone(seen));
        thread::spawn(move || {
            let sockets = listener.incoming().flatten();
            for socket in sockets.take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                let (serve, seen) = (serve.clone(), Arc::clone(&seen));
                // An error means that the relay has closed the connection.
                thread::spawn(move || socket.set_nodelay(true).and_then(|()| serve(socket, &seen)));
            }
        });
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // The connection wakes the listening thread.
        let _ = TcpStream::connect(self.address);
    }
}
