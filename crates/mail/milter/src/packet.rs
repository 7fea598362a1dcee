//! The milter wire format: a four-byte length, a command letter and data. Numbers are big-endian,
//! and strings are NUL-terminated.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memchr;

use crate::envelope::EnvelopeChange;
use crate::limits::PACKET_BYTES_MAX;
use crate::message::MessageChange;
use crate::types::Error;

/// Action flags: the changes that a milter may make.
pub(crate) mod action {
    const ADD_HEADERS: u32 = 0x01;
    const CHANGE_BODY: u32 = 0x02;
    const ADD_RECIPIENT: u32 = 0x04;
    const DELETE_RECIPIENT: u32 = 0x08;
    const CHANGE_HEADERS: u32 = 0x10;
    const QUARANTINE: u32 = 0x20;
    const CHANGE_SENDER: u32 = 0x40;
    const ADD_RECIPIENT_WITH_PARAMETERS: u32 = 0x80;
    const SET_MACROS: u32 = 0x100;
    /// The actions offered to a milter: all of version 6.
    pub const OFFERED_FLAGS: u32 = ADD_HEADERS
        | CHANGE_BODY
        | ADD_RECIPIENT
        | DELETE_RECIPIENT
        | CHANGE_HEADERS
        | QUARANTINE
        | CHANGE_SENDER
        | ADD_RECIPIENT_WITH_PARAMETERS
        | SET_MACROS;
}

/// Protocol flags, with which a milter opts out of steps and replies.
pub(crate) mod option {
    pub const SKIP_CONNECT: u32 = 0x01;
    pub const SKIP_HELO: u32 = 0x02;
    pub const SKIP_MAIL: u32 = 0x04;
    pub const SKIP_RCPT: u32 = 0x08;
    pub const SKIP_BODY: u32 = 0x10;
    pub const SKIP_HEADERS: u32 = 0x20;
    pub const SKIP_END_OF_HEADER: u32 = 0x40;
    pub const NO_REPLY_TO_HEADERS: u32 = 0x80;
    pub const SKIP_DATA: u32 = 0x200;
    pub const NO_REPLY_TO_CONNECT: u32 = 0x1000;
    pub const NO_REPLY_TO_HELO: u32 = 0x2000;
    pub const NO_REPLY_TO_MAIL: u32 = 0x4000;
    pub const NO_REPLY_TO_RCPT: u32 = 0x8000;
    pub const NO_REPLY_TO_DATA: u32 = 0x1_0000;
    pub const NO_REPLY_TO_END_OF_HEADER: u32 = 0x4_0000;
    pub const NO_REPLY_TO_BODY: u32 = 0x8_0000;
    /// Header values keep the space after the colon, in both directions.
    pub const KEEP_HEADER_LEADING_SPACE: u32 = 0x10_0000;
    /// The protocol flags offered to a milter: all flags of version 6. They include flags without a
    /// constant here, for the "skip" reply and for unknown commands and rejected recipients,
    /// neither of which is ever sent.
    pub const OFFERED: u32 = 0x1f_ffff;
}

/// Size of the length prefix in bytes.
const LENGTH_PREFIX_BYTES: usize = 4;

