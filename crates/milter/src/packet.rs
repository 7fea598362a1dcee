//! Packets: a length of four octets, a letter, and data. Numbers are big-endian, and a NUL ends each string.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memchr;

use crate::limits::PACKET_BYTES_MAX;
use crate::message::Change;
use crate::types::Error;

/// What a milter may do to a message.
pub(crate) mod action {
    const ADD_HEADERS: u32 = 0x01;
    const CHANGE_BODY: u32 = 0x02;
    const CHANGE_HEADERS: u32 = 0x10;
    const QUARANTINE: u32 = 0x20;
    const SET_MACROS: u32 = 0x100;
    /// All that leaves the envelope as it is.
    pub const OFFERED: u32 = ADD_HEADERS | CHANGE_BODY | CHANGE_HEADERS | QUARANTINE | SET_MACROS;
}

/// How a milter wants the conversation.
pub(crate) mod option {
    pub const NO_CONNECT: u32 = 0x01;
    pub const NO_HELO: u32 = 0x02;
    pub const NO_MAIL: u32 = 0x04;
    pub const NO_RCPT: u32 = 0x08;
    pub const NO_BODY: u32 = 0x10;
    pub const NO_HEADERS: u32 = 0x20;
    pub const NO_END_OF_HEADER: u32 = 0x40;
    pub const NO_REPLY_TO_HEADERS: u32 = 0x80;
    pub const NO_DATA: u32 = 0x200;
    pub const NO_REPLY_TO_CONNECT: u32 = 0x1000;
    pub const NO_REPLY_TO_HELO: u32 = 0x2000;
    pub const NO_REPLY_TO_MAIL: u32 = 0x4000;
    pub const NO_REPLY_TO_RCPT: u32 = 0x8000;
    pub const NO_REPLY_TO_DATA: u32 = 0x1_0000;
    pub const NO_REPLY_TO_END_OF_HEADER: u32 = 0x4_0000;
    pub const NO_REPLY_TO_BODY: u32 = 0x8_0000;
    /// Values of header fields begin right after the colon, both ways.
    pub const LEADING_SPACE: u32 = 0x10_0000;
    /// All of version 6. Beside those above: the reply "skip", and options about unknown commands and refused recipients, of which a
    /// milter hears nothing here.
    pub const OFFERED: u32 = 0x1f_ffff;
}

/// Octets of the length before each packet.
const LENGTH_BYTES: usize = 4;

/// Writes one packet, whose data `fill` gives.
pub(crate) fn write(out: &mut Vec<u8>, letter: u8, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    out.push(letter);
    fill(out);
    let length = u32::try_from(out.len() - start - LENGTH_BYTES).unwrap_or(u32::MAX);
    out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Writes a string. A NUL within it would hide the rest from the milter, and becomes a space.
pub(crate) fn string(out: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    let bytes = text.as_ref().iter();
    out.extend(bytes.map(|byte| if *byte == 0 { b' ' } else { *byte }));
    out.push(0);
}

/// What a milter sends.
#[derive(Debug)]
pub(crate) enum Response {
    Negotiated {
        version: u32,
        options: u32,
        /// Names of the macros that it wants, by the number of their stage.
        macros: Vec<(u32, Bytes)>,
    },
    Continue,
    /// No more steps of this kind.
    Skip,
    Progress,
    Accept,
    Discard,
    Reject,
    Defer,
    /// A refusal with this SMTP reply.
    Reply(Bytes),
    Quarantine(Bytes),
    /// The value as it was sent: whether a space is to stand before it depends on the options.
    Header(Change),
    /// A part of the new body.
    Body(Bytes),
}

/// Takes the next packet off `input`, with its size in octets; `None` while it is incomplete. A packet that is too large is refused
/// before it is read.
pub(crate) fn take(
    input: &mut BytesMut,
    body_bytes_max: u64,
) -> Result<Option<(Response, usize)>, Error> {
    let Some((length, rest)) = input.split_first_chunk::<LENGTH_BYTES>() else {
        return Ok(None);
    };
    let Some(size) = (u32::from_be_bytes(*length) as usize).checked_sub(1) else {
        return Err(Error::Protocol("an empty packet"));
    };
    let Some((&letter, data)) = rest.split_first() else {
        return Ok(None);
    };
    match letter {
        b'b' if size as u64 > body_bytes_max => {
            return Err(Error::TooLarge("a body", body_bytes_max));
        }
        b'b' => {}
        _ if size > PACKET_BYTES_MAX => return Err(Error::Protocol("an oversized packet")),
        _ => {}
    }
    if data.len() < size {
        return Ok(None);
    }
    input.advance(LENGTH_BYTES + 1);
    let response = parse(letter, PacketData(input.split_to(size).freeze()))?;
    Ok(Some((response, LENGTH_BYTES + 1 + size)))
}

fn parse(letter: u8, mut data: PacketData) -> Result<Response, Error> {
    Ok(match letter {
        b'O' => {
            // The actions that it asks for do not matter: rspamd asks for all, and uses those that it is configured to.
            let (version, _actions, options) = (data.number()?, data.number()?, data.number()?);
            let mut macros = Vec::new();
            while !data.0.is_empty() {
                macros.push((data.number()?, data.string()?));
            }
            Response::Negotiated {
                version,
                options,
                macros,
            }
        }
        b'c' => Response::Continue,
        b's' => Response::Skip,
        b'p' => Response::Progress,
        b'a' => Response::Accept,
        b'd' => Response::Discard,
        b'r' => Response::Reject,
        // Beside "try again": "shut the SMTP connection down" and "let it fail".
        b't' | b'4' | b'f' => Response::Defer,
        b'y' => Response::Reply(data.text()),
        b'q' => Response::Quarantine(data.text()),
        b'h' => Response::Header(Change::Add {
            name: data.string()?,
            value: data.string()?,
        }),
        b'i' => Response::Header(Change::Insert {
            index: data.number()?,
            name: data.string()?,
            value: data.string()?,
        }),
        b'm' => {
            let (occurrence, name, value) = (data.number()?, data.string()?, data.string()?);
            Response::Header(match value.is_empty() {
                true => Change::Delete { occurrence, name },
                false => Change::Replace {
                    occurrence,
                    name,
                    value,
                },
            })
        }
        b'b' => Response::Body(data.0),
        b'+' | b'2' => return Err(Error::NotOffered("add a recipient")),
        b'-' => return Err(Error::NotOffered("delete a recipient")),
        b'e' => return Err(Error::NotOffered("change the sender")),
        _ => return Err(Error::Protocol("a packet of an unknown kind")),
    })
}

/// What is left of a packet's data.
struct PacketData(Bytes);

impl PacketData {
    fn number(&mut self) -> Result<u32, Error> {
        let number = self.0.try_get_u32();
        number.map_err(|_| Error::Protocol("a packet that is cut short"))
    }

    fn string(&mut self) -> Result<Bytes, Error> {
        let end = memchr(0, &self.0).ok_or(Error::Protocol("a string without an end"))?;
        let string = self.0.split_to(end);
        self.0.advance(1);
        Ok(string)
    }

    /// A string whose NUL may be missing: a verdict counts even so.
    fn text(mut self) -> Bytes {
        self.string().unwrap_or(self.0)
    }
}
