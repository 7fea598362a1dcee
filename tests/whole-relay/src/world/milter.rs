//! A milter that does what a header field of the message asks for.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use parking_lot::Mutex;

use super::Seen;

pub const FILTER_FIELD: &str = "X-Filter";
pub const FILTER_ACTIONS: [&str; 7] = [
    "discard",
    "quarantine",
    "reject",
    "add",
    "add-alias",
    "delete",
    "sender",
];

/// A change to the fate of a message.
#[derive(Clone, Debug, PartialEq)]
pub enum Filtered {
    Discarded,
    Added(&'static str),
    Deleted(String),
    Sender(&'static str),
}

pub fn serve(mut socket: TcpStream, seen: &Mutex<Seen>) -> io::Result<()> {
    let (mut mark, mut action, mut recipient) = (String::new(), String::new(), String::new());
    loop {
        let mut length = [0; 4];
        socket.read_exact(&mut length)?;
        let mut packet = vec![0; u32::from_be_bytes(length) as usize];
        socket.read_exact(&mut packet)?;
        let data = String::from_utf8_lossy(&packet[1..]);
        let words: Vec<&str> = data.split('\0').map(str::trim).collect();
        match (packet[0], &words[..]) {
            // Protocol version 6, all actions, and every event.
            (b'O', _) => {
                send(
                    &mut socket,
                    b'O',
                    &[6, 0x1ff, 0].map(u32::to_be_bytes).concat(),
                )?;
                continue;
            }
            // Macros, an abort and the end of a session get no reply.
            (b'D' | b'A' | b'K' | b'Q', _) => continue,
            (b'M', _) => action.clear(),
            (b'R', [address, ..]) => recipient = address.trim_matches(['<', '>']).to_owned(),
            (b'L', ["Subject", value, ..]) => mark = (*value).to_owned(),
            (b'L', [FILTER_FIELD, value, ..]) => action = (*value).to_owned(),
            (b'E', _) => {
                let (verdict, change) = act(&mut socket, &action, &recipient)?;
                seen.lock()
                    .filtered
                    .extend(change.map(|change| (mark.clone(), change)));
                send(&mut socket, verdict, b"")?;
                continue;
            }
            _ => {}
        }
        send(&mut socket, b'c', b"")?;
    }
}

/// Sends the changes to a message, and returns the verdict and what has changed.
fn act(
    socket: &mut TcpStream,
    action: &str,
    recipient: &str,
) -> io::Result<(u8, Option<Filtered>)> {
    let (added, alias, sender) = (
        "ok-added@far1.test",
        "team@red.test",
        "ok-changed@honest.test",
    );
    let (command, address, change) = match action {
        "discard" => return Ok((b'd', Some(Filtered::Discarded))),
        "reject" => return Ok((b'r', None)),
        "quarantine" => return send(socket, b'q', b"suspicious\0").map(|()| (b'c', None)),
        "add" => (b'+', added, Filtered::Added(added)),
        "add-alias" => (b'+', alias, Filtered::Added(alias)),
        "delete" => (b'-', recipient, Filtered::Deleted(recipient.to_owned())),
        "sender" => (b'e', sender, Filtered::Sender(sender)),
        _ => return Ok((b'c', None)),
    };
    send(socket, command, format!("<{address}>\0").as_bytes())?;
    Ok((b'c', Some(change)))
}

fn send(socket: &mut TcpStream, command: u8, data: &[u8]) -> io::Result<()> {
    let length = (data.len() as u32 + 1).to_be_bytes();
    socket.write_all(&[&length[..], &[command], data].concat())
}