/// Writes one packet. `fill` appends its data.
pub(crate) fn write(out: &mut Vec<u8>, letter: u8, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; LENGTH_PREFIX_BYTES]);
    out.push(letter);
    fill(out);
    let length = u32::try_from(out.len() - start - LENGTH_PREFIX_BYTES).unwrap_or(u32::MAX);
    out[start..start + LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Writes a NUL-terminated string. Embedded NULs become spaces, so that they cannot hide text from
/// the milter.
pub(crate) fn write_nul_terminated(out: &mut Vec<u8>, text: impl AsRef<[u8]>) {
    let bytes = text.as_ref().iter();
    out.extend(bytes.map(|byte| if *byte == 0 { b' ' } else { *byte }));
    out.push(0);
}

/// A packet received from a milter.
#[derive(Debug)]
pub(crate) enum Response {
    Negotiated {
        version: u32,
        options: u32,
        /// The requested macro names, by stage number.
        macros: Vec<(u32, Bytes)>,
    },
    Continue,
    /// The milter asks to skip the remaining steps of the current kind, such as the remaining body
    /// chunks.
    Skip,
    Progress,
    Accept,
    Discard,
    Reject,
    Defer,
    /// A rejection with a custom SMTP reply.
    Reply(Bytes),
    Quarantine(Bytes),
    /// A header change, with the value as sent. The options determine whether a leading space is
    /// added.
    Header(MessageChange),
    /// A chunk of the replacement body.
    Body(Bytes),
    /// A change to the envelope, or `None` for one that can have no effect.
    Envelope(Option<EnvelopeChange>),
}

/// Removes the next packet from `input` and returns it with its size in bytes, or `None` if it is
/// incomplete. An oversized packet is rejected before it is read.
pub(crate) fn read_packet(
    input: &mut BytesMut,
    body_bytes_max: u64,
) -> Result<Option<(Response, usize)>, Error> {
    let Some((length, rest)) = input.split_first_chunk::<LENGTH_PREFIX_BYTES>() else {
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
    input.advance(LENGTH_PREFIX_BYTES + 1);
    let response = parse(letter, PacketReader(input.split_to(size).freeze()))?;
    Ok(Some((response, LENGTH_PREFIX_BYTES + 1 + size)))
}

fn parse(letter: u8, mut data: PacketReader) -> Result<Response, Error> {
    Ok(match letter {
        b'O' => {
            // Ignore the requested actions: rspamd requests all of them, but uses only those it is
            // configured for.
            let (version, _actions, options) =
                (data.read_u32()?, data.read_u32()?, data.read_u32()?);
            let mut macros = Vec::new();
            while !data.0.is_empty() {
                macros.push((data.read_u32()?, data.read_string()?));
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
        // Tempfail, "shut down the SMTP connection" and "fail the connection" all defer.
        b't' | b'4' | b'f' => Response::Defer,
        b'y' => Response::Reply(data.read_final_string()),
        b'q' => Response::Quarantine(data.read_final_string()),
        b'h' => Response::Header(MessageChange::Add {
            name: data.read_string()?,
            value: data.read_string()?,
        }),
        b'i' => Response::Header(MessageChange::Insert {
            index: data.read_u32()?,
            name: data.read_string()?,
            value: data.read_string()?,
        }),
        b'm' => {
            let (occurrence, name, value) =
                (data.read_u32()?, data.read_string()?, data.read_string()?);
            Response::Header(if value.is_empty() {
                MessageChange::Delete { occurrence, name }
            } else {
                MessageChange::Replace {
                    occurrence,
                    name,
                    value,
                }
            })
        }
        b'b' => Response::Body(data.0),
        b'+' | b'2' => {
            let (path, parameters) = (data.read_string()?, data.read_final_string());
            Response::Envelope(Some(EnvelopeChange::parse_addition(&path, &parameters)))
        }
        b'-' => Response::Envelope(EnvelopeChange::parse_deletion(&data.read_string()?)),
        // ESMTP parameters may follow the sender. Those of the client stay in effect.
        b'e' => Response::Envelope(Some(EnvelopeChange::parse_sender(&data.read_string()?))),
        _ => return Err(Error::Protocol("an unknown packet type")),
    })
}

/// A cursor over a packet's remaining data.
struct PacketReader(Bytes);

impl PacketReader {
    fn read_u32(&mut self) -> Result<u32, Error> {
        let number = self.0.try_get_u32();
        number.map_err(|_| Error::Protocol("a truncated packet"))
    }

    fn read_string(&mut self) -> Result<Bytes, Error> {
        let end = memchr(0, &self.0).ok_or(Error::Protocol("an unterminated string"))?;
        let string = self.0.split_to(end);
        self.0.advance(1);
        Ok(string)
    }

    /// Reads the packet's last string. Tolerates a missing NUL terminator, so that the milter's
    /// verdict still applies.
    fn read_final_string(mut self) -> Bytes {
        self.read_string().unwrap_or(self.0)
    }
}
