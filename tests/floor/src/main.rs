//! A minimal baseline relay with Postroad's topology. `bench` compares the two, to separate the
//! machine's cost from the program's.
//!
//! It receives a message over SMTP, fsyncs it before the 250, and forwards it over SMTP. When run
//! as five processes, it also replicates the message over TCP to three copies, one batch at a time.
//! It replies once the leader and the first follower have fsynced. Its CPU use is close to the
//! minimum, but its throughput and latency are not optimal.
//!
//! It is not a mail server. It has no TLS, gRPC, Raft, checksums, envelopes, leases, retries or
//! history. It does not record deliveries and cannot read its log back.
//!
//! ```text
//! floor alone    LISTEN NEXT-HOP FILE
//! floor edge     LISTEN LEADER
//! floor leader   LISTEN FILE FOLLOWER FOLLOWER DELIVERY
//! floor follower LISTEN FILE
//! floor delivery LISTEN NEXT-HOP
//! ```

mod batch;
mod replicas;
mod smtp;

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::unbounded_channel;

use batch::MessageBatch;
use replicas::RingLogFile;

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["alone", listen, next_hop, file] => run_standalone(listen, next_hop, file).await,
        ["edge", listen, leader] => run_edge(listen, leader).await,
        ["leader", listen, file, first, second, delivery] => {
            replicas::run_leader(listen, file, [first, second], delivery)
        }
        ["follower", listen, file] => replicas::run_follower(listen, file),
        ["delivery", listen, next_hop] => run_delivery(listen, next_hop).await,
        _ => Err(io::Error::other(
            "unknown arguments: tests/floor/src/main.rs lists the roles",
        )),
    }
}

async fn run_standalone(listen: &str, next_hop: &str, file: &str) -> io::Result<()> {
    let (mut log, next_hop) = (
        RingLogFile::create(file)?,
        smtp::NextHopClient::new(next_hop),
    );
    let (to, mut accepted) = unbounded_channel();
    let (synced, mut durable) = unbounded_channel();
    std::thread::spawn(move || {
        let (mut messages, mut batch) = (Vec::new(), MessageBatch::default());
        while accepted.blocking_recv_many(&mut messages, batch::MESSAGES_PER_BATCH_MAX) > 0 {
            batch.encode_messages(&messages);
            log.write_and_sync(&batch).expect("the log can be written");
            let _ = synced.send(std::mem::take(&mut messages));
        }
    });
    tokio::spawn(async move {
        while let Some(messages) = durable.recv().await {
            for smtp::ReceivedMessage { content, durable } in messages {
                let _ = durable.send(());
                next_hop.send(content);
            }
        }
    });
    smtp::serve(listen, to).await
}

async fn run_edge(listen: &str, leader: &str) -> io::Result<()> {
    let leader = replicas::connect_with_retry(leader)?;
    leader.set_nonblocking(true)?;
    let mut leader = TcpStream::from_std(leader)?;
    let (to, mut accepted) = unbounded_channel();
    let append = async {
        let (mut messages, mut batch) = (Vec::new(), MessageBatch::default());
        while accepted
            .recv_many(&mut messages, batch::MESSAGES_PER_BATCH_MAX)
            .await
            > 0
        {
            batch.encode_messages(&messages);
            leader.write_all(batch.as_bytes()).await?;
            leader.read_exact(&mut [0]).await?;
            for message in messages.drain(..) {
                let _ = message.durable.send(());
            }
        }
        Ok(())
    };
    tokio::try_join!(smtp::serve(listen, to), append).map(drop)
}

async fn run_delivery(listen: &str, next_hop: &str) -> io::Result<()> {
    let (mut leader, _) = TcpListener::bind(listen).await?.accept().await?;
    let (next_hop, mut batch) = (smtp::NextHopClient::new(next_hop), MessageBatch::default());
    loop {
        leader.read_exact(batch.length_prefix_mut()).await?;
        leader.read_exact(batch.payload_mut()).await?;
        for content in batch.messages() {
            next_hop.send(content.to_vec());
        }
    }
}
